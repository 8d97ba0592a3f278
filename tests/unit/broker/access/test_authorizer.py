"""What a broker keeps of rights: answers until they change, streams to end, and refusals to count."""

from __future__ import annotations

import logging
from dataclasses import replace

import pytest

from millpond.wire.companions import companion_id
from millpond.wire.errors import Forbidden, MillpondError
from millpond_broker.access.authorizer import REFUSAL_SECONDS, REFUSALS_MAX, AccessControl
from millpond_broker.access.quotas import LocalResources, Quotas
from millpond_broker.core.access.changes import sorted_read_only
from millpond_broker.core.access.principal import ANONYMOUS, Principal
from millpond_broker.core.access.rules import CLUSTER, Kind, Operation, Resource, Rights, Rule
from millpond_broker.core.cluster.internal_topics import SCHEDULED
from millpond_broker.core.metadata.access import AccessImage
from millpond_broker.core.metadata.image import MetadataImage, TopicImage, frozen
from millpond_broker.core.metadata.topic_config import TopicConfig
from tests.support.builders.metadata import id_of
from tests.support.clock import FakeClock

READ = Rule("alice", Operation.READ, Kind.TOPIC, "orders")
ALICE = Principal("alice", "token")


class Stream:
    """Ends with an error."""

    error: MillpondError | None = None

    def fail(self, error: MillpondError) -> None:
        self.error = error


def image(*topics: TopicImage, rights: Rights) -> MetadataImage:
    return MetadataImage(
        topics=frozen({topic.topic_id: topic for topic in topics}),
        topic_ids=frozen({topic.name: topic.topic_id for topic in topics}),
        access=AccessImage(rights=rights),
    )


def topic(name: str, topic_id: bytes = b"") -> TopicImage:
    return TopicImage(topic_id or id_of(name), name, 1, 1, TopicConfig(), (), ())


@pytest.fixture
def access(clock: FakeClock) -> AccessControl:
    return AccessControl(
        clock, Quotas(clock, LocalResources(tuple, tuple)), is_required=True, administrators=("admin",)
    )


def test_a_companion_follows_its_topic_but_not_one_that_only_has_such_a_name(access: AccessControl) -> None:
    orders = topic("orders")
    letters = topic("orders.dlq", companion_id(id_of("letters"), orders.topic_id))
    namesake = topic("orders.low")
    known = image(orders, letters, namesake, topic("other"), rights=Rights((READ,)))
    alice = access.caller(ALICE, known.access.rights)
    assert {each.name for each in alice.view(known).topics.values()} == {"orders", "orders.dlq"}
    for allowed in (orders, letters):
        alice.check_topic(Operation.READ, allowed.topic_id, lambda: known)
    with pytest.raises(Forbidden):
        alice.check_topic(Operation.READ, namesake.topic_id, lambda: known)


def test_what_brokers_keep_for_themselves_is_for_administrators(access: AccessControl) -> None:
    """Scheduled messages of everybody are in one topic, which clients have to know of."""
    known = image(topic("_scheduled", SCHEDULED.topic_id), rights=Rights((READ._replace(name="*"),)))
    alice = access.caller(ALICE, known.access.rights)
    assert list(alice.view(known).topics) == [SCHEDULED.topic_id]
    with pytest.raises(Forbidden):
        alice.check_topic(Operation.READ, SCHEDULED.topic_id, lambda: known)
    access.caller(Principal("admin", "certificate"), known.access.rights).check_topic(
        Operation.READ, SCHEDULED.topic_id, lambda: known
    )


def test_who_only_says_the_name_of_an_administrator_is_none(access: AccessControl) -> None:
    named = replace(ANONYMOUS, name="admin")
    assert not access.caller(named, Rights()).decide(Operation.READ, CLUSTER).allowed


def test_only_streams_that_have_lost_a_right_end(access: AccessControl) -> None:
    before = Rights((READ,))
    its, others = Stream(), Stream()
    with (
        access.open(its, access.caller(ALICE, before)),
        access.open(others, access.caller(Principal("bob", "token"), before)),
    ):
        access.follow(image(rights=Rights((READ, READ._replace(name="more")))))
        assert its.error is None
        access.follow(image(rights=Rights((READ._replace(name="more"),))))
        assert its.error is not None
        assert its.error.retriable, "its client opens another one, and hears there what is refused"
        assert others.error is None


def test_a_new_tenant_ends_the_streams_of_its_members(access: AccessControl) -> None:
    """They have other names from then on."""
    its, rights = Stream(), Rights((READ,))
    with access.open(its, access.caller(ALICE, rights)):
        access.follow(image(rights=replace(rights, members=sorted_read_only({"tenant:acme": ("alice",)}))))
    assert its.error is not None


def test_refusals_are_logged_once_a_minute_and_counted(
    access: AccessControl, clock: FakeClock, caplog: pytest.LogCaptureFixture
) -> None:
    alice = access.caller(ALICE, Rights())
    resource = Resource(Kind.TOPIC, "orders")
    with caplog.at_level(logging.WARNING):
        for _ in range(5):
            with pytest.raises(Forbidden):
                alice.check(Operation.READ, resource)
        assert len(caplog.records) == 1
        clock.now += REFUSAL_SECONDS
        with pytest.raises(Forbidden):
            alice.check(Operation.READ, resource)
        assert [vars(each)["millpond_fields"]["left_out"] for each in caplog.records] == [0, 4]
        for number in range(2 * REFUSALS_MAX):
            with pytest.raises(Forbidden):
                alice.check(Operation.READ, Resource(Kind.TOPIC, f"topic-{number}"))
        assert len(caplog.records) == 1 + REFUSALS_MAX, "names are up to the caller"
    assert ("access_refused_total", {}, 6 + 2 * REFUSALS_MAX) in list(access.gauges())
