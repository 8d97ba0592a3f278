"""A group consumer's assignment: which partitions it reads, its progress, and when it releases them.

A record is *in hand* from when it is handed out until the program asks for more. Then it is *finished*, and
automatic commits may pass it. A record is *pending* from when it is handed out until a transaction or the
program itself has committed it; an abort rewinds to the first pending record (rule 23). The invariants:

- An automatic commit never passes a record in hand.
- A revoked partition is not released while one of its records is in hand (rule G4).

`millpond.group_consumer` reports what the program receives. In `_transport.consumer`, `binding` reports
transactions, and `giving_up` releases the partitions.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from millpond._core.consumer.cursor import Cursor
from millpond._core.consumer.fetcher import Fetcher
from millpond._core.consumer.member import CommitCallback, Member, Partition, Position
from millpond._core.consumer.parents import Wait
from millpond._core.consumer.reader import RecordReader
from millpond.wire.errors import CommitFenced
from millpond.wire.records.record import Record, TopicPartition


class InHand(enum.Enum):
    """Which records the program is processing."""

    NOTHING = enum.auto()
    RECORD = enum.auto()
    """The last record that the program received."""
    ALL = enum.auto()
    """All records that the program received since its last request."""


class _Dropped(NamedTuple):
    """A partition that was lost because the group dropped this member."""

    cursor: Cursor
    finished: int
    """The offset below which all records were processed."""


class Assignment:
    """The partitions that a member reads, and the offsets to commit for them.

    Iteration takes decoded records without asking anyone. `interrupt` ends that, so that the program's next
    request for a record goes through the consumer's checks.
    """

    def __init__(
        self,
        member: Member,
        fetcher: Fetcher,
        record_reader: RecordReader[Any, Any],
        interrupt: Callable[[], None],
    ) -> None:
        self.reading: dict[Partition, Cursor] = {}
        """The partitions of this member, until it has released them."""
        self.free: list[Partition] = []
        """Partitions that the group has revoked and of which no record is in hand. They can be released."""
        self._member = member
        self._fetcher = fetcher
        self._record_reader = record_reader
        self.interrupt = interrupt
        self._in_hand = InHand.NOTHING
        self._touched: dict[Cursor, None] = {}
        """The cursors of the partitions from which the program may have received records since its last
        request.
        """
        self._revoked_in_hand: list[Partition] = []
        """Partitions that the group has revoked while one of their records is in hand. They become `free`
        when the program asks for more.
        """
        self._lowest_read: dict[Partition, int] = {}
        """The lowest offset from which this member has read each partition since it was assigned."""
        self._finished: dict[Partition, int] = {}
        """For each partition, the offset below which all records were processed."""
        self._uncommitted: dict[Partition, int] = {}
        """The entries of `_finished` that have changed since they were last committed."""
        self._pending_from: dict[Partition, int] = {}
        """The offset of the first pending record of each partition. Automatic commits do not move it."""
        self._floating: set[Partition] = set()
        """Partitions whose pending records begin at the log start, wherever that is."""
        self.has_forfeited = False
        """Whether a partition was given up with pending records, which another member will read again."""
        self.given_up_from: dict[Partition, int] = {}
        """The first pending record of each such partition, until its descendants have gone back."""
        self._dropped: dict[Partition, _Dropped] = {}
        """The partitions that were lost because the group dropped this member, until they are
        assigned again.
        """
        self._first_ids: dict[TopicPartition, bytes] = {}
        """The topic id at the first read of each partition. It shows when a topic was deleted and created
        again, which the records and offsets that a program commits do not.
        """
        self._missed: set[Partition] = set()
        """Dropped partitions with records that the program has received and not committed, until those
        records are handed out again.
        """

    # --- partitions ------------------------------------------------------------------------------------

    def begin(self, partition: Partition, cursor: Cursor) -> None:
        """Read this partition from the position of its cursor."""
        self.reading[partition] = cursor
        self._finished[partition] = cursor.next_offset
        self._lowest_read[partition] = cursor.next_offset
        self._pending_from[partition] = cursor.next_offset
        if cursor.floating:
            self._floating.add(partition)
        self._missed.discard(partition)
        if self._first_ids.setdefault(cursor.key, cursor.topic_id) != cursor.topic_id:
            cursor.times = range(0)  # a new topic of this name: the reader now collects its timestamps

    def revoke(self, partitions: Iterable[Partition]) -> None:
        """Stop handing out records of partitions that the group has revoked."""
        for partition in partitions:
            cursor = self.reading.get(partition)
            if cursor is not None:
                self._stop_fetching(cursor)
            if cursor is not None and self._is_in_hand(cursor):
                self._revoked_in_hand.append(partition)
            else:
                self.free.append(partition)
        self._discard_rest_of_batch()

    def lose(self, partitions: Sequence[Partition], *, is_fenced: bool = False) -> list[TopicPartition]:
        """Forget partitions that other members read now, or whose topic was deleted. Returns those that were
        being read here.

        `is_fenced`: the group has dropped this member, so the progress is remembered for `take_dropped`.
        """
        lost = []
        for partition in partitions:
            cursor = self.reading.get(partition)
            if cursor is not None:
                self.has_forfeited |= self.is_pending(partition)
                if is_fenced:
                    self._dropped[partition] = _Dropped(cursor, self._finished[partition])
                    if self._was_reached(cursor) or partition in self._uncommitted:
                        self._missed.add(partition)
                self._stop_fetching(cursor)
                lost.append(cursor.key)
            self._forget(partition)
        self._revoked_in_hand = [
            partition for partition in self._revoked_in_hand if partition in self.reading
        ]
        self.free = [partition for partition in self.free if partition in self.reading]
        self._discard_rest_of_batch()
        return lost

    def _was_reached(self, cursor: Cursor) -> bool:
        """Whether a cursor is touched, other than by batches that iteration has only loaded or passed."""
        if self._in_hand is InHand.RECORD and cursor is not self._record_reader.cursor:
            return cursor.loaded_to > self._finished[_partition_of(cursor)]
        return cursor in self._touched

    @property
    def has_in_hand(self) -> bool:
        """Whether the program has records, and has not asked for more since."""
        return self._in_hand is not InHand.NOTHING

    @property
    def has_dropped_in_hand(self) -> bool:
        """Whether the program is still processing records of partitions lost when the member was dropped."""
        return any(self._is_in_hand(dropped.cursor) for dropped in self._dropped.values())

    def has_gone(self, key: TopicPartition) -> bool:
        """Whether a partition was taken away while its records are in hand. A topic that was created again
        may have its name by now.
        """
        current = self._fetcher.cursors.get(key)
        return any(it.key == key and it is not current and self._is_in_hand(it) for it in self._touched)

    def take_dropped(self, partition: Partition) -> Position | None:
        """Return, only once, the position up to which a dropped partition was processed. None for others."""
        dropped = self._dropped.pop(partition, None)
        if dropped is None:
            return None
        return Position(dropped.finished, dropped.cursor.read_epoch)

    def take_missed(self) -> bool:
        """Whether the program has received records that it cannot commit, because the group has dropped this
        member. Returns True only once.
        """
        missed = self._missed
        self._missed = set()
        return bool(missed)

    def release(self, partitions: Sequence[Partition], on_result: CommitCallback | None = None) -> None:
        """Release partitions to the group. With `on_result`, first commit the finished records."""
        if on_result is not None:
            self.commit_finished(on_result, may_wait=False)
        else:
            self.has_forfeited |= any(map(self.is_pending, partitions))
        self._member.release(partitions)
        for partition in partitions:
            self._forget(partition)

    def _forget(self, partition: Partition) -> None:
        if self.is_pending(partition):
            self.given_up_from[partition] = self._pending_from[partition]
        self.reading.pop(partition, None)
        self._lowest_read.pop(partition, None)
        self._finished.pop(partition, None)
        self._uncommitted.pop(partition, None)
        self._pending_from.pop(partition, None)
        self._floating.discard(partition)

    def _stop_fetching(self, cursor: Cursor) -> None:
        if self._fetcher.cursors.get(cursor.key) is cursor:
            self._fetcher.remove(cursor.key)
        self.interrupt()

    def _discard_rest_of_batch(self) -> None:
        """Discard the rest of a batch whose partition was taken away, once no record is in hand."""
        cursor = self._record_reader.cursor
        if cursor is None or self._in_hand is not InHand.NOTHING:
            return
        if self._fetcher.cursors.get(cursor.key) is not cursor:
            self._touched.pop(cursor, None)
            self._unload_later_batches()
            self._record_reader.moved(cursor)

    def _is_in_hand(self, cursor: Cursor) -> bool:
        if self._in_hand is InHand.RECORD:
            return cursor is self._record_reader.cursor
        return self._in_hand is InHand.ALL and cursor in self._touched

    # --- what is handed out ------------------------------------------------------------------------------

    def touch(self) -> None:
        """Note that the program may receive the records that the reader has loaded."""
        if (cursor := self._record_reader.cursor) is not None:
            self._touched[cursor] = None
        for later in self._record_reader.loaded_cursors:
            self._touched[later] = None

    def handed_out(self, what: InHand) -> None:
        """Note that the program begins to process records."""
        self._in_hand = what

    def asked(self) -> None:
        """Mark the delivered records as processed, because the program asks for more."""
        self.finish_all()
        self._clear_in_hand()

    def put_back(self, finished_to: tuple[TopicPartition, int] | None = None) -> None:
        """Rewind to the records that the program will not finish processing, to deliver them again.

        `finished_to`: it has finished those of this partition before this offset, and no others, even if it
        has committed them.
        """
        if self._in_hand is InHand.NOTHING:
            return
        self.finish_others()
        for cursor in self._touched:
            if finished_to is not None and cursor.key == finished_to[0] and self._is_in_hand(cursor):
                self._finish(cursor, finished_to[1], may_go_back=True)
        for partition, cursor in self.reading.items():
            if self._is_in_hand(cursor):
                self._rewind(partition, self._finished[partition])
        self._clear_in_hand()

    def unfinished(self) -> dict[Cursor, range]:
        """Return the offsets of the records that the program is processing, in the partitions read here."""
        self.finish_others()
        offsets = {
            cursor: range(self._finished[partition], self._record_reader.handed_out_to(cursor))
            for partition, cursor in self.reading.items()
            if self._is_in_hand(cursor)
        }
        if self._in_hand is InHand.RECORD:  # markers may follow the record
            return {cursor: its[:1] for cursor, its in offsets.items() if its}
        return {cursor: its for cursor, its in offsets.items() if its}

    def _clear_in_hand(self) -> None:
        self._in_hand = InHand.NOTHING
        self._touched.clear()
        self._unload_later_batches()
        # The program may go on with the rest of the current batch.
        self.touch()
        self._discard_rest_of_batch()
        self.free += self._revoked_in_hand
        self._revoked_in_hand.clear()

    def _unload_later_batches(self) -> None:
        if self._record_reader.loaded_cursors:
            self.interrupt()
            self._record_reader.unload_later_batches()

    def covers_records_in_hand(self, offsets: Mapping[Partition, Position]) -> bool:
        """Whether these offsets end exactly after all records that the program is processing."""
        in_hand = {
            partition: cursor for partition, cursor in self.reading.items() if self._is_in_hand(cursor)
        }
        return bool(in_hand) and all(
            partition in offsets
            and offsets[partition].next_offset == self._record_reader.handed_out_to(cursor)
            for partition, cursor in in_hand.items()
        )

    def finish_all(self) -> None:
        """Mark all delivered records as processed, including those that the program is still working on."""
        for cursor in self._touched:
            self._finish(cursor, self._record_reader.handed_out_to(cursor))
        while self._record_reader.past_deleted:
            cursor = self._record_reader.past_deleted.popitem()[0]
            if self._fetcher.cursors.get(cursor.key) is cursor:
                self._finish(cursor, self._record_reader.handed_out_to(cursor))

    def finish_others(self) -> None:
        """Mark delivered records as processed, except those that the program is still working on."""
        if self._in_hand is InHand.NOTHING:
            self.finish_all()
        elif self._in_hand is InHand.RECORD:
            # With a synchronous client, another thread may take the next record just now, so the reader is
            # asked only once.
            current, offset_in_hand = self._record_reader.last_taken()
            for cursor in self._touched:
                if cursor is not current:
                    self._finish(cursor, cursor.next_offset)
            if current is not None and offset_in_hand is not None:
                self._finish(current, offset_in_hand)

    def _finish(self, cursor: Cursor, next_offset: int, *, may_go_back: bool = False) -> None:
        """Mark the records of a cursor below `next_offset` as finished, also if its partition was dropped."""
        partition = _partition_of(cursor)
        if self.reading.get(partition) is cursor:
            if next_offset > self._finished[partition] or (
                may_go_back and next_offset < self._finished[partition]
            ):
                self._finished[partition] = self._uncommitted[partition] = next_offset
            return
        dropped = self._dropped.get(partition)
        if (
            dropped is not None
            and dropped.cursor is cursor
            and (may_go_back or next_offset > dropped.finished)
        ):
            self._dropped[partition] = _Dropped(cursor, next_offset)

    # --- commits -----------------------------------------------------------------------------------------

    def commit_finished(self, on_result: CommitCallback, *, may_wait: bool) -> bool:
        """Commit the finished records. Returns whether there were any new ones."""
        self.finish_others()
        offsets = self.take_uncommitted()
        if offsets:
            self._member.commit(offsets, on_result, may_wait=may_wait)
        return bool(offsets)

    def take_uncommitted(self) -> dict[Partition, Position]:
        """Return the offsets to commit, which then count as committed."""
        offsets = self._uncommitted
        self._uncommitted = {}
        return self._positions(offsets)

    def _positions(self, offsets: Mapping[Partition, int]) -> dict[Partition, Position]:
        return {
            partition: Position(offset, self.reading[partition].read_epoch)
            for partition, offset in offsets.items()
        }

    def is_pending(self, partition: Partition) -> bool:
        """Whether the program has received records of a partition that it has not committed."""
        cursor = self.reading.get(partition)
        if cursor is None:
            return False
        # The cursor of a revoked partition no longer advances, so `_finished` may be ahead of it.
        position = max(self._record_reader.handed_out_to(cursor), self._finished[partition])
        return min(position, cursor.loaded_to) > self._pending_from[partition]

    @property
    def has_pending(self) -> bool:
        """Whether any partition has pending records, including a partition that was given up."""
        return self.has_forfeited or any(map(self.is_pending, self.reading))

    def rewind_offsets(self) -> dict[Partition, Position]:
        """Return the first pending record's position in each partition where automatic commits may have
        passed it.
        """
        passed = (
            partition
            for partition, offset in self._finished.items()
            if offset > self._pending_from[partition]
        )
        return self._positions({partition: self._pending_from[partition] for partition in passed})

    def stage(self) -> dict[Partition, Position]:
        """Finish all delivered records, and return the offsets to commit in a transaction.

        `keep` follows if the transaction commits, and `rewind_pending` if it aborts.
        """
        self.finish_all()
        return self.finished()

    def finished(self) -> dict[Partition, Position]:
        """The offset after the finished records, for each partition in which it has moved."""
        ahead = {
            partition: offset
            for partition, offset in self._finished.items()
            if offset > self._pending_from[partition]
        }
        return self._positions(ahead | self._uncommitted)

    def keep(self, offsets: Mapping[Partition, Position]) -> None:
        """Note that a transaction or the program has committed these offsets: no earlier record is
        pending.
        """
        for partition, position in offsets.items():
            if partition in self.reading:
                self._pending_from[partition] = position.next_offset
                self._floating.discard(partition)
                if self._uncommitted.get(partition) == position.next_offset:
                    del self._uncommitted[partition]

    def rewind_pending(self) -> None:
        """Hand out all pending records again, here or at the member that gets their partition."""
        for partition in [*filter(self.is_pending, self.reading)]:
            self._rewind(partition, self._pending_from[partition])
            self._uncommitted.pop(partition, None)
        self.has_forfeited = False
        self._missed.clear()
        self.interrupt()

    def rewind_children(self, waits: Iterable[Wait]) -> None:
        """Hand out the pending records of a partition again, if those of an ancestor will be read again by
        another member. A key would otherwise end on an old record (rule 87).
        """
        for partition in self._take_children(waits):
            if self.is_pending(partition):
                self._rewind(partition, self._pending_from[partition])
                self._uncommitted.pop(partition, None)

    def forget_dropped_children(self, waits: Iterable[Wait]) -> None:
        """Do not continue a dropped partition where it was, if another member may read the records of an
        ancestor again (rule 87).
        """
        for partition in self._take_children(waits):
            self._dropped.pop(partition, None)

    def _take_children(self, waits: Iterable[Wait]) -> list[Partition]:
        """Return, only once, the partitions with an ancestor that was given up before its cut."""
        given_up_from, self.given_up_from = self.given_up_from, {}
        return [_partition_of(it.child) for it in waits if given_up_from.get(it.partition, it.cut) < it.cut]

    def _rewind(self, partition: Partition, offset: int) -> None:
        """Hand out the records of a partition again from `offset` on, and count them as not finished."""
        self._unload_later_batches()
        cursor = self.reading[partition]
        if self._fetcher.cursors.get(cursor.key) is cursor:
            floats = partition in self._floating and offset == self._pending_from[partition]
            self._fetcher.rewind(cursor.key, offset, floating=floats)
        cursor.next_offset = self._finished[partition] = cursor.loaded_to = offset
        self._record_reader.moved(cursor)
        self._touched.pop(cursor, None)
        self.interrupt()

    def explicit_offsets(self, offsets: Mapping[TopicPartition, int]) -> dict[Partition, Position]:
        """Return the positions for offsets that the program has chosen to commit.

        Raises CommitFenced for a partition that is not read here. In a topic that was deleted and created
        again, it also does for an offset that was not reached, since that may be one of the former topic.
        After a reset, it does for an offset that was not read since (rule G13).
        """
        partitions = {cursor.key: partition for partition, cursor in self.reading.items()}
        positions = {}
        for key, offset in offsets.items():
            if type(offset) is not int or offset < 0:
                raise ValueError(f"{offset!r} is not an offset")
            if not isinstance(key, tuple) or len(key) != 2:
                raise TypeError(f"{key!r} is not a partition, as TopicPartition('orders', 0) is")
            partition = partitions.get(TopicPartition(*key))
            if partition is None:
                raise CommitFenced(group=self._member.group)
            cursor = self.reading[partition]
            is_read = offset <= self._record_reader.position(cursor)
            is_before_reset = cursor.was_reset and not (is_read and offset >= self._lowest_read[partition])
            if is_before_reset or (cursor.times is not None and not is_read):
                raise CommitFenced(group=self._member.group)
            if is_read:
                positions[partition] = Position(offset, cursor.read_epoch)
            elif offset - 1 in cursor.lost:
                # The log has lost the record before `offset`. Other records have the lost offsets now, and
                # are still to be read.
                positions[partition] = Position(cursor.lost.start, cursor.read_epoch)
            else:
                positions[partition] = Position(offset)
        return positions

    def offset_after(self, record: Record[Any, Any]) -> dict[Partition, Position]:
        """Return the position after a record, to be committed. Raises CommitFenced as `explicit_offsets`
        does.

        It also does if the record is from a former topic of the same name, or if its partition was lost and
        then reassigned at a later offset: that commit would move the group back.
        """
        positions = self.explicit_offsets({TopicPartition(record.topic, record.partition): record.offset + 1})
        (partition,) = positions
        times = self.reading[partition].times
        is_from_earlier_assignment = record.offset < self._lowest_read[partition]
        is_from_former_topic = times is not None and record.timestamp not in times
        if is_from_earlier_assignment or is_from_former_topic:
            raise CommitFenced(group=self._member.group)
        return positions

    def offsets_past_known_end(self, offsets: Mapping[Cursor, int]) -> dict[TopicPartition, int]:
        """Return those offsets that may lie past the end of their logs, as far as this member knows."""
        return {
            cursor.key: offset
            for cursor, offset in offsets.items()
            if offset > max(cursor.high_watermark, self._record_reader.position(cursor))
        }

    def has_pending_in(self, cursor: Cursor) -> bool:
        """Whether the program has received records of the cursor's partition that it has not committed."""
        return self.is_pending(_partition_of(cursor))

    def diverged(self, cursor: Cursor) -> None:
        """Move the group back to the cursor, since the log has lost the records from there on (rule 3)."""
        partition = _partition_of(cursor)
        if self.reading.get(partition) is not cursor:
            return
        for offsets in (self._lowest_read, self._finished, self._pending_from):
            offsets[partition] = min(offsets[partition], cursor.next_offset)
        cursor.loaded_to = min(cursor.loaded_to, cursor.next_offset)
        self._uncommitted[partition] = self._finished[partition]

    def moved(self, cursor: Cursor, *, keeps_pending: bool = False) -> None:
        """Note a seek, whose new position is to be committed for the group as well.

        `keeps_pending`: after a seek forwards, an abort still goes back to the first pending record.
        """
        partition = _partition_of(cursor)
        if self.reading.get(partition) is cursor:
            self._finished[partition] = self._uncommitted[partition] = cursor.next_offset
            self._lowest_read[partition] = min(self._lowest_read[partition], cursor.next_offset)
            if keeps_pending and cursor.next_offset > self._pending_from[partition]:
                cursor.loaded_to = cursor.next_offset
                return
            self._pending_from[partition] = cursor.next_offset
            self._floating.discard(partition)
            cursor.loaded_to = 0


def _partition_of(cursor: Cursor) -> Partition:
    return cursor.topic_id, cursor.key.partition
