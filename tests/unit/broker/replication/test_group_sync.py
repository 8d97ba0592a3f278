"""No write waits for the sync of another file."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager
from unittest.mock import Mock

import pytest

from millpond.wire.feature_levels import FEATURE_LEVEL
from millpond_broker.core.metadata.commands import CreateTopic
from millpond_broker.core.replication.leader import Acks
from millpond_broker.replication.group_sync import JOURNAL_BLOCK_SECONDS_MAX, OWN_SYNCS_MAX, SLOW_SECONDS
from tests.support.fakes.brokers import TOPIC, batch, brokers
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time

SYNC_SECONDS = 0.04
PARTITIONS = 3 * OWN_SYNCS_MAX


class Disk:
    """Syncs side by side. The rounds with a number in `hanging` wait for their event."""

    def __init__(self, node):
        self.node, self.rounds, self.hanging = node, 0, {}
        self.running = self.running_max = 0
        node.partitions.syncer._calls.blocking = self

    async def run(self, call):
        number, self.rounds, self.running = self.rounds, self.rounds + 1, self.running + 1
        self.running_max = max(self.running_max, self.running)
        await (self.hanging[number].wait() if number in self.hanging else asyncio.sleep(SYNC_SECONDS))
        self.running -= 1
        return call()

    async def send(self, *numbers, after=0.0):
        """Return how many syncs in a row the slowest of these writes took."""
        await asyncio.sleep(after * SYNC_SECONDS)
        loop, logs = asyncio.get_running_loop(), []
        began = loop.time()
        for number in numbers:
            partition = self.node.partitions.find(TOPIC, number)
            partition.produce(batch([b"x"]), Acks.NONE, None)
            logs.append((partition.log, partition.log.log_end))
        while any(log.durable_end < end for log, end in logs):
            await self.node.partitions.syncer.next_sync()
        return round((loop.time() - began) / SYNC_SECONDS, 1)


@pytest.fixture
def unjournaled(monkeypatch):
    """Every write is too large for the journal, so that each log has to sync its own file."""
    monkeypatch.setattr("millpond_broker.storage.log.append.JOURNALED_BYTES_MAX", 0)


@asynccontextmanager
async def slow_disk():
    async with brokers(FEATURE_LEVEL) as cluster:
        cluster.propose(CreateTopic(TOPIC, "t", 1, 1, (), ((1,),) * PARTITIONS))
        node = cluster.nodes[1]
        await until(lambda: sum(each.leader is not None for each in node.partitions) == PARTITIONS)
        disk = Disk(node)
        await disk.send(0)
        yield disk


async def test_a_write_takes_one_sync_whatever_other_logs_do(unjournaled):
    async with slow_disk() as disk:
        sends = disk.send(0), disk.send(1, after=0.3), disk.send(*range(2, 12), after=0.6)
        assert await asyncio.gather(*sends) == [1, 1, 1]


async def test_writes_that_come_during_the_sync_of_their_log_share_the_next(unjournaled):
    async with slow_disk() as disk:
        before = disk.rounds
        sends = disk.send(0), disk.send(0, after=0.2), disk.send(0, after=0.5)
        assert await asyncio.gather(*sends) == [1, 1.8, 1.5]
        assert disk.rounds - before == 2


async def test_more_logs_than_threads_share_one_round_and_hold_up_no_other(unjournaled):
    async with slow_disk() as disk:
        before = disk.rounds
        assert await asyncio.gather(disk.send(*range(1, PARTITIONS)), disk.send(0, after=0.5)) == [1, 1]
        assert disk.rounds - before == 2


async def test_logs_beyond_all_threads_wait_for_one_round_and_none_is_forgotten(unjournaled):
    async with slow_disk() as disk:
        took = await asyncio.gather(*(disk.send(at, after=at / 100) for at in range(PARTITIONS)))
        assert took[: OWN_SYNCS_MAX + 1] == [1] * (OWN_SYNCS_MAX + 1)
        assert max(took) <= 2
        assert disk.running_max == OWN_SYNCS_MAX + 1


async def test_a_sync_that_hangs_is_seen_although_others_end(unjournaled):
    async with slow_disk() as disk:
        disk.hanging[disk.rounds] = goes_on = asyncio.Event()
        stuck = asyncio.create_task(disk.send(0))
        assert [await disk.send(1, after=1) for _ in range(3)] == [1, 1, 1]
        assert disk.node.partitions.syncer.pending_seconds == pytest.approx(6 * SYNC_SECONDS, rel=0.1)
        goes_on.set()
        await stuck
        assert disk.node.partitions.syncer.pending_seconds == 0


async def test_small_writes_to_many_logs_take_one_sync_of_one_file_and_a_large_one_holds_up_none():
    async with slow_disk() as disk:
        await disk.send(*range(PARTITIONS))
        await until(lambda: not any(each.log.postponed.is_due for each in disk.node.partitions))
        await until(lambda: not disk.node.partitions.syncer.journal.has_unlisted_file)
        disk.node.files.on_sync = (synced := []).append
        disk.hanging[disk.rounds + 1] = goes_on = asyncio.Event()  # the journal's sync begins first
        disk.node.partitions.find(TOPIC, 0).produce(batch([bytes(100_000)]), Acks.NONE, None)
        first, late = (
            disk.send(*range(1, PARTITIONS - 10)),
            disk.send(*range(PARTITIONS - 10, PARTITIONS), after=0.5),
        )
        assert await asyncio.gather(first, late) == [1, 1.5]
        assert [path.name for path in synced] == ["appends-1"] * 2
        goes_on.set()


async def test_the_event_loop_waits_for_syncs_only_while_the_disk_is_fast(monkeypatch):
    async with slow_disk() as disk:
        calls = disk.node.partitions.syncer._calls
        calls.start = start = Mock(wraps=calls.start)
        for seconds in (0.0005, *[0.6 * SLOW_SECONDS] * 3):
            monkeypatch.setitem(globals(), "SYNC_SECONDS", seconds)
            await disk.send(0, 1, 2)
        assert [call.args[-1] for call in start.call_args_list] == [0, *[JOURNAL_BLOCK_SECONDS_MAX] * 2, 0]
