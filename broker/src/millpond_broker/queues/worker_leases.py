"""Leases the messages of one partition to one worker's stream, and reads the records that go with the leases.

`batches` has the two forms in which records are sent. This module chooses between them, and charges each
lease to the worker's credit and the queue's rate. `worker_stream` decides which partition is served, and with
how much.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from millpond.wire.records.batch import Batch
from millpond_broker.core.queues.lease_table import LeaseTable
from millpond_broker.core.queues.leases import Lease
from millpond_broker.queues.batches import LeasePayload, SentBatches
from millpond_broker.queues.dispatcher import Dispatcher
from millpond_broker.queues.unpacked import UnpackedBatches
from millpond_broker.replication.preloader import Wake
from millpond_broker.system import Clock

CREDIT_MAX: Final = 10_000
"""The most credit, in messages. Credit beyond it is ignored."""
CREDIT_BYTES_MAX: Final = 16 << 20
"""The most credit in decoded bytes."""
CHUNK_BYTES: Final = 1 << 20
"""How much is read from a partition at once. A response takes no further partition once it has this much."""
KEPT_BYTES_MAX: Final = 4 << 20
"""The most decoded bytes of one partition's batches that a worker keeps for its next leases."""
SMALL_CREDIT: Final = 100
"""With less credit than this, one batch is read at a time."""


class Leased(NamedTuple):
    """A lease to send to a worker, with the record batches that the worker needs for it."""

    handle: int
    """The worker's number for its subscription to the partition."""
    lease: Lease
    batches: bytes
    """Empty if the worker has the records already."""
    ttl_ms: int = 0
    """The time after which messages of the queue have expired; 0: never."""
    is_fair: bool = False
    is_spent: bool = False
    """Whether the worker may drop its batches of the partition after this lease."""


class Credit:
    """What a worker can still take on its stream, from all partitions together (rule Q13)."""

    def __init__(self) -> None:
        self.messages = 0
        self.granted_bytes = 0
        """The decoded bytes of the latest grant. 0: the worker counts no bytes."""
        self.used_bytes = 0
        """The decoded bytes that were sent since that grant."""

    def grant(self, messages: int, size_bytes: int) -> None:
        """Add credit for this many messages. The credit in bytes is replaced."""
        self.granted_bytes = min(size_bytes, CREDIT_BYTES_MAX)
        self.used_bytes = 0
        self.messages = min(self.messages + messages, CREDIT_MAX)

    @property
    def room_bytes(self) -> int:
        """How many more decoded bytes may be sent."""
        if not self.granted_bytes:
            return CREDIT_BYTES_MAX
        return self.granted_bytes - self.used_bytes


class Leaser:
    """Makes the leases of one worker in one partition, and remembers which batches the worker has."""

    def __init__(
        self,
        handle: int,
        worker: str,
        dispatcher: Dispatcher,
        credit: Credit,
        *,
        unpacked: UnpackedBatches,
        clock: Clock,
        may_share_batches: bool,
    ) -> None:
        """`may_share_batches`: whether one lease may bring the records of several."""
        self._handle = handle
        self._worker = worker
        self._dispatcher = dispatcher
        self._partition = dispatcher.partition
        self._counters = dispatcher.counters
        self._credit = credit
        self._unpacked = unpacked
        self._clock = clock
        self._may_share_batches = may_share_batches
        self._sent = SentBatches(dispatcher.partition, dispatcher.note_lost)

    def lease(
        self, table: LeaseTable, room: int, now: float, *, partitions: int, on_preloaded: Wake
    ) -> list[Leased]:
        """Lease up to `room` messages, and at most as many as one read returns. Raises the errors of reads.

        `partitions`: how many share the worker's credit.
        `on_preloaded`: called later, if records have to come from the disk first.
        """
        # Whole batches suit only new messages. With a filter, they would bring the worker all that it
        # rejects.
        if (
            not (table.records.key_source or table.records.has_due(now))
            and table.records.filter_verdicts is None
        ):
            leased = self._lease_with_batches(table, room, now, partitions, on_preloaded)
            if leased is not None:
                return leased
        return self._lease_with_payload(table, room, now, on_preloaded)

    def _lease_with_batches(
        self, table: LeaseTable, room: int, now: float, partitions: int, on_preloaded: Wake
    ) -> list[Leased] | None:
        """Lease new messages in stored batches, which the worker keeps. None: they need a payload."""
        sent = self._sent
        records = table.records
        first = records.next_offset
        batches = list[Batch]()
        size_bytes = 0
        end = sent.kept.end
        if not sent.kept.start <= first < end:  # the worker lacks the batch of the next message
            if first < sent.whole_from:
                return None
            bytes_max = min(KEPT_BYTES_MAX, (self._credit.granted_bytes or CREDIT_BYTES_MAX) // partitions)
            read_bytes = 1  # that is, one batch
            if room >= SMALL_CREDIT:
                read_bytes = max(1, min(CHUNK_BYTES, bytes_max // 3))  # `bytes_max` counts decoded bytes
            if not self._partition.is_cached(first, read_bytes, on_preloaded):
                return []
            batches, size_bytes = sent.read(records, read_bytes, bytes_max)
            if not batches or records.has_due(now):  # passing a loss may have left only redeliveries
                return None
            first = records.next_offset
            end = batches[-1].header.next_offset
        leased: list[Leased] = []
        for lease in table.take(self._worker, room, now, end):
            data = b""
            if batches and not leased:  # the first lease brings the batches
                data = sent.send(first, batches)
                self._credit.used_bytes += size_bytes
            assert sent.kept.start <= lease.records.start, "no redelivery is due"
            leased.append(self._charge(table, lease, data, sent.sent_ms))
        return leased

    def _lease_with_payload(
        self, table: LeaseTable, room: int, now: float, on_preloaded: Wake
    ) -> list[Leased]:
        """Lease messages from anywhere in the log. If it may, the first lease brings the records of all."""
        records = table.records
        payload = LeasePayload(
            self._partition, self._unpacked, self._dispatcher.note_lost, now, self._credit.room_bytes
        )
        leased: list[Leased] = []
        while room > 0 and not payload.is_full:
            due = table.first_due(self._worker, now)
            if due is None and not records.available(now):
                break
            first = records.next_offset if due is None else due
            end = payload.reach(records, first, on_preloaded)
            if end is None:
                break
            if due is None:
                leases = table.take(self._worker, room, now, end)
            else:
                records_max = 1 if records.is_closed else room  # redriven dead letters go one by one
                due_lease = table.take_due(self._worker, records_max, now, end)
                leases = [] if due_lease is None else [due_lease]
            if not leases:
                break
            for lease in leases:
                room -= lease.records.end - lease.records.start
                sent_ms = payload.add(lease.records)
                data = b"" if self._may_share_batches else payload.pack()
                leased.append(self._charge(table, lease, data, sent_ms))
        records.look_ahead(now)
        if leased:
            if self._may_share_batches:
                leased[0] = leased[0]._replace(batches=payload.pack())
            leased[-1] = leased[-1]._replace(is_spent=True)
            self._credit.used_bytes += payload.size_bytes
            self._sent.forget()  # the payload replaces the batches that the worker has kept
        return leased

    def _charge(self, table: LeaseTable, lease: Lease, data: bytes, sent_ms: int) -> Leased:
        """Charge a lease to the credit and the rate, and count it. `sent_ms`: when its messages were
        produced.
        """
        messages = lease.records.end - lease.records.start
        self._credit.messages -= messages
        self._dispatcher.charge_rate_limit(messages)
        self._counters.count_delivery(lease, self._clock.now_ms() - sent_ms)
        return Leased(self._handle, lease, data, table.ttl_ms, table.records.is_fair)
