"""Quotas: rates make wait, stocks refuse, and nobody without a quota is counted."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping

import pytest

from millpond.wire.errors import QuotaExceeded
from millpond_broker.access.quotas import Hold, LocalResources, Meter, Quotas
from millpond_broker.core.access.changes import sorted_read_only
from millpond_broker.core.access.rules import NO_RIGHTS, Rights
from millpond_broker.core.access.token_bucket import BURST_SECONDS, DEBT_SECONDS_MAX
from millpond_broker.core.metadata.access import AccessImage
from millpond_broker.core.metadata.image import MetadataImage, PartitionImage, TopicImage, frozen
from millpond_broker.core.metadata.topic_config import TopicConfig
from tests.support.builders.metadata import id_of
from tests.support.clock import FakeClock

GROUPS = ["acme.a", "acme.b", "others"]


def with_quotas(**quotas: Mapping[str, int]) -> Rights:
    return Rights(
        quotas=sorted_read_only(
            {name.replace("_", ":"): sorted_read_only(limits) for name, limits in quotas.items()}
        )
    )


def image(rights: Rights, **partitions: int) -> MetadataImage:
    one = PartitionImage(1, 0, 0, (1,), (1,))
    topics = {
        id_of(name): TopicImage(id_of(name), name.replace("_", "."), 1, 1, TopicConfig(), (), (one,) * count)
        for name, count in partitions.items()
    }
    return MetadataImage(topics=frozen(topics), access=AccessImage(rights=rights))


@pytest.fixture
def quotas(clock: FakeClock) -> Quotas:
    return Quotas(clock, LocalResources(tuple, lambda: GROUPS))


def meter(quotas: Quotas, rights: Rights, name: str = "alice", tenant: str = "") -> Meter:
    found = quotas.meter(rights, name, tenant)
    assert found is not None
    return found


def test_who_has_no_quota_is_not_counted(quotas: Quotas) -> None:
    assert quotas.meter(NO_RIGHTS, "alice", "acme") is None
    assert quotas.meter(with_quotas(bob={"connections": 1}), "alice", "acme") is None


def test_who_exceeds_a_rate_waits_until_it_is_made_up_for(quotas: Quotas, clock: FakeClock) -> None:
    its = meter(quotas, with_quotas(alice={"write_rate": 100}))
    its.take("write_rate", int(100 * BURST_SECONDS))
    assert its.wait_seconds("write_rate") == 0
    its.take("write_rate", 250)
    assert its.wait_seconds("write_rate") == 2.5
    assert its.wait_seconds("read_rate") == 0
    clock.now += 2
    assert its.wait_seconds("write_rate") == 0.5
    clock.now += 1
    assert its.wait_seconds("write_rate") == 0
    its.take("write_rate", 10**9)
    assert its.wait_seconds("write_rate") == DEBT_SECONDS_MAX, "or clients give up on the broker"


def test_a_tenant_shares_its_rate(quotas: Quotas) -> None:
    rights = with_quotas(tenant_acme={"write_rate": 100}, alice={"write_rate": 1000})
    alice, bob = (meter(quotas, rights, name, "acme") for name in ("alice", "bob"))
    alice.take("write_rate", 200)
    assert bob.wait_seconds("write_rate") == alice.wait_seconds("write_rate") == 1.0


def test_a_changed_rate_counts_at_once_and_forgets_nothing(quotas: Quotas) -> None:
    meter(quotas, with_quotas(alice={"write_rate": 100})).take("write_rate", 300)
    assert meter(quotas, with_quotas(alice={"write_rate": 50})).wait_seconds("write_rate") == 4.0
    assert meter(quotas, with_quotas(alice={"connections": 1})).wait_seconds("write_rate") == 0


def test_stocks_refuse_what_would_exceed_them(quotas: Quotas) -> None:
    rights = with_quotas(tenant_acme={"topics": 3, "partitions": 5, "groups": 2}, alice={"connections": 1})
    its, known = meter(quotas, rights, tenant="acme"), image(rights, acme_a=1, acme_b=3, others=90)
    its.check_topics(known, 1, 1)
    for topics, partitions, limit in ((2, 1, "topics"), (1, 2, "partitions")):
        with pytest.raises(QuotaExceeded) as refused:
            its.check_topics(known, topics, partitions)
        assert (refused.value.subject, refused.value.limit) == ("tenant:acme", limit)
    its.check_group("acme.a")
    with pytest.raises(QuotaExceeded):
        its.check_group("acme.c")
    with its.connected(), pytest.raises(QuotaExceeded), its.connected():
        pytest.fail("there is no room")
    with its.connected():
        assert [used.used for used in quotas.usage(known) if used.limit == "connections"] == [1]


def test_administrators_are_warned_once_before_a_limit_is_reached(
    quotas: Quotas, caplog: pytest.LogCaptureFixture
) -> None:
    known = image(with_quotas(tenant_acme={"topics": 5, "partitions": 100}), acme_a=1, acme_b=1, acme_c=1)
    with caplog.at_level(logging.WARNING):
        quotas.warn_near_limits(known)
        assert not caplog.records
        known = image(known.access.rights, acme_a=1, acme_b=1, acme_c=1, acme_d=1)
        quotas.warn_near_limits(known)
        quotas.warn_near_limits(known)
        assert [vars(each)["millpond_fields"]["limit"] for each in caplog.records] == ["topics"]
        quotas.warn_near_limits(
            image(with_quotas(tenant_acme={"topics": 4}), acme_a=1, acme_b=1, acme_c=1, acme_d=1)
        )
    assert [each.getMessage() for each in caplog.records] == ["quota_nearly_used", "quota_used_up"]
    assert ("quota_used", {"subject": "tenant:acme", "limit": "topics"}, 4) in list(quotas.gauges(known))


async def test_a_stream_that_waits_has_one_timer_however_often_it_asks(monkeypatch: pytest.MonkeyPatch):
    loop, wake, timers = asyncio.get_running_loop(), asyncio.Event(), []
    call_later = loop.call_later
    monkeypatch.setattr(loop, "call_later", lambda *args: timers.append(call_later(*args)) or timers[-1])
    hold = Hold(wake.set)
    assert not hold.is_on()
    hold.wait_seconds = lambda: 0.01
    assert all(hold.is_on() for _ in range(100))
    assert len(timers) == 1
    await wake.wait()
    assert hold.is_on()
    assert len(timers) == 2
    timers[1].cancel()
