"""What becomes of partitions and votes when the data directory of a broker is forgotten (rule 46)."""

import pytest

from millpond.wire.errors import InvalidRequest
from millpond_broker.core.metadata.apply import from_snapshot, to_snapshot
from millpond_broker.core.metadata.commands import BrokerStart, ForgetBroker, RaiseFeatureLevel, SetLeaving
from millpond_broker.core.metadata.stored_levels import LEAVING_LEVEL
from tests.support.builders.metadata import disk_of, topic
from tests.support.builders.replicas import replicated


def raise_level(c, *supporters):
    for level in range(c.image.feature_level + 1, LEAVING_LEVEL + 1):
        c.must(RaiseFeatureLevel(level, tuple(BrokerStart(key, c.epoch(key)) for key in supporters)))


@pytest.fixture
def c():
    made = replicated(1, 2, 3)
    raise_level(made, 1, 2, 3)
    made.must(topic("orders", (2, 3), min_insync=2))
    return made


def new_disk(broker, **options):
    return ForgetBroker(broker, disk_of(broker), "empty", **options)


def test_an_empty_disk_is_not_eligible_while_a_broker_with_the_records_is_down(c):
    c.fence(2, 3)
    assert c.partition("orders").elr == (2, 3)
    c.must(new_disk(2))
    c.unfence(2)
    c.control(1, 2, now_ms=10**6)
    assert (c.partition("orders").leader, c.partition("orders").elr) == (None, (3,))


def test_the_last_copy_is_given_up_only_with_consent(c):
    c.fence(2, 3)
    c.must(new_disk(2))
    assert "only copy of records in orders-0" in str(c.refused(new_disk(3)).error)
    c.must(ForgetBroker(3, disk_of(3), loses_records=True))
    c.must(ForgetBroker(3, "", "another"))
    assert c.image.brokers[3].directory_id == "another"


def test_a_replica_that_was_behind_is_elected_before_an_empty_one():
    c = replicated(1, 2, 3)
    raise_level(c, 1, 2, 3)
    c.must(topic("orders", (2, 3), min_insync=1))
    c.fence(3, 2)
    c.must(new_disk(2, loses_records=True))
    c.unfence(2)
    c.control(1, 2, now_ms=10**6)
    assert c.partition("orders").leader is None
    c.unfence(3)
    c.control(1, 2, 3)
    assert c.partition("orders").leader == 3


def test_a_running_broker_keeps_its_directory_and_a_decision_counts_for_one_directory(c):
    assert isinstance(c.refused(new_disk(2)).error, InvalidRequest)
    c.fence(2)
    c.must(new_disk(2))
    c.must(new_disk(2))
    assert isinstance(c.refused(ForgetBroker(2, disk_of(2), "a third")).error, InvalidRequest)


def test_the_marks_of_brokers_are_in_snapshots(c):
    c.fence(1)
    c.must(new_disk(1))
    c.must(SetLeaving((3,)))
    restored = from_snapshot(to_snapshot(c.image))
    assert (restored.brokers[1].regains_vote, restored.brokers[3].is_leaving) == (True, True)
    assert restored.brokers == c.image.brokers
