"""Messages that transactions schedule and cancel, on real logs with three replicas (rule S4)."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from random import Random

import pytest

from millpond.wire.errors import ProducerFenced
from millpond.wire.feature_levels import PREVIOUS_LEVEL
from millpond.wire.records.batch import Producer
from millpond_broker.core.metadata.commands import BrokerStart, RaiseFeatureLevel, SetTopicConfig
from millpond_broker.core.schedules.requests import NewMessage
from millpond_broker.core.transactions.log import Transaction
from millpond_broker.schedules import coordinator as coordinators
from millpond_broker.schedules import log as scheduled_log
from tests.support.fakes.brokers import TOPIC
from tests.support.waiting import until
from tests.unit.broker.schedules.coordinators import TARGET, YEAR_MS, Schedules, schedules

pytestmark = pytest.mark.virtual_time

FIRST, NEXT, OTHER = Transaction(16, 0), Transaction(16, 1), Transaction(32, 0)


@asynccontextmanager
async def upgraded(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Schedules]:
    monkeypatch.setattr(coordinators, "partition_of", lambda _topic, _id: 0)
    async with schedules() as made:
        image = made.cluster.leader().image
        starts = tuple(BrokerStart(number, broker.epoch) for number, broker in image.brokers.items())
        for level in range(image.feature_level + 1, PREVIOUS_LEVEL + 1):
            made.cluster.propose(RaiseFeatureLevel(level, starts))
        made.cluster.propose(SetTopicConfig(TOPIC, (("segment_bytes", str(1 << 15)),), ()))
        await until(lambda: made.cluster.leader().log().options.segment_bytes == 1 << 15)
        yield made


async def stage(made, transaction, value, *, sequence=0, **more):
    message = NewMessage(TARGET, value, **{"delay_ms": 0, **more})
    (found,) = await (await made.leading()).stage(Producer(*transaction, sequence), [message])
    return found


async def end(made, transaction, *, is_committed=True):
    """Write the marker, and return at once."""
    (await made.leading()).host.partition.mark(transaction, Nobody(), is_committed=is_committed)


class Nobody:
    def settle(self, _error):
        pass


async def waiting(made):
    return [each.message.value for each in await made.listed()]


async def test_only_what_is_committed_is_produced_and_once_whoever_leads(monkeypatch):
    async with upgraded(monkeypatch) as made:
        first = await stage(made, FIRST, b"committed")
        await stage(made, OTHER, b"aborted")
        await made.fail_over()
        assert await stage(made, FIRST, b"committed") == first
        await made.schedule(b"outside")
        await until(lambda: made.topics.produced == [b"outside"])
        await end(made, OTHER, is_committed=False)
        await end(made, FIRST)
        await until(lambda: len(made.topics.produced) == 2)
        with pytest.raises(ProducerFenced):
            await stage(made, FIRST, b"late", sequence=1)
        await made.schedule(b"last", sequence=1)
        await until(lambda: len(made.topics.produced) == 3)
        assert made.topics.produced == [b"outside", b"committed", b"last"]


async def test_a_commit_that_the_leader_did_not_get_to_is_released_by_the_next_one(monkeypatch):
    async with upgraded(monkeypatch) as made:
        await stage(made, FIRST, b"committed", delay_ms=YEAR_MS)
        await stage(made, OTHER, b"aborted", delay_ms=YEAR_MS)
        host = (await made.leading()).host
        monkeypatch.setattr(host, "next_committed", lambda: None)
        await end(made, FIRST)
        await end(made, OTHER, is_committed=False)
        await host.committed(host.partition.bounds().log_end)
        await made.fail_over()
        assert await waiting(made) == [b"committed"]


async def test_replacing_and_cancelling_count_at_the_commit_in_the_order_of_the_producer(monkeypatch):
    async with upgraded(monkeypatch) as made:
        await made.schedule(b"old", id="x", delay_ms=YEAR_MS)
        assert (await stage(made, OTHER, None, id="x", is_cancellation=True)).replaced
        assert (await stage(made, FIRST, b"first", id="x", delay_ms=YEAR_MS)).replaced
        await stage(made, NEXT, b"next", id="x", delay_ms=YEAR_MS)
        await end(made, OTHER, is_committed=False)
        await end(made, NEXT)
        assert await waiting(made) == [b"old"]
        await end(made, FIRST)
        assert await waiting(made) == [b"next"]
        await stage(made, Transaction(16, 2), None, id="x", is_cancellation=True)
        await end(made, Transaction(16, 2))
        assert await waiting(made) == []
        await made.fail_over()
        assert await waiting(made) == []


async def test_a_run_that_was_produced_while_its_schedule_was_staged_is_not_produced_again(monkeypatch):
    async with upgraded(monkeypatch) as made:
        cron = {"id": "x", "cron": "*/10 * * * *", "timezone": "UTC"}
        await made.schedule(b"old", **cron)
        staged = await stage(made, FIRST, b"new", **cron)
        made.clock.ahead_ms = staged.due_ms - made.clock.now_ms() + 1
        await until(lambda: b"old" in made.topics.produced)
        await end(made, FIRST)
        (found,) = await made.listed()
        assert (found.message.value, found.message.due_ms) == (b"new", staged.due_ms + 600_000)


@pytest.mark.virtual_time(enabled=False)  # with so few DEAD_BYTES, the log is trimmed without a pause
async def test_the_log_is_trimmed_up_to_what_is_staged_and_then_beyond(monkeypatch):
    monkeypatch.setattr(scheduled_log, "DEAD_BYTES", 1 << 14)
    monkeypatch.setattr(scheduled_log, "TRIM_POLL_SECONDS", 0.01)
    async with upgraded(monkeypatch) as made:
        random, log = Random(1), made.cluster.leader().log()
        await made.schedule(b"old", id="x", delay_ms=YEAR_MS)
        staged_at = log.log_end
        await stage(made, FIRST, b"new", id="x", delay_ms=YEAR_MS)
        unnamed = await stage(made, FIRST, b"unnamed", sequence=1, delay_ms=YEAR_MS + 1000)
        await made.schedule(*[random.randbytes(1024) for _ in range(200)], sequence=1)
        await until(lambda: log.log_start == staged_at)
        assert await waiting(made) == [b"old"]
        await end(made, FIRST)
        await until(lambda: log.log_start > staged_at + 200)
        await made.fail_over()
        assert await waiting(made) == [b"new", b"unnamed"]
        assert await made.cancel(unnamed.id)
