"""Resolves transactions that stay open in partitions that this broker leads (rules 21 and 22).

The partitions that a transaction will write to are not recorded in advance. Instead, a leader that has had a
transaction open for a long time asks its coordinator for the outcome. If the transaction is unknown, or has
ended without this partition, the leader aborts it in its log. So no transaction can hang, no matter which
process has died or forgotten it.

A new leader asks immediately about the transactions that it finds open: the previous leader may have told
readers that one is committed, and then died before its replicas knew.

`transactions.coordinator` runs the `OpenTransactions` of a broker.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

from millpond.wire.errors import BrokerNotReady, MillpondError
from millpond.wire.ranges import OFFSET_MAX
from millpond_broker.coordinators.transaction_inquiry import INQUIRY_BACKOFF, Ask
from millpond_broker.core.transactions.log import Transaction
from millpond_broker.core.transactions.requests import Inquiry, Outcome
from millpond_broker.observe.logs import event
from millpond_broker.observe.metrics import Gauge
from millpond_broker.replication.partition import Partition
from millpond_broker.replication.replica_manager import ReplicaManager
from millpond_broker.system import Clock, is_idle
from millpond_broker.ticks import event_or_tick

_log: Final = logging.getLogger(__name__)

POLL_SECONDS: Final = 0.5
"""The time between two scans for open transactions."""


@dataclass(slots=True, eq=False)
class OpenTransaction:
    """A transaction that is open in a partition that this broker leads."""

    partition: Partition
    leader: Any
    """The leadership in which the transaction was found open."""
    transaction: Transaction
    start: int
    """The offset of the transaction's first batch."""
    since: float
    """When the transaction was first seen, by the monotonic clock."""
    ask_at: float
    """When the coordinator is asked about the transaction next."""
    open_ms: int = 0
    """How long the transaction had been open at the last scan."""
    is_sure: bool = False
    """Whether its coordinator has answered an inquiry about the transaction."""

    @property
    def is_open(self) -> bool:
        """Whether the transaction is still open, in the same leadership."""
        log = self.partition.log
        if log is None or self.partition.leader is not self.leader:
            return False
        offsets = log.producers.transactions.open.get(self.transaction)
        return offsets is not None and next(iter(offsets)).start == self.start


class OpenTransactions:
    """Finds transactions that stay open here, and asks for their outcome. `run` is its task."""

    def __init__(self, partitions: ReplicaManager, clock: Clock, ask: Ask) -> None:
        self._partitions = partitions
        self._clock = clock
        self._ask = ask
        self._known: dict[tuple[bytes, int, Transaction], OpenTransaction] = {}
        self._ended: dict[int, None] = {}
        """Producers with a transaction that has ended. Their open transactions are asked about at once."""
        self._wake = asyncio.Event()
        self._scanned: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        """Completes when the next scan that has not started yet is finished."""

    async def run(self) -> None:
        """Scan for open transactions and resolve them, until cancelled."""
        while True:
            await event_or_tick(self._wake, POLL_SECONDS)
            self._wake.clear()
            looked = self._scanned
            self._scanned = asyncio.get_running_loop().create_future()
            found = self.find_all()
            now = self._clock.monotonic()
            if due := [each for each in found if each.ask_at <= now]:
                await self._resolve(due, now)
            looked.set_result(None)

    async def has_ended(self, producer_ids: Iterable[int]) -> None:
        """Note that a transaction of these producers has ended, and return once it has been asked about."""
        self._ended |= dict.fromkeys(producer_ids)
        self._wake.set()
        await asyncio.shield(self._scanned)

    async def acknowledged(self, partition: Partition, transaction: Transaction, records: int) -> None:
        """Wait until this many records of a transaction are acknowledged in a partition, or it has ended
        there. Raises NotLeader if the leadership ends before. The caller sets the time-out.
        """
        watcher = _PartitionWatcher()
        try:
            while not _is_acknowledged(partition, transaction, records):
                partition.watch(watcher)
                await watcher.moved.wait()
                watcher.moved.clear()
        finally:
            partition.unwatch(watcher)

    def check_sure(self, partition: Partition) -> None:
        """Raise BrokerNotReady while a new leader does not know where the committed records of a partition
        end. A client that asks after a commit was acknowledged must see that commit.
        """
        log, leader = partition.leading()
        for transaction, offsets in log.producers.transactions.open.items():
            if next(iter(offsets)).start >= leader.epoch_start:
                # The first open transaction began in this leadership, so no earlier leader can have committed
                # it.
                return
            found = self._known.get((*partition.key, transaction))
            if found is not None and found.is_sure and found.leader is leader:
                return  # readers stop at the first open transaction
            self._wake.set()
            raise BrokerNotReady(reason=f"{partition.name.topic}-{partition.name.partition} has a new leader")

    def gauges(self) -> Iterator[Gauge]:
        """Yield how long an open transaction has blocked the readers of each topic."""
        oldest: dict[str, float] = {}
        for found in self._known.values():
            topic = found.partition.name.topic
            if found.is_open:
                age = self._clock.monotonic() - found.since
                oldest[topic] = max(age, oldest.get(topic, 0.0))
        for topic, seconds in oldest.items():
            yield "transaction_open_seconds", {"topic": topic}, round(seconds, 1)

    def find_all(self) -> list[OpenTransaction]:
        """Return all transactions that are open in partitions that this broker leads, oldest first."""
        known = self._known
        now = self._clock.monotonic()
        ended = self._ended
        self._known = {}
        self._ended = {}
        for partition, transaction, start in self._open_in_led_partitions():
            key = (*partition.key, transaction)
            found = known.get(key)
            if found is None or not found.is_open:
                leader = partition.leader
                is_inherited = leader is not None and start < leader.epoch_start
                ask_at = now if is_inherited else now + INQUIRY_BACKOFF.first_s
                found = OpenTransaction(partition, leader, transaction, start, now, ask_at)
            found.open_ms = int((now - found.since) * 1000)
            can_never_commit = partition.options.read_only is not None
            if transaction.producer_id in ended or can_never_commit:
                found.ask_at = now
            self._known[key] = found
        return sorted(self._known.values(), key=lambda found: found.since)

    def _open_in_led_partitions(self) -> Iterator[tuple[Partition, Transaction, int]]:
        for partition in self._partitions.active:
            log = partition.log
            if log is None or partition.leader is None or not log.producers.transactions.open:
                continue
            for transaction, offsets in log.producers.transactions.open.items():
                yield partition, transaction, next(iter(offsets)).start

    async def _resolve(self, due: Sequence[OpenTransaction], now: float) -> None:
        """Ask for the outcome of these transactions, and abort in the log those that ended without this
        partition.
        """
        inquiries = [
            Inquiry(
                found.transaction,
                found.open_ms,
                found.partition.topic_id.hex(),
                found.partition.name.partition,
                is_abandoned=is_idle(self._clock),
            )
            for found in due
        ]
        outcomes = await self._ask(inquiries)
        if not self._partitions.has_lease():
            # Without a lease, the answers cannot be trusted. Another leader may have got the marker of a
            # commit, which the coordinator has forgotten since and so reports as aborted.
            outcomes = [None] * len(due)
        for found, outcome in zip(due, outcomes, strict=True):
            age = self._clock.monotonic() - found.since
            found.ask_at = now + INQUIRY_BACKOFF.clamp_s(age)
            found.is_sure |= outcome is not None
            if outcome is not Outcome.ABORTED or not found.is_open:
                continue
            with suppress(MillpondError):  # the transaction is asked about again
                found.partition.mark(found.transaction, _IgnoredAck(), is_committed=False)
                event(
                    _log,
                    logging.INFO,
                    "transaction_aborted",
                    log=str(found.partition.name),
                    producer_id=found.transaction.producer_id,
                    open_seconds=round(age, 1),
                )


def _is_acknowledged(partition: Partition, transaction: Transaction, records: int) -> bool:
    """Whether this many records of a transaction are in the log and all are committed, or its marker is
    there.
    """
    log, leader = partition.leading()
    offsets = log.producers.transactions.open.get(transaction)
    if offsets is None:
        return not log.producers.needs_marker(transaction)
    return offsets.count >= records and not any(offsets.within(leader.high_watermark, OFFSET_MAX))


class _PartitionWatcher:
    """Sets `moved` when the watched partition wakes its watchers."""

    def __init__(self) -> None:
        self.moved: Final = asyncio.Event()

    def wake(self) -> None:
        self.moved.set()


class _IgnoredAck:
    """Discards the acknowledgement of a marker that nobody waits for."""

    def settle(self, error: MillpondError | None) -> None:
        """Do nothing: a lost marker is written again."""
