"""Collects records: it chooses the partition and the batch of each, and bounds the memory of the buffer.

A *tick* is all sends between two iterations of the event loop; its records share one timestamp. A batch
*leases* the bytes of the buffer that it holds. Each partition's open batch can *reserve* buffer space in
advance, so that adding a record takes only a lookup, a subtraction and an append. Unused reservations are
released by the end of the tick. The invariants:

    free_bytes + the leases of all unsettled batches + room granted and not yet used == buffer_bytes
    unsettled batches are ordered by creation, and therefore by deadline

`_transport.producer.pipeline` owns the `Accumulator`, and prolongs the ticks of busy senders. `BoundTopic`
is the `TopicIntake` of one topic, and `sender` takes the batches.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, TypeVar
from weakref import WeakSet

from millpond._core.cluster_view import ClusterView, TopicView
from millpond._core.producer.batch import (
    RECORD_FIELDS,
    BatchState,
    Columns,
    PendingBatch,
    Position,
    UnawaitedFailures,
)
from millpond._core.producer.batch_size import BatchSize
from millpond._core.producer.keyed import IdempotencyKey, IdempotencyKeyQueue
from millpond._core.producer.outdated import OutdatedBatches
from millpond._core.producer.partition_queue import PartitionQueue
from millpond.wire.errors import (
    BufferFull,
    DeliveryTimeout,
    MillpondError,
    Outcome,
    RecordTooLarge,
    UnknownPartition,
    caused,
)
from millpond.wire.partitioner import HASH_OF
from millpond.wire.records.header import RECORDS_MAX
from millpond.wire.records.record import NO_HEADERS, Headers, headers_of

ROW_OVERHEAD_BYTES: Final = 24
"""Bytes of a batch that a record takes besides its content: lengths, null bits and a timestamp."""
HEADER_OVERHEAD_BYTES: Final = 8
"""Bytes of a batch that each header takes besides its name and value."""
BATCH_MARGIN_BYTES: Final = 256
"""Room for the batch header and framing within the largest batch that a broker accepts."""
OPEN_SECONDS_MAX: Final = 1.0
"""How long an open batch accepts records. All records of a batch have the deadline of the first."""
STICKY_SECONDS: Final = 0.1
"""How long records without a key stay with one partition while batches are in flight, so that records sent
meanwhile share a batch. Spread over other partitions, each record would cost a message and a replicated
write. The time must span many round trips, since each change of partition begins with a message of one
record.
"""
ORDER_SECONDS: Final = 10.0
"""The `PendingBatch.patience_s` of records without a key. A fail-over takes less time, so it does not make a
batch move behind later records.
"""

Record = tuple[bytes | None, bytes | None, Headers, int | None]
"""The serialized value and key of a record, its headers, and its timestamp if it has its own."""
Partitioner = Callable[[bytes | None, bytes | None, int], int]
"""A function that takes the serialized key and value and the partition count, and returns a partition."""


class HashedPartition(int):
    """A partition that the caller has computed with the topic's `key_hash`, so that rule 84 applies."""

    placed_by: int | None = None
    """The number of partitions with which it was computed, if that may be out of date."""
    chosen: Container[int] = ()
    """For `send_many`: the indexes of the records that have this partition for another reason."""


class Preferred:
    """Wraps a partitioner whose choice is only a preference, as for the jobs of tasks.

    The records may go to any partition, in any order, although they have keys.
    """

    def __init__(self, partitioner: Partitioner) -> None:
        self._partitioner = partitioner

    def __call__(self, key: bytes | None, value: bytes | None, partitions: int) -> int:
        """Return the preferred partition. `TopicIntake` replaces it if its leader is missing or avoided."""
        return self._partitioner(key, value, partitions)


def patience_of(asked: int | Partitioner | None, number: int | None) -> float:
    """Return the `PendingBatch.patience_s` of a record.

    `asked` is the record's `partition=` argument. `number` is the partition that it got, or None if any will
    do.
    """
    if number is None:
        return ORDER_SECONDS
    if type(asked) is Preferred:
        return 0.0
    return math.inf


def led_partitions(topic: TopicView, avoided: Container[int] = ()) -> list[int]:
    """Return the partitions that have a leader, except those led by an `avoided` broker."""
    leaders = enumerate(part.leader for part in topic.partitions)
    return [number for number, leader in leaders if leader is not None and leader not in avoided]


@dataclass(frozen=True, kw_only=True)
class AccumulatorOptions:
    """Size limits, delivery timeout and partitioner of a producer's buffer."""

    batch_bytes: int | None = None
    """None: `BatchSize` chooses it."""
    buffer_bytes: int = 32 << 20
    delivery_timeout: float = 120.0
    """Seconds from when a record enters the buffer until it fails."""
    partitioner: Partitioner | None = None
    """For records sent without a partition. None: by key, and sticky for records without a key."""
    linger: float | None = None
    """The sender's `linger`. A partition's turn lasts at least this long, so that its batch can fill."""


class Receipt:
    """The batch of a record, and its position in `fields`. `TopicIntake._append` sets them."""

    __slots__ = ("_batch", "_position")

    _batch: PendingBatch
    _position: int

    @property
    def _index(self) -> int:
        return self._position // RECORD_FIELDS


R = TypeVar("R", bound=Receipt)


class NoRoomError(Exception):
    """The buffer has no room for `record`. A caller that waits for room need not serialize it again."""

    def __init__(self, record: Record) -> None:
        self.record = record


class RoomWaiter:
    """A task or thread that waits for room in the buffer.

    Once `granted`, the waiter owns its bytes. With `only_notify` (for `Producer.room`) it is woken when that
    many bytes are free, and owns none.
    """

    def __init__(self, size_bytes: int, wake: Callable[[], None], *, only_notify: bool) -> None:
        self.size_bytes = size_bytes
        self.wake = wake
        self.only_notify = only_notify
        self.granted = False


class Accumulator:
    """The buffer and the partition queues of one producer.

    `begin_tick` is called at the first send of a tick. It returns (monotonic seconds, milliseconds UTC), and
    must arrange for `end_tick` to be called soon. `choose` returns a random number below its argument.
    """

    def __init__(
        self,
        options: AccumulatorOptions,
        *,
        begin_tick: Callable[[], tuple[float, int]],
        choose: Callable[[int], int],
    ) -> None:
        self.options = options
        self.choose = choose
        self.batch_size = BatchSize(options.batch_bytes, options.buffer_bytes)
        self.free_bytes = options.buffer_bytes
        self.unsettled: dict[int, PendingBatch] = {}
        """The batches without a result, by number, the oldest first. The parts of a split batch are
        not here.
        """
        self.active: dict[PartitionQueue, None] = {}
        """Queues with unsettled batches."""
        self.filled: dict[PartitionQueue, None] = {}
        """Queues in which a batch was created, closed or flushed since the last `Sender.place_new`."""
        self.queues: dict[tuple[bytes, int, int], PartitionQueue] = {}
        """By topic id, partition, and 0 or the number of a queue with an idempotency key."""
        self.has_choice = False
        """Whether any record was ever free to go to another partition. Until then no broker is avoided."""
        self.avoided: Mapping[int, float] = {}
        """The brokers that give no connection or no answer, each with the time since which it is avoided. The
        sender replaces the mapping at each change, so `is` detects a change.
        """
        self.outdated = OutdatedBatches(self)
        self.tally = UnawaitedFailures()
        self.on_settled: Callable[[list[PendingBatch]], None] = _ignore_batches
        """Called after batches are settled and their bytes are free: once for all batches of a response."""
        self.is_in_response = False
        """Set while the sender handles a response. It calls `report_settled` afterwards."""
        self._unreported: list[PendingBatch] = []
        self.before_wait: Callable[[], None] = _do_nothing
        """Called before a task waits for a batch. Raises if it cannot, for example in another event loop."""
        self.hurry: Callable[[], None] = _do_nothing
        """Called when the buffer is full, so that the tick should end soon."""
        self.on_full_batch: Callable[[], None] = _do_nothing
        self.fill_s = 0.0
        """While a tick is prolonged: up to which age an open batch waits for more records."""
        self.now = 0.0
        """The monotonic time at which the latest tick began; `now_ms` is the timestamp for new records."""
        self.now_ms = 0
        self._begin_tick = begin_tick
        self._in_tick = False
        self.reserving_topics: dict[TopicIntake, None] = {}
        """The topics that got records since their reservations were last released."""
        self._number = 0
        self._keyed_queues = 0
        """How many queues with an idempotency key were created. It numbers them."""
        self._waiters: deque[RoomWaiter] = deque()
        """Waiters for buffer space, in order of arrival. Bounded by the number of tasks that send."""
        self._granted: WeakSet[RoomWaiter] = WeakSet()
        """Waiters that were granted room and have not used it yet. The set is weak because a second interrupt
        can keep a thread from calling `abandon`: its waiter then disappears, and `recount` frees the room.
        """
        self._refused_bytes = 1
        """Size of the last record that did not fit into the buffer."""
        self._notified = 0
        """How many `only_notify` waiters were woken. That many sends may take room ahead of the waiters still
        in line.
        """

    # --- ticks ------------------------------------------------------------------------------------------

    def tick(self) -> None:
        """Begin a tick unless one has begun. Called before every change that a user makes."""
        if not self._in_tick:
            self.now, self.now_ms = self._begin_tick()
            self._in_tick = True

    def prolong_tick(self, now: float, now_ms: int, fill_s: float) -> None:
        """Let the tick continue at a later time. Until it ends, open batches wait for `fill_s`."""
        self.now, self.now_ms, self.fill_s = now, now_ms, fill_s

    def end_tick(self) -> None:
        """End the tick and return unused leases."""
        self._in_tick = False
        if self.fill_s:
            self.filled.update(self.active)
            self.fill_s = 0.0
        self.release_reservations()

    def release_reservations(self) -> None:
        """Release the unused buffer space that open batches have reserved."""
        if not self.reserving_topics:
            return
        for topic in list(self.reserving_topics):
            topic._release_reservations()  # noqa: SLF001 - a public name would be part of `BoundTopic`
        self.reserving_topics = {}

    def lease(self, batch: PendingBatch, size_bytes: int) -> None:
        """Lease room for the records to come. The batch's topic must be in `reserving_topics`."""
        # If an interrupt comes before the batch knows of its lease, `recount` finds the missing bytes.
        self.free_bytes -= size_bytes
        batch.leased += size_bytes
        batch.left += size_bytes

    def return_lease(self, batch: PendingBatch) -> None:
        """Return the bytes that a batch has leased and not used."""
        left = batch.left
        batch.left = 0
        batch.leased -= left
        self.free_bytes += left

    @property
    def used_bytes(self) -> int:
        """Bytes of the buffer in use, without unused leases. Any thread may read this, without the lock."""
        topics = self.reserving_topics.copy()
        reserving = {batch for topic in topics for batch in topic._reserving.copy().values()}  # noqa: SLF001 - same module
        return max(0, self.options.buffer_bytes - self.free_bytes - sum(batch.left for batch in reserving))

    def recount(self) -> None:
        """Restore the accounting of the buffer after an interrupt in the middle of a send.

        A signal handler can raise between any two instructions of the main thread. `add` is written so that a
        record is then either in its batch or not; everything else that was left unfinished is repaired here.
        """
        self.release_reservations()
        for batch in list(self.unsettled.values()):
            batch.queue.repair()
            if batch.state is BatchState.OPEN and not batch:
                batch.queue.discard(batch)
            self.return_lease(batch)
        self.free_bytes = self.options.buffer_bytes - sum(b.leased for b in self.unsettled.values())
        self.free_bytes -= sum(waiter.size_bytes for waiter in self._granted)

    # --- room -------------------------------------------------------------------------------------------

    def take_room(self, size_bytes: int) -> bool:
        """Take bytes of the buffer, and return whether that succeeded.

        It fails if too few bytes are free, and also while others wait for room: small records would otherwise
        take each byte that a large record is waiting for.
        """
        if size_bytes > self.free_bytes:
            self.release_reservations()
        if size_bytes > self.free_bytes or (self._waiters and not self._notified):
            self._refused_bytes = size_bytes
            self.hurry()
            return False
        if self._notified:
            self._notified -= 1
        self.free_bytes -= size_bytes
        return True

    def give_room(self, size_bytes: int) -> None:
        """Return bytes to the buffer and grant them to waiters, in order of arrival."""
        self.free_bytes += size_bytes
        assert self.free_bytes <= self.options.buffer_bytes, "nothing is given back twice"
        if self._waiters:
            self.grant()

    def wait_for_room(self, size_bytes: int | None, wake: Callable[[], None]) -> RoomWaiter:
        """Queue a waiter for `size_bytes`. With None it waits until the last refused record would fit, and
        takes no room.
        """
        only_notify = size_bytes is None
        if size_bytes is None:
            size_bytes = min(self._refused_bytes, self.options.buffer_bytes)
        waiter = RoomWaiter(size_bytes, wake, only_notify=only_notify)
        self.join(waiter)
        return waiter

    def full(self) -> BufferFull:
        """The error for a full buffer. Its cause, if known, is why the oldest batch is not acknowledged."""
        error = BufferFull(buffer_bytes=self.options.buffer_bytes)
        oldest = next(iter(self.unsettled.values()), None)
        error.__cause__ = None if oldest is None else oldest.delay_cause
        return error

    def no_room(self, timeout: float) -> DeliveryTimeout:
        """The error for a record that got no room within `timeout` seconds."""
        return caused(DeliveryTimeout(timeout=timeout, outcome=Outcome.NOT_WRITTEN), self.full())

    def join(self, waiter: RoomWaiter) -> None:
        """Queue a waiter for buffer space, and grant it room if there is any."""
        if not self._waiters:
            self._notified = 0  # notified waiters that never sent must not add up
        self._waiters.append(waiter)
        self.release_reservations()
        self.grant()

    def use(self, waiter: RoomWaiter) -> None:
        """Note that a waiter has taken its granted room. The caller adds a record or calls `give_room`."""
        self._granted.discard(waiter)

    def leave(self, waiter: RoomWaiter) -> None:
        """Remove a waiter that no longer needs the room."""
        if waiter.granted:
            if waiter.only_notify:
                self.grant()  # the next waiter's turn
            else:
                self._granted.remove(waiter)
                self.give_room(waiter.size_bytes)
        else:
            self._waiters.remove(waiter)
            self.grant()

    def abandon(self, waiter: RoomWaiter) -> None:
        """Remove a waiter that was interrupted at an unknown point: before, during or after its wait."""
        self._granted.discard(waiter)
        if waiter in self._waiters:
            self._waiters.remove(waiter)
        self.recount()
        self.grant()

    @property
    def crowded(self) -> bool:
        """Whether any sender is waiting for buffer space."""
        return bool(self._waiters)

    def grant(self) -> None:
        """Grant room to the waiters in order, as long as it suffices.

        Granting stops after an `only_notify` waiter, so that the room is still free when that waiter sends.
        """
        while self._waiters and self._waiters[0].size_bytes <= self.free_bytes:
            waiter = self._waiters.popleft()
            waiter.granted = True
            if not waiter.only_notify:
                self._granted.add(waiter)
                self.free_bytes -= waiter.size_bytes
            waiter.wake()
            if waiter.only_notify:
                self._notified += 1
                break

    # --- batches ----------------------------------------------------------------------------------------

    def queue(self, topic: TopicView, partition: int) -> PartitionQueue:
        """The queue of a partition, created if needed."""
        key = topic.topic_id, partition, 0
        if (queue := self.queues.get(key)) is None:
            queue = self.queues[key] = PartitionQueue(topic.name, topic.topic_id, partition, self._settle)
            queue.before_wait = self.before_wait
        return queue

    def keyed_queue(self, topic: TopicView, partition: int, key: IdempotencyKey) -> IdempotencyKeyQueue:
        """Create a queue for one batch with an idempotency key. The sender removes it once it is idle."""
        self._keyed_queues += 1
        queue = IdempotencyKeyQueue(
            topic.name, topic.topic_id, partition, self._settle, key=key, number=self._keyed_queues
        )
        self.queues[topic.topic_id, partition, queue.number] = queue
        queue.before_wait = self.before_wait
        return queue

    def new_batch(self, queue: PartitionQueue, patience_s: float = math.inf) -> PendingBatch:
        """Create an empty batch. Its delivery timeout begins now."""
        self._number += 1
        batch = PendingBatch(queue, self._number, self.now, self.now + self.options.delivery_timeout)
        queue.filled_at = batch.number
        if patience_s < math.inf:
            batch.patience_s = patience_s
            self.has_choice = True
        if self.has_choice and self.reserving_topics:
            self.release_reservations()  # the next record of each batch has to update its `filled_at`
        self.unsettled[batch.number] = batch
        self.active[queue] = self.filled[queue] = None
        return batch

    def is_quiet(self, topic: TopicView, partition: int) -> bool:
        """Whether a record for this partition may take the fast path. Any thread may call this, without the
        lock.

        That needs a producer with nothing under way, and no attempt that could still reach the partition.
        """
        if self.unsettled or self.avoided or self._waiters:
            return False
        queue = self.queues.get((topic.topic_id, partition, 0))
        return queue is None or queue.is_fenced

    def adopt(
        self, topic: TopicView, partition: int, columns: Columns, position: Position, spent_s: float = 0.0
    ) -> PendingBatch:
        """Queue a record that the fast path has sent without getting a clear answer (rule N6).

        `spent_s` seconds of its delivery timeout have passed. The record takes no room in the buffer, which
        is safe since each pooled socket leaves at most one such record.
        """
        self.tick()
        self.release_reservations()
        queue = self.queue(topic, partition)
        queue.close_open()
        latest_deadline = max((earlier.deadline for earlier in self.unsettled.values()), default=-math.inf)
        batch = self.new_batch(queue)
        batch.deadline = max(batch.deadline - spent_s, latest_deadline)  # batches stay ordered by deadline
        batch.columns = columns
        batch.placed_by = len(topic.partitions)
        batch.position = position
        batch.unknown = True
        batch.close()
        queue.ready.append(batch)
        self.outdated.note(batch)
        return batch

    @property
    def last_number(self) -> int:
        """Number of the newest batch."""
        return self._number

    def settled_up_to(self, number: int) -> bool:
        """Whether each batch up to this number is settled."""
        return not self.unsettled or next(iter(self.unsettled)) > number

    def _settle(self, batch: PendingBatch, base_offset: int, error: MillpondError | None) -> None:
        """Settle a batch, and count its failure. A split batch is settled together with its last part."""
        if (root := batch.root) is not None:
            batch.settle(base_offset, error)
            if error is not None:
                self.tally.add(batch)
            assert root.parts is not None, "a root has parts"
            if not all(part.settled for part in root.parts):
                return
            error = next((part.error for part in root.parts if part.error is not None), None)
            batch = root
            base_offset = -1
        elif error is not None:
            self.tally.add(batch)
        leased = batch.leased
        batch.leased = batch.left = 0
        self.free_bytes += leased
        del self.unsettled[batch.number]
        batch.settle(base_offset, error)
        self._unreported.append(batch)
        if not self.is_in_response:
            self.report_settled()

    def report_settled(self) -> None:
        """Grant the room of newly settled batches to waiters, and pass the batches to `on_settled`."""
        self.is_in_response = False
        assert self.free_bytes <= self.options.buffer_bytes, "nothing is given back twice"
        if self._waiters:
            self.grant()
        batches = self._unreported
        self._unreported = []
        self.on_settled(batches)

    def forget(self, queue: PartitionQueue) -> None:
        """Remove the empty queue of a partition that no longer exists."""
        assert queue.idle, "only an empty queue is removed"
        self.active.pop(queue, None)
        self.filled.pop(queue, None)
        self.queues.pop((queue.topic_id, queue.partition, queue.number), None)


def _do_nothing() -> None:
    return


def _ignore_batches(_: list[PendingBatch]) -> None:
    return


class TopicIntake:
    """The records of one topic. Chooses a partition for each and adds it to that queue's open batch."""

    # Each send reads these. Without slots, CPython reads them more slowly once an object has 30 attributes.
    __slots__ = (
        "__dict__",
        "_is_checked",
        "_partitioner",
        "_partitions",
        "_ready_type",
        "_reserving",
        "accumulator",
        "hash_key",
        "hot",
    )

    def __init__(self, accumulator: Accumulator, view: TopicView) -> None:
        self.accumulator = accumulator
        self.view = view
        self.hash_key = HASH_OF.get(view.key_placer, view.partition_for)
        """For a `key_hash` of a later version, it raises UnsupportedFormat."""
        self._partitions = len(view.partitions)
        self.hot: PendingBatch | None = None
        """The batch with reserved buffer space for records that may go to any partition."""
        self._reserving: dict[int | None, PendingBatch] = {}
        """All batches with reserved space by partition, with `hot` under None."""
        self._is_checked = False
        """Whether `_check` has passed in this tick, and nobody waits for room. A release resets it."""
        self._checks_each_record = False
        self._ready_type: type[bytes] | None = bytes
        """The type of keys and values that `record` returns unchanged, if there is one."""
        self._partitioner = accumulator.options.partitioner
        self.record_bytes_max = 0
        """Size of the largest record, with key and headers but without overhead."""
        self.keyed_bytes_max = 0
        """Size of the largest batch with an idempotency key, which cannot be split; overhead included."""
        self._batch_bytes_max = RECORDS_MAX * ROW_OVERHEAD_BYTES
        """The largest batch that the cluster accepts."""
        self._sticky: PartitionQueue | None = None
        """The queue that gets the records without a key for now; see `sticky`."""
        self._sticky_until = 0.0
        self._sticky_s = max(STICKY_SECONDS, min(accumulator.options.linger or 0.0, OPEN_SECONDS_MAX))
        self._full_turns = 0
        """How many turns, including the current one, last `_sticky_s` even if their partition is idle."""
        self._turn: int | None = None
        """Counts the turns of partitions, as an index into `_leaders`. None before the first turn."""
        self._leaders: Sequence[int] = ()
        """The partitions for records that may go anywhere. They are found again when `_avoided` is no longer
        the accumulator's `avoided`.
        """
        self._avoided = accumulator.avoided

    def follow(self, topic: TopicView, view: ClusterView) -> None:
        """Apply new metadata of this topic, or of a new topic with the same name."""
        self.accumulator.outdated.follow(topic)
        self.view = topic
        self.hash_key = HASH_OF.get(topic.key_placer, topic.partition_for)
        self._partitions = len(topic.partitions)
        batch_bytes_max = view.batch_bytes_max - BATCH_MARGIN_BYTES
        self._batch_bytes_max = min(batch_bytes_max, RECORDS_MAX * ROW_OVERHEAD_BYTES)
        self.record_bytes_max = min(topic.record_bytes_max, batch_bytes_max - ROW_OVERHEAD_BYTES)
        self.keyed_bytes_max = min(batch_bytes_max, self.accumulator.options.buffer_bytes)
        self._find_leaders()
        self._sticky = None
        self.accumulator.release_reservations()

    def _find_leaders(self) -> None:
        """Set `_leaders` to the partitions with a usable leader; else to those with any leader;
        else to all.
        """
        topic = self.view
        avoided = self.accumulator.avoided
        self._leaders = (
            led_partitions(topic, avoided) or led_partitions(topic) or range(len(topic.partitions))
        )
        if self._sticky is not None and self._sticky.partition not in self._leaders:
            self._sticky = None
        self._avoided = avoided

    def measure(self, value: bytes | None, key: bytes | None, headers: Headers) -> int:
        """The size of a record in bytes, overhead included. Raises RecordTooLarge."""
        size = (0 if value is None else len(value)) + (0 if key is None else len(key))
        overhead = ROW_OVERHEAD_BYTES
        if headers is not NO_HEADERS:
            count, header_bytes = headers._measure()  # noqa: SLF001 - not for users
            size += header_bytes
            overhead += HEADER_OVERHEAD_BYTES * count
        if size > self.record_bytes_max:
            raise RecordTooLarge(size_bytes=size, limit_bytes=self.record_bytes_max)
        size += overhead
        if size > self.accumulator.options.buffer_bytes:
            raise RecordTooLarge(size_bytes=size, limit_bytes=self.accumulator.options.buffer_bytes)
        return size

    def add(
        self,
        value: bytes | None,
        key: bytes | None,
        headers: Headers,
        partition: int | Partitioner | None,
        timestamp: int | None,
        *,
        granted_bytes: int = 0,
    ) -> tuple[PendingBatch, int]:
        """Add a serialized record, and return its batch and index. `granted_bytes` is room already granted.

        Raises BufferFull, RecordTooLarge, UnknownPartition. Nothing has changed then, and the caller still
        owns granted room.
        """
        try:
            receipt = self._append(Receipt(), value, key, headers, partition, timestamp, granted_bytes)
        except NoRoomError:
            raise BufferFull(buffer_bytes=self.accumulator.options.buffer_bytes) from None
        return receipt._batch, receipt._index  # noqa: SLF001 - made in this module

    def _check(self) -> None:
        """Raise if the caller may not send now. `BoundTopic` overrides this."""

    def record(self, value: Any, key: Any, headers: Any, timestamp: Any) -> Record:
        """Serialize a record. `BoundTopic` overrides this."""
        return value, key, headers_of(headers), timestamp

    def _append(  # noqa: PLR0917 - keywords would slow down every send
        self,
        receipt: R,
        value: Any,
        key: Any,
        headers: Any,
        partition: int | Partitioner | None,
        timestamp: Any,
        granted_bytes: int | None,
    ) -> R:
        """Add a record to its partition's open batch. Every record that is sent singly takes this path.

        `granted_bytes` is None for a record that is not serialized yet, and otherwise as for `add`. Raises
        as `add` and `record`, but NoRoomError in place of BufferFull. The usual cases of `measure` and
        `partition_of` are inlined, since calls are most of a send's cost.
        """
        if not self._is_checked:
            self._check()
        if (
            type(value) is self._ready_type
            and (headers is None or (headers is NO_HEADERS and granted_bytes == 0))
            and timestamp is None
            and (key is None or type(key) is bytes)
        ):
            headers = NO_HEADERS
            size = len(value) + (ROW_OVERHEAD_BYTES if key is None else len(key) + ROW_OVERHEAD_BYTES)
        else:
            if granted_bytes is None:
                value, key, headers, timestamp = self.record(value, key, headers, timestamp)
            elif granted_bytes:
                self._release_reservations()  # the record has its own room, and must not use a lease
            size = self.measure(value, key, headers)
        is_chosen = False
        if partition is not None or self._partitioner is not None:
            batch = self._reserving.get(number := self.partition_of(value, key, partition))
            is_chosen = key is not None and type(partition) is not HashedPartition
        elif key is None:
            number = None
            batch = self.hot
        else:
            hash_key = self.hash_key  # CPython optimizes this, but not the call of an attribute
            batch = self._reserving.get(number := hash_key(key) % self._partitions)
        if batch is not None and (left := batch.left - size) >= 0:
            batch.left = left
        else:
            if size > self.record_bytes_max or size > self.accumulator.free_bytes:
                self.measure(value, key, headers)  # checks the limits, which no lease exceeds
            batch = self._reserve(number, size, patience_of(partition, number), granted_bytes)
            if batch is None:
                raise NoRoomError((value, key, headers, timestamp))
        fields = batch.fields
        receipt._batch = batch  # noqa: SLF001 - made in this module
        receipt._position = len(fields)  # noqa: SLF001 - as above
        # A single operation adds the record, so that an interrupt cannot leave it half added.
        fields += value, key, headers, self.accumulator.now_ms if timestamp is None else timestamp
        if is_chosen:
            batch.chosen.append(receipt._position // RECORD_FIELDS)  # noqa: SLF001 - as above
        return receipt

    def _reserve(
        self, number: int | None, size: int, patience_s: float, granted_bytes: int | None
    ) -> PendingBatch | None:
        """Take room for a record in the buffer and in an open batch. Returns None if the buffer has none."""
        accumulator = self.accumulator
        accumulator.tick()
        assert granted_bytes in (None, 0, size), "the record uses exactly the room that it waited for"
        batch = self._open_batch(number, size, patience_s)
        if not (granted_bytes or accumulator.take_room(size)):
            if not batch:
                batch.queue.discard(batch)
            return None
        batch.leased += size
        if not self._is_checked and accumulator.crowded:
            return batch
        # Even if the topic is checked: `release_reservations` drops the entry of a signal handler that sends
        # while it runs.
        accumulator.reserving_topics[self] = None
        self._is_checked = not self._checks_each_record
        # A sender that awaits each record never adds a second one, and would lease room in vain. Records that
        # find reserved space do not raise its patience, so that has to suffice already.
        if batch.fields and (number is None or batch.patience_s == math.inf):
            share_bytes = accumulator.free_bytes // len(self.view.partitions)
            accumulator.lease(batch, min(self.batch_bytes - batch.leased, self.record_bytes_max, share_bytes))
            self._reserving[number] = batch
            if number is None:
                self.hot = batch
        return batch

    def _release_reservations(self) -> None:
        self._is_checked = False
        self.hot = None
        while self._reserving:
            self.accumulator.return_lease(self._reserving.popitem()[1])

    def _open_batch(self, number: int | None, size: int, patience_s: float) -> PendingBatch:
        """Return an open batch that a record of `size` fits: of partition `number`, or else the
        sticky one.
        """
        queue = self.sticky() if number is None else self.accumulator.queue(self.view, number)
        if queue.open is not None and not self._fits(queue.open, size):
            self.close(queue)
            self.accumulator.on_full_batch()
            # Closing the batch has ended the partition's turn.
            if number is None:
                queue = self.sticky()
                if not self._fits(queue.open, size):
                    self.accumulator.release_reservations()
                    queue.close_open()
        if (batch := queue.open) is None:
            batch = self.accumulator.new_batch(queue, patience_s if self._partitions > 1 else math.inf)
            batch.placed_by = len(self.view.partitions)
            queue.close_open()  # a signal handler may have opened a batch meanwhile
            queue.open = batch
            return batch
        if batch.left:
            self.accumulator.return_lease(batch)
        if self.accumulator.has_choice:
            # A batch is as patient as its most patient record, so one record with a key pins it.
            batch.filled_at = queue.filled_at = self.accumulator.last_number
            if patience_s > batch.patience_s:  # noqa: PLR1730 - saves a call
                batch.patience_s = patience_s
        return batch

    def _fits(self, batch: PendingBatch | None, size: int) -> bool:
        """Whether an open batch, if any, accepts a record of `size`. An empty batch accepts any record."""
        if batch is None or not (used := batch.leased - batch.left):
            return True
        if used + size > self.batch_bytes:
            return False
        return self.accumulator.now - batch.created_at <= OPEN_SECONDS_MAX

    def close(self, queue: PartitionQueue) -> None:
        """Close a queue's open batch. The next record without a key can go to another partition."""
        if queue.open is not None:
            self.accumulator.return_lease(queue.open)
            self.accumulator.filled[queue] = None
            queue.close_open()
        if self._sticky is queue:
            self._sticky = None

    def hashes_keys(self, partition: int | Partitioner | None) -> bool:
        """Whether the topic's `key_hash` places a key that is sent with this `partition`."""
        return self._partitioner is None if partition is None else type(partition) is HashedPartition

    def partition_of(
        self, value: bytes | None, key: bytes | None, partition: int | Partitioner | None
    ) -> int | None:
        """The partition of a record, or None if any will do. Raises UnknownPartition."""
        chosen = self._partitioner if partition is None else partition
        if chosen is None:
            return None if key is None else self.hash_key(key) % len(self.view.partitions)
        count = len(self.view.partitions)
        number = chosen(key, value, count) if callable(chosen) else chosen
        if not isinstance(number, int) or isinstance(number, bool):
            raise TypeError(
                f"partition= must be an int or a function that returns one, not {type(number).__name__}"
            )
        if not 0 <= number < count:
            raise UnknownPartition(topic=self.view.name, partition=number, partitions=count)
        # A preferred partition whose leader is missing or avoided is mapped onto the usable ones.
        if type(chosen) is Preferred and (
            (leader := self.view.partitions[number].leader) is None or leader in self.accumulator.avoided
        ):
            if self._avoided is not self.accumulator.avoided:
                self._find_leaders()
            return self._leaders[number * len(self._leaders) // count]
        return int(number)  # a subclass would reach the results, which JSON encoders treat differently

    def sticky(self) -> PartitionQueue:
        """Return the queue for records without a key.

        A turn ends when the partition's batch is full, or after STICKY_SECONDS. It ends earlier if the
        partition is idle, unless a record had to wait in any turn of the last round. Otherwise a slow broker,
        which is rarely idle, would get the longest turns. Partitions of avoided brokers get no turn.
        """
        if self._avoided is not self.accumulator.avoided:
            self._find_leaders()
        queue = self._sticky
        now = self.accumulator.now
        if queue is not None:
            batch = queue.open
            if queue.in_flight or (batch is not None and batch.created_at < now):
                self._full_turns = len(self._leaders)
            if now < self._sticky_until and (batch is not None or self._full_turns > 0):
                return queue
            # The batch waits for a connection. `diverting` can move it only until later records overtake it.
            if batch is not None and not queue.confirmed and not queue.busy:
                return queue
        queue = self._sticky = self.accumulator.queue(self.view, self._partition_in_turn())
        self._end_turn()
        self._sticky_until = now + self._sticky_s
        return queue

    def _partition_in_turn(self) -> int:
        """Return the partition whose turn it is. Taking turns gives each its share of the records.

        The first turn is random, so that producers do not all choose the same partition.
        """
        leaders = self._leaders
        if self._turn is None:
            self._turn = self.accumulator.choose(len(leaders))
        return leaders[self._turn % len(leaders)]

    def _end_turn(self) -> None:
        """Advance to the next partition, since the one in turn has got records."""
        self._turn = (self._turn or 0) + 1
        if self._full_turns > 0:
            self._full_turns -= 1

    # --- columns ----------------------------------------------------------------------------------------

    def add_columns(
        self,
        queue: PartitionQueue,
        columns: Columns,
        size_bytes: int,
        patience_s: float = math.inf,
        placed_by: int | None = None,
    ) -> PendingBatch:
        """Add records as a closed batch at the end of the queue. The caller has taken the room already.

        `placed_by`: how many partitions the topic had when the queue was chosen, if that was not just now.
        """
        self.accumulator.tick()
        self.close(queue)
        batch = self.accumulator.new_batch(queue, patience_s if self._partitions > 1 else math.inf)
        batch.columns = columns
        batch.leased = size_bytes
        batch.placed_by = placed_by or len(self.view.partitions)
        batch.close()
        queue.ready.append(batch)
        self.accumulator.outdated.note(batch)
        return batch

    @property
    def batch_bytes(self) -> int:
        """The size limit of a batch's records, overhead included."""
        size_bytes = self.accumulator.batch_size.size_bytes
        return size_bytes if size_bytes < self._batch_bytes_max else self._batch_bytes_max
