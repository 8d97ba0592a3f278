"""The log of a coordinator of scheduled messages. It holds the messages, and is the only copy of them.

The log is read once when this broker takes over; after that, a message is read when it is produced. To trim
the start of the log, its live records are first appended again (rules H7 and S2).

`schedules.coordinator` makes a `ScheduledLog` for each leadership, and shares it with its dispatcher and
writers.
"""

from __future__ import annotations

import asyncio
import logging
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from itertools import chain
from typing import Final, NamedTuple

from millpond.wire.clocks import is_ahead
from millpond.wire.errors import CorruptBatch, MillpondError, NotLeader, Outcome, RecordTooLarge
from millpond.wire.records.batch import ANONYMOUS, Batch, Producer, decode_batch, decode_values, encode_batch
from millpond.wire.records.compacted import is_lost
from millpond.wire.records.compression import Codec
from millpond.wire.records.header import Attributes, BatchHeader
from millpond_broker.coordinators.holds import Holds
from millpond_broker.coordinators.host import READ_BYTES, MachineHost, Reply, TimeSlice
from millpond_broker.core.coordination import CoordinatorCall
from millpond_broker.core.replication.leader import Acks
from millpond_broker.core.schedules.changes import range_end, range_start
from millpond_broker.core.schedules.events import LossAccepted
from millpond_broker.core.schedules.machine import Produce, Schedule, ScheduleMachine
from millpond_broker.core.schedules.messages import (
    MESSAGE,
    NEW,
    Message,
    decode_head,
    decode_message,
    latest_delay_start_ms,
)
from millpond_broker.core.transactions.log import Transaction
from millpond_broker.observe.logs import event
from millpond_broker.replication import deletion
from millpond_broker.replication.partition import Partition
from millpond_broker.system import Clock

_log: Final = logging.getLogger(__name__)

DEAD_SHARE: Final = 1 / 3
"""If a larger share of the log is dead records, the log is trimmed from its start."""
DEAD_BYTES: Final = 1 << 20
"""How many dead bytes are always tolerated: one segment."""
TRIM_BYTES: Final = 1 << 20
"""How much of the log is processed before each trim, because a trim waits for the disk."""
RELEASE_BYTES: Final = 3072
"""How much a staged batch may grow when it is released. `stage` keeps this much room, since the release of a
committed batch must not be refused.
"""
BACKLOG_MESSAGES: Final = 1000
TRIM_POLL_SECONDS: Final = 1.0
"""The time between two checks of whether the log can be trimmed."""
TRIM_DELAY_SECONDS_MAX: Final = 60.0
"""While more than BACKLOG_MESSAGES are due, trimming the log is put off for up to this long: most of the
messages that it would rewrite are about to be produced.
"""
SPREAD_SECONDS: Final = 0.5
"""After such a backlog, each partition waits this much longer than the one before it until it trims. All
partitions finish their share of a backlog at the same time, and removing some megabytes stalls every broker
that has a replica.
"""


class StoredMessage(NamedTuple):
    """The result of storing one scheduled message. `due_ms` is 0 if it is no longer in the log."""

    number: int
    due_ms: int
    replaced: bool
    id: str = ""
    """The id that is stored with it, if any."""


class WaitingPage(NamedTuple):
    """Unproduced messages by number, for a backup. The other fields are those of `StoredScheduled`."""

    messages: dict[int, Message]
    next_offset: int | None
    offset: int | None = None
    unchanged_from: int = 0


class ScheduledLog(MachineHost):
    """Hosts a `ScheduleMachine`, and writes, reads and trims the messages in its log."""

    def __init__(
        self,
        partition: Partition,
        machine: ScheduleMachine,
        *,
        clock: Clock,
        has_lease: Callable[[], bool],
        feature_level: Callable[[], int],
    ) -> None:
        super().__init__(partition, machine, clock=clock, has_lease=has_lease, feature_level=feature_level)
        self.messages: Final = machine
        self.produced: Counter[bytes] = Counter()
        """Messages that were produced, by topic id."""
        self.holds: Final = Holds()
        """While a backup holds the coordinator, batches are closed at once, and none is opened (rule 60)."""
        self.batch_changes = 0
        """How often a batch was opened, given another producer id, or taken back. Backups compare it."""
        self.is_release_late = False
        """Whether the release of committed batches has had to wait for the disk, and is not finished. Those
        batches may cancel or replace messages, so no message is chosen to be produced meanwhile (rule S4).
        """
        self.latest_ms = 0
        """The latest time in the log: a batch's timestamp, or the start of a delay. If it is ahead of the
        clock, `DelaysAhead` has work (rule S5).
        """
        self.restored_ahead = 0
        """How many requests had messages whose delays began in the future, as those from a backup may."""
        self._restored_to = 0
        """The offset up to which the log is loaded. A load that has failed goes on from here."""
        # The size of the records written or read so far: uncompressed, and in their compressed batches.
        self._record_bytes = self._stored_bytes = 1
        # The producer of the messages that are being appended right now.
        self._producer = ANONYMOUS
        # For each staged transaction: the owners of its messages with ids, by topic id and id.
        self._claims: dict[Transaction, dict[tuple[bytes, str], str]] = {}
        # For each staged transaction: the offset of its marker, or 0 while it has none. The log fills these
        # in through `LogTransactions.watched`.
        self._markers: dict[Transaction, int] = {}

    # --- writing --------------------------------------------------------------------------------------

    async def schedule(self, producer: Producer, messages: Sequence[Message]) -> list[StoredMessage]:
        """Store new messages. The caller has checked with `find_earlier_attempt` that this is no retry.
        Raises as `ask`, and OutOfOrderSequence.
        """
        delayed_at_ms = max((message.delayed_at_ms for message in messages), default=0)
        if is_ahead(delayed_at_ms, self._clock.now_ms()):
            self.latest_ms = max(self.latest_ms, delayed_at_ms)
            self.restored_ahead += 1
        reply = Reply()
        self._producer = producer
        try:
            self.serve([CoordinatorCall(reply, Schedule(messages))])
        finally:
            self._producer = ANONYMOUS
        first = self.messages.next_offset - len(messages)
        replaced = await reply.wait()
        assert isinstance(replaced, list), "there is an answer for each message"
        rows = enumerate(zip(messages, replaced, strict=True), first)
        return [
            StoredMessage(number, message.due_ms, was_there, message.id)
            for number, (message, was_there) in rows
        ]

    async def stage(self, producer: Producer, records: Sequence[bytes]) -> int:
        """Store new records as a transaction's batch, which has no effect yet, and return the first offset.
        The caller has checked with `find_earlier_attempt` that this is no retry. Raises as `schedule`,
        RecordTooLarge, and ProducerFenced if the transaction has ended.
        """
        self.check_serving()
        size_bytes = sum(map(len, records))
        limit = self.partition.options.limits.batch_bytes_max
        if size_bytes > limit - RELEASE_BYTES:
            raise RecordTooLarge(size_bytes=size_bytes, limit_bytes=limit - RELEASE_BYTES)
        now_ms = self._clock.now_ms()
        batch = encode_batch(records, now_ms, producer=producer, codec=Codec.LZ4, is_transactional=True)
        appended = self.partition.produce(bytes(batch.data), Acks.ALL, None)
        self._track_staged_batch(batch.header._replace(base_offset=appended.base_offset), records)
        # Wait until the batch is committed.
        await self.ask(Produce())
        return appended.base_offset

    def _track_staged_batch(self, header: BatchHeader, records: Sequence[bytes]) -> None:
        """Remember a transaction's batch until it is released, with the owners of the ids in it."""
        transaction = Transaction(header.producer_id, header.producer_epoch)
        staged = self.messages.staged
        if transaction not in staged:
            # Forget the transactions that are no longer staged.
            self._claims = {each: self._claims[each] for each in staged} | {transaction: {}}
            self._markers = {each: self._markers[each] for each in staged} | {transaction: 0}
            if self.is_leading:
                self.partition.leading()[0].producers.transactions.watched = self._markers
        staged.setdefault(transaction, []).append(header.base_offset)
        messages = (decode_message(data) for data in records if data[0] == MESSAGE)
        self._claims[transaction] |= {(each.topic_id, each.id): each.owner for each in messages if each.id}

    def staged_owner(self, topic_id: bytes, message_id: str) -> str:
        """Return the owner of a staged message with this id; empty if there is none."""
        owners = (self._claims[each].get((topic_id, message_id)) for each in self.messages.staged)
        return next(filter(None, owners), "")

    def next_committed(self) -> tuple[Transaction, int] | None:
        """Return the transaction and offset of the next batch to release, or None. Aborted transactions are
        dropped. Raises as `check_serving`.
        """
        self.check_serving()
        transactions = self.partition.leading()[0].producers.transactions
        staged = self.messages.staged
        while ended := self.messages.ended_transactions(transactions.open):
            # Transactions are released in the order of their markers (rule S4).
            transaction = min(ended, key=self._markers.__getitem__)
            offset = staged[transaction][0]
            if offset not in transactions.aborted:
                return transaction, offset
            del staged[transaction]
        return None

    def staged_records(self, offset: int) -> Sequence[bytes]:
        """Return the records of the batch that `next_committed` has named. Raises as `Partition.read`."""
        return _values(self._batch_at(offset))

    async def preload_for_release(self, offsets: Iterable[int]) -> bool:
        """Load into the page cache the records that the release of a committed batch reads. Return whether
        that took a wait, during which other tasks have run.
        """
        if cold := [offset for offset in offsets if not self.partition.is_cached(offset)]:
            self.is_release_late = True
            await self.partition.preloader.wait_for_each(cold)
        return bool(cold)

    async def find_earlier_attempt(self, producer: Producer, count: int) -> list[StoredMessage] | None:
        """Return what an earlier attempt with the same producer id and sequence has stored, or None if there
        was no such attempt (rule S1). Its response may have been lost. Raises as `ask`.
        """
        self.check_serving()
        known = self.partition.leading()[0].producers.get(producer.producer_id)
        for seen in () if known is None or known.epoch != producer.epoch else known.batches:
            size = (seen.last_sequence - seen.first_sequence) % (1 << 31) + 1
            if seen.first_sequence == producer.base_sequence and size == count:
                # The earlier attempt may not be committed yet.
                await self.ask(Produce())
                try:
                    await self.partition.preloader.wait(seen.base_offset)
                except MillpondError as error:
                    error.outcome = Outcome.UNKNOWN
                    raise
                return self._look_up_offsets(range(seen.base_offset, seen.base_offset + count))
        return None

    def _look_up_offsets(self, offsets: range) -> list[StoredMessage]:
        """Return what is known of the messages at these offsets, which may have been produced since."""
        log_start = self.partition.bounds().log_start
        there = self.records(offset for offset in offsets if offset >= log_start)
        found = {offset: StoredMessage(offset, 0, replaced=False) for offset in offsets}
        for offset, data in there.items():
            if data[0] == MESSAGE:
                head = decode_head(data)
                found[offset] = StoredMessage(offset, head.due_ms, replaced=False, id=head.id.decode())
        return list(found.values())

    def _append(self, events: Sequence[bytes]) -> int:
        log, leader = self.partition.leading()
        assert leader is self.leader, "it was checked in this step"
        if events:
            # Compressed, because topic ids and times take as much as a small message.
            batch = encode_batch(events, self._clock.now_ms(), producer=self._producer, codec=Codec.LZ4)
            self._note_batch(events, batch)
            self.partition.produce(bytes(batch.data), Acks.ALL, None)
            self.messages.next_offset = log.log_end - len(events)
        return log.log_end

    def _note_batch(self, records: Sequence[bytes], batch: Batch) -> None:
        self._record_bytes += sum(map(len, records))
        self._stored_bytes += len(batch.data)
        self.latest_ms = max(self.latest_ms, batch.header.max_timestamp)

    # --- reading --------------------------------------------------------------------------------------

    async def committed(self, end: int) -> None:
        """Wait until everything below `end` is committed. Raises NotLeader if the leadership ends before."""
        while self.leader.high_watermark < end:
            if not self.is_leading:
                raise NotLeader(topic=self.partition.name.topic, partition=self.partition.name.partition)
            await self._wait_for_partition_change()

    async def wait_for_change(self) -> None:
        """Wait until the high watermark moves, or the leadership ends."""
        await self._wait_for_partition_change()

    def records(self, offsets: Iterable[int]) -> dict[int, bytes]:
        """Return the records at these offsets, which must not be trimmed. They are committed, or are copies
        of committed records. Raises as `Partition.read`.
        """
        return dict(each for batch in self.records_by_batch(offsets) for each in batch)

    def records_by_batch(self, offsets: Iterable[int]) -> Iterator[list[tuple[int, bytes]]]:
        """Like `records`, but yield (offset, record) pairs, one batch of the log at a time."""
        wanted = sorted(offsets)
        at = 0
        while at < len(wanted):
            batch = self._batch_at(wanted[at])
            first = batch.header.base_offset
            end = bisect_left(wanted, batch.header.next_offset, at)
            part = wanted[at:end]
            at = end
            values = decode_values(batch, [offset - first for offset in part])
            yield list(zip(part, _not_none(values), strict=True))

    def _batch_at(self, offset: int) -> Batch:
        log = self.partition.leading()[0]
        return (self.partition.read(offset, 1) or log.read(offset, 1, log.log_end))[0].batch

    async def waiting(self, offset: int | None, changed_since: int | None) -> WaitingPage:
        """Return the unproduced messages in one chunk of the log. A message that is rewritten meanwhile may
        appear twice. With `changed_since`, unchanged ranges are skipped. Raises as `Partition.read`.
        """
        self.check_serving()
        # A message that has left an earlier page for the log's end must be readable there.
        await self.committed(self.partition.leading()[0].log_end)
        bounds = self.partition.bounds()
        if changed_since is None:
            return await self._waiting_within(offset or 0, None)
        first = max(offset or 0, range_start(bounds.log_start))
        start = self.messages.changes.skip_unchanged(first, min(changed_since, bounds.log_end))
        page = await self._waiting_within(start, range_end(start))
        return page._replace(offset=start, unchanged_from=first)

    async def _waiting_within(self, start: int, end: int | None) -> WaitingPage:
        """Return the messages of the chunk that begins at `start`, as far as they lie before `end`."""
        await self._preload_for_chunk(max(start, self.partition.bounds().log_start))
        self.check_serving()
        bounds = self.partition.bounds()
        wanted = range(start, end or bounds.log_end)
        offset = max(start, bounds.log_start)
        found: dict[int, Message] = {}
        for each in self.partition.read(offset, READ_BYTES):
            base = each.batch.header.base_offset  # there may be a gap before it
            first = max(base, start)
            values = _values(each.batch)[first - base : max(0, wanted.stop - base)]
            needed = self.messages.rewrite_of_live_records(first, values, self.records)
            in_batches = dict(chain.from_iterable(needed.batches.values()))
            for at, data in chain(needed.records, in_batches.items()):
                if at in wanted:
                    message = decode_message(data)
                    if at in in_batches:  # in a restore, the next message with its id would replace it
                        message = message.as_single_run()
                    found[at if message.number == NEW else message.number] = message
            offset = min(each.batch.header.next_offset, wanted.stop)
            if offset == wanted.stop:
                break
        return WaitingPage(found, offset if offset < bounds.log_end else None)

    async def _preload_for_chunk(self, offset: int) -> None:
        """Load a chunk of the log into the page cache, as `Preloader.wait` does.

        A message of an open batch is rewritten with all others of that batch. So those are loaded too,
        wherever they are in the log.
        """
        await self.partition.preloader.wait(offset, READ_BYTES)
        offset = max(offset, self.partition.bounds().log_start)
        if not self.messages.batches or not (stored := self.partition.read(offset, READ_BYTES)):
            return
        chunk = range(stored[0].batch.header.base_offset, stored[-1].batch.header.next_offset)
        batches = [batch.offsets.values() for batch in self.messages.batches.values()]
        touched = [offsets for offsets in batches if any(each in chunk for each in offsets)]
        await self.partition.preloader.wait_for_each(chain.from_iterable(touched))

    async def _restore(self) -> bool:
        """Load the machine from the whole log. Return False if the leadership ended first."""
        while self.is_leading and not self.leader.can_report_offsets:
            await self._wait_for_partition_change()
        if not self.is_leading:
            return False
        turn = TimeSlice(self._clock)
        machine = self.messages
        log = self.partition.leading()[0]
        end = log.log_end  # past the epoch's start if a host before this one failed in the same leadership
        while self.is_leading and self.leader.high_watermark < end:
            await self._wait_for_partition_change()
        offset = max(self._restored_to, log.log_start)
        while self.is_leading and offset < end:
            if await self.partition.preloader.wait(offset, READ_BYTES) and not self.is_leading:
                break
            for found in self.partition.read(offset, READ_BYTES):
                header = found.batch.header
                if header.base_offset > offset and header.base_offset in log.hole_ends:
                    machine.note_gap(header.base_offset)
                if is_lost(header):
                    machine.note_gap(header.next_offset)
                if not header.attributes & Attributes.TRANSACTIONAL:
                    machine.next_offset = header.base_offset
                    records = _values(found.batch)
                    machine.load(records)
                    self._note_batch(records, found.batch)
                    # A rewritten message is in a newer batch, whose timestamp does not show the clock that
                    # stored the message.
                    self.latest_ms = max(self.latest_ms, latest_delay_start_ms(records))
                elif header.record_count:
                    self._track_staged_batch(header, _values(found.batch))
                elif self._markers.get(ended := Transaction(header.producer_id, header.producer_epoch)) == 0:
                    self._markers[ended] = header.base_offset
                offset = self._restored_to = header.next_offset
                await turn.over()
        machine.changes.known_from = end
        if self.is_leading and machine.unaccepted_gaps:
            self._store_accepted_loss()
        return self.is_leading

    def _store_accepted_loss(self) -> None:
        """Store that an administrator has accepted the gaps, so that later leaders know. Raises CorruptBatch
        if nobody has accepted them (rule H6).
        """
        accepted = LossAccepted(tuple(sorted(self.messages.unaccepted_gaps)))
        if not self._is_loss_accepted:
            (topic, number), start = self.partition.name, self.partition.bounds().log_start
            raise CorruptBatch(
                reason=f"{topic}-{number} has lost records before {accepted.ends[-1]}, so a message may be"
                " missing, be produced again, or come although it was cancelled. To go on all the same:"
                f" millpond topic trim {topic} --partition {number} --before {start}"
            )
        self._append([self.messages.codec.encode(accepted)])
        self.messages.apply(accepted)

    # --- trimming -------------------------------------------------------------------------------------

    def trim_obsolete(self, topic_ids: Collection[bytes]) -> int:
        """As in `MachineHost`. A log that has had no message of these topics is not rewritten."""
        has_had_transactions = bool(self._markers)  # the topics of their messages are not known
        if has_had_transactions or any(map(self.messages.targets_of, topic_ids)):
            return super().trim_obsolete(topic_ids)
        return self.partition.bounds().log_start

    async def _write_snapshots_when_due(self) -> None:
        """Trim the log whenever that is due, until cancelled. This log has no snapshots, and is trimmed
        instead.
        """
        backlog_since = self._clock.monotonic()
        has_waited = False
        while True:
            if self.messages.pending.backlog <= BACKLOG_MESSAGES:
                backlog_since = self._clock.monotonic()
            elif self._clock.monotonic() - backlog_since < TRIM_DELAY_SECONDS_MAX:
                has_waited = True
                await asyncio.sleep(TRIM_POLL_SECONDS)
                continue
            if has_waited:
                has_waited = False
                await asyncio.sleep(SPREAD_SECONDS * self.partition.name.partition)
                continue  # there may be a backlog again
            try:
                while self._is_trim_due:
                    await self._trim()
            except MillpondError as error:  # the next attempt starts from scratch
                event(_log, logging.INFO, "not_trimmed", log=str(self.partition.name), error=str(error))
            await asyncio.sleep(TRIM_POLL_SECONDS)

    @property
    def _is_trim_due(self) -> bool:
        log = self.partition.leading()[0]
        if self._trim_end <= log.log_start:
            return False
        if self._must_drop_obsolete():
            return True
        # The size that the live records take in the log, estimated by the average compression.
        live_bytes = self.messages.live_bytes * self._stored_bytes / self._record_bytes
        if not live_bytes and not self.messages.batches:
            return log.size_bytes > TRIM_BYTES // 16
        return log.size_bytes * (1 - DEAD_SHARE) > live_bytes + DEAD_BYTES

    @property
    def _trim_end(self) -> int:
        """The offset at which trimming stops: staged batches stay until released or aborted (rule S4)."""
        firsts = (offsets[0] for offsets in self.messages.staged.values())
        return min(firsts, default=self.partition.leading()[0].log_end)

    async def _trim(self) -> None:
        """Append the live records of the log's first part again, and remove that part."""
        offset = self.partition.bounds().log_start
        end = self._trim_end
        done = 0
        if not self.messages.pending and not self.messages.batches:
            offset = end  # nothing is live, so nothing has to be read
        while done < TRIM_BYTES and offset < min(end, self.leader.high_watermark):
            await self._preload_for_chunk(offset)
            self.check_serving()
            offset, size = self._rewrite_chunk(offset)
            done += size
            await asyncio.sleep(0)
        await self.committed(self.partition.leading()[0].log_end)
        deletion.trim(self.partition, min(offset, end))
        self.messages.changes.forget_before(self.partition.bounds().log_start)

    def _rewrite_chunk(self, offset: int) -> tuple[int, int]:
        """Append the live records of one chunk again. Return the next chunk's offset, and the bytes read."""
        size = 0
        for found in self.partition.read(offset, READ_BYTES):
            offset = found.batch.header.base_offset  # there may be a gap before it
            needed = self.messages.rewrite_of_live_records(offset, _values(found.batch), self.records)
            if needed.records:
                self.serve([CoordinatorCall(None, needed._replace(batches={}))])
            if needed.batches:  # separately, because each may be as large as a whole batch
                self.serve([CoordinatorCall(None, needed._replace(records=()))])
            offset = found.batch.header.next_offset
            size += len(found.batch.data)
        return offset, size


def _values(batch: Batch) -> Sequence[bytes]:
    return _not_none(decode_batch(batch).values) if batch.header.record_count else ()


def _not_none(values: Sequence[bytes | None]) -> Sequence[bytes]:
    assert None not in values, "coordinators write no empty records"
    return values  # type: ignore[return-value]  # as asserted
