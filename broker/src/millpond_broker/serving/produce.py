"""One produce stream: appends batches to their partitions and returns the results as they become known.

Invariants:

- The batches of a stream reach each partition in the order in which they arrived.
- A batch gets at most one result. The results of a round are sent in one message (rule 75), in the order in
  which they became known.
- Two limits bound the unacknowledged bytes: one for the stream and one for all streams of the broker. While a
  limit is reached, the broker does not read from the stream, which blocks the sender.
- A bulk request waits for its turn before it is appended (rule 80), and the stream is not read meanwhile.

`Broker.produce_stream` creates a `ProduceSession` for each stream. `rpc/produce.py` offers it the batches,
and `rpc/streams.py` paces the reading with `has_room` and `room`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import islice
from operator import attrgetter
from typing import Final

from millpond.wire.errors import BrokerNotReady, ErrorCode, MillpondError, OutOfOrderSequence
from millpond.wire.records.batch import parse_batch
from millpond.wire.records.slices import Slices
from millpond_broker.core.cluster.internal_topics import check_not_internal
from millpond_broker.core.metadata.image import TopicImage
from millpond_broker.core.metadata.key_writers import SDK
from millpond_broker.core.replication.leader import Acks
from millpond_broker.observe.metrics import BrokerMetrics
from millpond_broker.observe.recent_batches import WrittenBatch
from millpond_broker.replication.append_coalescer import BATCH_BYTES_MAX
from millpond_broker.replication.cuts import check_placement, has_cuts
from millpond_broker.replication.partition import Appended, Key, Partition
from millpond_broker.replication.replica_manager import ReplicaManager
from millpond_broker.schemas.record_checks import RecordChecks
from millpond_broker.serving.key_writers import KeyWriters
from millpond_broker.serving.produce_admission import OPEN, QUEUED, TURN_BATCHES, Admission, Batch, size_of
from millpond_broker.serving.produce_backlog import Backlog
from millpond_broker.serving.receive_memory import Loan
from millpond_broker.system import Clock

RESULTS_UNREAD_MAX: Final = 10_000
"""The number of unsent results at which the broker stops reading from a stream whose client does not read."""

_SIZE: Final = attrgetter("size_bytes")


@dataclass(eq=False, slots=True)
class Result:
    """The result of a batch. Until that is known, this is the batch's `AckReceiver` and its `Sender`."""

    id: int
    session: ProduceSession
    size_bytes: int = 0
    arrival: tuple[float, int] = (0.0, 0)
    """The monotonic time and the cluster's time (ms) at which the request was received."""
    appended: Appended | None = None
    appended_at: float = 0.0
    error: MillpondError | None = None
    window_key: Key | None = None
    """The batch's partition, if the batch counts in the `BulkWindow`."""

    @property
    def base_offset(self) -> int:
        """The offset of the first record. It has no meaning if there is an error."""
        return 0 if self.appended is None else self.appended.base_offset

    def note_append(self, partition: Partition, outcome: Appended | MillpondError) -> None:
        self.session.coalesced_was_appended(self, partition, outcome)

    def settle(self, error: MillpondError | None) -> None:
        self.error = error
        self.session.settled(self)


class ProduceSession:
    """The batches of one stream. `offer` takes them, and `take` returns their results."""

    def __init__(
        self,
        partitions: ReplicaManager,
        backlog: Backlog,
        clock: Clock,
        metrics: BrokerMetrics,
        check_room: Callable[[Partition, Batch], None],
    ) -> None:
        """`check_room` raises QueueFull if a work queue of the batch's topic has too large a backlog
        (rule Q13), and StorageFull if the disk is too full (rule 73).
        """
        self._partitions = partitions
        self._backlog = backlog
        self._clock = clock
        self._metrics = metrics
        self._check_room = check_room
        self.admit: Callable[[bytes], None] | None = None
        """Raises Forbidden unless the caller may write to the topic. None allows all topics."""
        self.has_depth: Callable[[bytes], bool] = lambda _topic_id: True
        """Whether a queue of the topic limits its backlog. `check_room` then counts the topic's messages, so
        all earlier batches must be in the log, and none may wait in the `AppendCoalescer`.
        """
        self.has_space: Callable[[int], bool] = lambda _size_bytes: False
        """Whether the disk has room for this many bytes, whatever they are. If so, `check_room` is only
        called for topics with a depth.
        """
        self.is_priority_topic: Callable[[bytes], bool] = lambda _topic_id: False
        self.check_priority: Callable[[Partition, bytes, int | None], None] = lambda *_batch: None
        """Raises InvalidRequest if a queue's order excludes a batch of a priority topic (rule Q8)."""
        self.topic_of: Callable[[bytes], TopicImage | None] = lambda _topic_id: None
        self._is_coalescing = False
        """Whether a batch of this stream waits in the `AppendCoalescer`. Only one may."""
        self.checks: RecordChecks | None = None
        """Checks values against schemas, for topics that require it."""
        self.key_writers: KeyWriters | None = None
        self._admission: Final = Admission(backlog, self._wake_reader)
        self.loan: Final = Loan(backlog.receive_memory)
        """The memory for the request that is arriving, or waits for its turn."""
        # The acks of the last message, and its time of arrival.
        self._acks = Acks.ALL
        self._received_at = 0.0
        # Results that were not sent yet. Bounded by RESULTS_UNREAD_MAX, plus the results of one message and
        # of the batches that were in progress when the limit was reached.
        self._results: list[Result] = []
        self.wake: Callable[[], None] = lambda: None
        """Called whenever `take` may have something new. Whoever serves the stream sets it."""
        self.flush: Callable[[], None] = lambda: self.wake()  # noqa: PLW0108 - `wake` is set later
        """Called instead of `wake` by a round that has results for this stream. It may call `take`."""
        # The batches that the current round has settled. Their bytes still count as in flight.
        self._settled: list[Result] = []
        self._has_room: asyncio.Event | None = None
        """Set when the stream's own limits may allow reading again. None until `room` has had to wait."""
        # The size of the batches that are appended or in the coalescer, and have no result yet.
        self._unanswered_bytes = 0
        self._input_ended = False
        self._error: MillpondError | None = None
        self._closed = False

    def has_room(self) -> bool:
        """Whether the next message may be read without a call of `room`."""
        backlog = self._backlog
        return (
            self._admission.state is OPEN
            and self._unanswered_bytes < backlog.limits.stream_bytes_max
            and len(self._results) < RESULTS_UNREAD_MAX
            and backlog.unanswered_bytes < backlog.limits.total_bytes_max
        )

    async def room(self) -> None:
        """Append the rest of the last message, and wait until the next message may be read."""
        while self._admission.is_held_back:  # noqa: ASYNC110 - no event tells this stream that the stall is over
            await asyncio.sleep(self._backlog.window.target_seconds)
        while self._admission.needs_turn and not self._take_turn():
            self._has_room = asyncio.Event()
            await self._has_room.wait()
        await self._append_rest_of_message()
        if not self.has_room():
            self.loan.give_back()
        while (
            self._unanswered_bytes >= self._backlog.limits.stream_bytes_max
            or len(self._results) >= RESULTS_UNREAD_MAX
        ):
            self._has_room = asyncio.Event()
            await self._has_room.wait()
        await self._backlog.room()

    def offer(self, batches: Sequence[Batch], acks: Acks) -> None:
        """Append the batches of one message to their partitions, immediately or in the next call of `room`.
        `take` returns the results, unless `acks` is NONE.
        """
        admission = self._admission
        admission.receive(batches, may_wait=acks is not Acks.NONE)  # see `_count_appendable`
        self._acks = acks
        self._received_at = self._clock.monotonic()
        if admission.state is not QUEUED:
            self._start_appending(batches)
        if admission.is_bulk and not admission.is_held_back:
            self._take_turn()

    def _take_turn(self) -> bool:
        """Start to append the queued message if the stream has its turn, and return whether it has."""
        batches = self._admission.take_turn()
        if batches is not None:
            self._start_appending(batches)
        return batches is not None

    def _wake_reader(self) -> None:
        if self._has_room is not None:
            self._has_room.set()

    def _start_appending(self, batches: Sequence[Batch]) -> None:
        """Append what can be appended of a message now, and leave the rest to `room`."""
        count = self._count_appendable(batches)
        if count < len(batches):
            if (checks := self.checks) is not None:  # no batch waits for the schema check of another topic
                batches = sorted(batches, key=lambda batch: checks.are_needed(batch.topic_id))
                count = self._count_appendable(batches)
            self._admission.put_off(batches[count:])
        self._append(batches[:count])

    def _count_appendable(self, batches: Iterable[Batch]) -> int:
        """Return how many of these batches can be appended in this turn, and without a check."""
        # With acks=none, a long message is not divided: a broker that stops drops the waiting batches, and
        # only a client that expects responses would send them again.
        count = 0
        topic_id = None
        for batch in islice(batches, None if self._acks is Acks.NONE else TURN_BATCHES):
            if batch.topic_id != topic_id:
                topic_id = batch.topic_id
                if self.checks is not None and self.checks.are_needed(topic_id):
                    break
            if (
                batch.key_writer
                and self.key_writers is not None
                and self.key_writers.is_check_needed(batch.topic_id, batch.key_writer)
            ):
                break
            count += 1
        return count

    async def _append_rest_of_message(self) -> None:
        """Append the batches that `offer` has left, after their checks. They stay in order, because
        the next message is read only afterwards (rule C2).
        """
        in_this_turn = 0
        while rest := self._admission.rest:
            count = self._count_appendable(rest)
            error = None if count else await self._check(rest[0])
            batches = self._admission.take_from_rest(count or 1)
            if error is None:
                self._append(batches)
            elif self._error is None:
                self._reject(batches[0], error)
            in_this_turn += len(batches)
            if in_this_turn >= TURN_BATCHES:
                in_this_turn = 0
                await asyncio.sleep(0)  # let other tasks run

    async def _check(self, batch: Batch) -> MillpondError | None:
        """Check a batch's values and the placement of its keys, and return the reason to reject it."""
        try:
            self._check_may_write(batch.topic_id)
            log, _ = self._partitions.find(batch.topic_id, batch.partition).leading()
            # A duplicate was checked when it was first written, perhaps against another schema.
            parsed = parse_batch(batch.data)
            if log.producers.check(parsed.header, batch.first_epoch) is not None:
                return None
            if self.checks is not None:
                await self.checks.check(batch.topic_id, batch.data)
            writers, writer = self.key_writers, batch.key_writer
            if writer and writers is not None and writers.is_check_needed(batch.topic_id, writer):
                await writers.check(batch.topic_id, writer, Slices(parsed).keys(), batch.partition)
        except MillpondError as error:
            return error
        return None

    def _append(self, batches: Sequence[Batch]) -> None:
        """Append each batch, hand it to the coalescer, or reject it. The clock, the disk space and the
        permissions for a topic are checked once per call.
        """
        if self._error is not None:
            return  # the end of the stream tells the client that the outcome of these batches is unknown
        acks = self._acks
        is_answered = acks is not Acks.NONE
        coalescer = self._partitions.coalescer
        now_ms = self._clock.now_ms()
        arrival = (self._received_at, now_ms - int(1000 * (self._clock.monotonic() - self._received_at)))
        has_space = self.has_space(size_of(batches))
        allowed_topic_id = None
        has_depth = has_priority = False
        grown: TopicImage | None = None
        for batch in batches:
            result = Result(batch.id, self, len(batch.data), arrival)
            try:
                if batch.topic_id != allowed_topic_id:
                    self._check_may_write(batch.topic_id)
                    allowed_topic_id = batch.topic_id
                    has_depth = self.has_depth(batch.topic_id)
                    has_priority = self.is_priority_topic(batch.topic_id)
                    # Without a response, a rejected batch would be lost.
                    topic = self.topic_of(batch.topic_id) if is_answered else None
                    grown = topic if topic is not None and has_cuts(topic) else None
                partition = self._partitions.find(batch.topic_id, batch.partition)
                if grown is not None and (batch.placed_by or batch.key_writer == SDK):
                    check_placement(grown, partition, batch.data, batch.placed_by)
                if batch.key_writer and batch.key_writer != SDK:
                    partition.kafka_keys_at = self._received_at
                is_coalesced = False
                if coalescer.has_begun(partition):
                    is_coalesced = acks is Acks.ALL and not has_depth and self._may_coalesce(batch)
                    if not is_coalesced:
                        coalescer.append_now(partition)  # this batch must not overtake those that wait there
                if batch.follows is not None:
                    _check_producer_is_known(partition, batch, batch.follows)
                if has_priority:
                    self.check_priority(partition, batch.data, batch.first_epoch)
                if has_depth or not has_space:
                    self._check_room(partition, batch)
                if is_coalesced:
                    self._is_coalescing = True
                    coalescer.add(partition, batch.data, result)
                elif is_answered:
                    self._note_append(
                        result, partition.produce(batch.data, acks, result, batch.first_epoch, now_ms)
                    )
                else:
                    partition.produce(batch.data, acks, None, batch.first_epoch, now_ms)
                    continue
            except MillpondError as error:
                self._reject(batch, error)
                continue
            self._unanswered_bytes += result.size_bytes
            self._backlog.unanswered_bytes += result.size_bytes
            # A batch that is already acknowledged waits for no disk or follower.
            if self._admission.is_bulk and not (result.appended is not None and result.appended.settled):
                result.window_key = partition.key
                self._backlog.window.add(partition.key, result, result.size_bytes, self._clock.monotonic())

    def _may_coalesce(self, batch: Batch) -> bool:
        """Whether a batch may wait in the coalescer, to share a write with batches of other streams."""
        if batch.follows is not None or batch.first_epoch is not None:
            return False  # `Partition.produce_together` has no checks for these
        return len(batch.data) <= BATCH_BYTES_MAX and not self._is_coalescing

    def coalesced_was_appended(
        self, result: Result, partition: Partition, outcome: Appended | MillpondError
    ) -> None:
        """Handle the outcome of a batch that the coalescer has appended, or has failed to append."""
        self._is_coalescing = False
        if isinstance(outcome, MillpondError):
            self._count_refusal(partition.topic_id, outcome.code, outcome.code)
            result.settle(outcome)
        else:
            self._note_append(result, outcome)

    def _note_append(self, result: Result, appended: Appended) -> None:
        result.appended = appended
        result.appended_at = self._clock.monotonic()
        if appended.settled:
            self.settled(result)

    def _reject(self, batch: Batch, error: MillpondError) -> None:
        self._count_refusal(batch.topic_id, error.code, error.code)
        if self._acks is not Acks.NONE:
            self._add_error(batch.id, error)

    def hold_back(self, batch_id: int, topic_id: bytes, reason: str) -> None:
        """Reject a batch that exceeds its sender's quota. The error is retriable, so the client resends the
        batch.
        """
        error = BrokerNotReady(reason=reason)
        self._count_refusal(topic_id, error.code, ErrorCode.QUOTA_EXCEEDED)
        self._add_error(batch_id, error)

    def _count_refusal(self, topic_id: bytes, code: ErrorCode, cause: ErrorCode) -> None:
        """Count a rejected batch: by the `code` that the client gets, and for its topic by the true
        `cause`.
        """
        self._metrics.refused[code] = self._metrics.refused.get(code, 0) + 1
        self._metrics.refusals.add(topic_id, cause, self._clock.monotonic())

    def _check_may_write(self, topic_id: bytes) -> None:
        """Raise Forbidden or InvalidRequest unless the caller may write to the topic."""
        if self.admit is not None:
            self.admit(topic_id)
        check_not_internal(topic_id)

    def _add_error(self, batch_id: int, error: MillpondError) -> None:
        self._results.append(Result(batch_id, self, error=error))
        self._partitions.rounds.respond.add(self._respond)

    def settled(self, result: Result) -> None:
        """Add the result of an accepted batch to this round's response."""
        if not self._settled:
            self._partitions.rounds.respond.add(self._respond)
        self._settled.append(result)
        if not self._closed:
            self._results.append(result)

    def _respond(self) -> None:
        """Release the batches that this round has settled, and send its results."""
        settled, self._settled = self._settled, []
        now = self._clock.monotonic()
        size_bytes = sum(map(_SIZE, settled))
        self._unanswered_bytes -= size_bytes
        self._admission.note_response()
        for result in settled:
            if result.window_key is not None:
                self._backlog.window.remove(result.window_key, result, now)
        self._backlog.remove(size_bytes)
        if not self._closed:
            self.flush()
        self._wake_reader()
        self._record_latencies(settled, now)

    def _record_latencies(self, results: Sequence[Result], now: float) -> None:
        metrics = self._metrics
        for result in results:
            received_at, received_ms = result.arrival
            seconds = now - received_at
            metrics.produce_seconds.observe(seconds)
            batch = result.appended
            if result.error is None and batch is not None and not batch.is_duplicate:
                metrics.acknowledged(batch.partition.name.topic, seconds)
                append_seconds = result.appended_at - received_at
                key = batch.partition.key
                metrics.recent.add(
                    WrittenBatch(
                        key, batch.base_offset, batch.next_offset, received_ms, append_seconds, seconds
                    )
                )

    def end_of_input(self) -> None:
        """The client sends no more batches: `take` returns None once all have results."""
        self._input_ended = True
        self.wake()

    def fail(self, error: MillpondError) -> None:
        """End the stream with this error: no more batches are accepted, and `take` raises the error once all
        appended batches have results.
        """
        self._error = error
        self.wake()

    def take(self) -> list[Result] | None:
        """Return the results since the last call, which may be none.

        Once all batches have results, returns None if the client has half-closed the stream, and raises the
        error of `fail` if there is one.
        """
        if not self._results:
            if not self._unanswered_bytes and not self._is_coalescing:
                if self._error is not None:
                    raise self._error
                if self._input_ended:
                    return None
            return []
        results = self._results
        self._results = []
        self._wake_reader()
        return results

    def close(self) -> None:
        """Discard the results after the stream has ended. Appended batches stay appended."""
        self._closed = True
        self._results.clear()
        self._admission.close()
        self.loan.close()


def _check_producer_is_known(partition: Partition, batch: Batch, earlier: int) -> None:
    """Reject a batch that follows another, if the partition does not know its producer (rule 18).

    The batch with the sequence number `earlier` is then not in the log. The partition would accept any
    sequence number, so this batch would overtake that one. Raises OutOfOrderSequence.
    """
    log, _ = partition.leading()
    header = parse_batch(batch.data).header
    if batch.first_epoch is None:
        is_known = log.producers.get(header.producer_id) is not None
    else:
        is_known = log.producers.next_sequence(header.producer_id) is not None
    if not is_known:
        raise OutOfOrderSequence(
            producer_id=header.producer_id, sequence=header.base_sequence, expected=earlier
        )
