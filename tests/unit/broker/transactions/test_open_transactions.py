"""What a leader says about transactions that it finds open, on real logs with three replicas."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

import pytest

from millpond.wire.errors import BrokerNotReady, MillpondError
from millpond.wire.feature_levels import PREVIOUS_LEVEL
from millpond.wire.records.batch import Producer, encode_batch
from millpond_broker.core.metadata.commands import FenceBroker
from millpond_broker.core.replication.leader import Acks
from millpond_broker.core.transactions.log import Transaction
from millpond_broker.core.transactions.requests import Inquiry, Outcome
from millpond_broker.system import SystemClock
from millpond_broker.transactions.open_transactions import OpenTransactions
from tests.support.fakes.brokers import Brokers, Node, brokers
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time

WRITTEN = Transaction(16, 0)


class Nobody:
    """An `AckReceiver` for which nobody waits."""

    def settle(self, error: MillpondError | None) -> None:
        """Nothing happens."""


async def write(cluster: Brokers, sequence: int = 0) -> None:
    """Write a record of a transaction to all replicas."""
    batch = encode_batch(
        [b"a"],
        SystemClock().now_ms(),
        producer=Producer(*WRITTEN, sequence),
        is_transactional=True,
    )
    cluster.leader().partition().produce(bytes(batch.data), Acks.ALL, None)
    await cluster.settled()


async def synced(cluster: Brokers) -> None:
    """Wait until nothing uses the disks any more."""
    logs = [partition.log for node in cluster.nodes.values() for partition in node.partitions]
    await until(lambda: all(log is None or log.durable_end == log.log_end for log in logs))


def committed_end(node: Node) -> int:
    """Where committed records end for those who ask now."""
    return node.partition().stable_bounds().high_watermark


async def test_a_new_leader_knows_of_a_commit_before_it_says_where_committed_records_end() -> None:
    """Rule 20: the one before may be lost with its marker, after the commit was answered."""
    async with brokers(PREVIOUS_LEVEL) as cluster:
        await cluster.create()
        await write(cluster)
        before = cluster.leader()
        before.hold_streams()
        before.partition().mark(WRITTEN, Nobody(), is_committed=True)
        assert committed_end(before) == 1, "its own readers know at once"
        cluster.propose(FenceBroker(before.broker_id, before.epoch))
        await cluster.led()
        after, asked = cluster.leader(), asyncio.Event()
        answer = asyncio.get_running_loop().create_future()

        async def ask(inquiries: Sequence[Inquiry]) -> list[Outcome | None]:
            assert [each.transaction for each in inquiries] == [WRITTEN]
            asked.set()
            await answer
            after.partition().mark(WRITTEN, Nobody(), is_committed=True)  # as the coordinator does
            return [Outcome.OPEN]

        open_transactions = OpenTransactions(after.partitions, SystemClock(), ask)
        with pytest.raises(BrokerNotReady):
            open_transactions.check_sure(after.partition())
        running = asyncio.create_task(open_transactions.run())
        async with asyncio.timeout(10):
            await asked.wait()
            with pytest.raises(BrokerNotReady):
                open_transactions.check_sure(after.partition())
            answer.set_result(None)
            await until(lambda: committed_end(after) >= 1)
        open_transactions.check_sure(after.partition())
        running.cancel()
        await synced(cluster)


async def test_a_transaction_that_is_open_holds_up_nobody_who_asks_where_records_end() -> None:
    async with brokers(PREVIOUS_LEVEL) as cluster:
        await cluster.create()
        await write(cluster)
        node = cluster.leader()
        await node.crash()
        await cluster.led()
        after = cluster.leader()

        async def ask(inquiries: Sequence[Inquiry]) -> list[Outcome | None]:
            return [Outcome.OPEN] * len(inquiries)

        open_transactions = OpenTransactions(after.partitions, SystemClock(), ask)
        running = asyncio.create_task(open_transactions.run())

        def is_sure() -> bool:
            try:
                open_transactions.check_sure(after.partition())
            except BrokerNotReady:
                return False
            return True

        await until(is_sure)
        assert committed_end(after) == 0
        running.cancel()


async def test_a_commit_waits_for_all_records_and_for_their_replicas() -> None:
    """Rule 20."""
    async with brokers(PREVIOUS_LEVEL) as cluster:
        await cluster.create()
        node = cluster.leader()

        async def ask(inquiries: Sequence[Inquiry]) -> list[Outcome | None]:
            return [Outcome.OPEN] * len(inquiries)

        open_transactions = OpenTransactions(node.partitions, SystemClock(), ask)
        waiting = asyncio.create_task(open_transactions.acknowledged(node.partition(), WRITTEN, 2))
        await write(cluster)
        assert not waiting.done(), "one of two records is there"
        await write(cluster, sequence=1)
        async with asyncio.timeout(10):
            await waiting
        node.partition().mark(WRITTEN, Nobody(), is_committed=False)
        await open_transactions.acknowledged(node.partition(), WRITTEN, 3)  # it has ended
        await cluster.settled()


async def test_a_leader_without_its_lease_aborts_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    """Rule 22: its successor may have got the commit, which the coordinator has forgotten since."""
    async with asyncio.timeout(30), brokers(PREVIOUS_LEVEL) as cluster:
        await cluster.create()
        await write(cluster)
        node = cluster.leader()

        async def ask(inquiries: Sequence[Inquiry]) -> list[Outcome | None]:
            return [Outcome.ABORTED] * len(inquiries)

        open_transactions = OpenTransactions(node.partitions, SystemClock(), ask)
        running = asyncio.create_task(open_transactions.run())
        with monkeypatch.context() as patch:
            patch.setattr(node.partitions, "has_lease", lambda: False)
            await open_transactions.has_ended([WRITTEN.producer_id])
            assert committed_end(node) == 0, "its readers would pass over the record"
        await open_transactions.has_ended([WRITTEN.producer_id])
        assert committed_end(node) >= 1
        running.cancel()
        await cluster.settled()
