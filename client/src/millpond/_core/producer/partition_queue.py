"""The batches of one partition in write order: sequence numbers, attempts and failures (rules 16 to 19).

    open -> ready -> in flight -> settled

`accumulator` adds batches to a queue, and `sender` takes them and reports what became of each attempt.

A queue writes under one *identity* (producer id and epoch) at a time, with sequence numbers from 0. An
*attempt* is one sending of a batch. A batch is *in flight* from when it gets its sequence number, also
between its attempts. The invariants:

1. `in_flight` is in sequence order, without gaps, and has at most 5 batches. Every retried batch is thus
   among the five that the broker remembers. A batch acknowledged early stays until the earlier ones are.
2. A batch is sent only when no earlier batch waits to be sent, so attempts leave in sequence order, on one
   stream.
3. Only one batch is in flight until the broker has acknowledged a batch under this identity on this stream. A
   broker that does not know a producer accepts any first sequence number, even that of a later batch.
4. A batch gets a new sequence number only if no attempt can be in the log or still get there, because every
   attempt was refused before the append (`unknown` is False). Otherwise it fails with an unknown outcome.
5. A batch that fails after it got a sequence number leaves a *hole*. No new batch is sent until all batches
   in flight are settled; then the queue takes a newer identity and starts from 0. The first batch of the new
   epoch fences attempts of the old one that are still under way. The same happens when a batch is split
   because some of its records were refused. Only after a growth are the sequence numbers used again, since
   the broker then rejects all earlier attempts.
6. The queue takes the current identity whenever nothing is in flight. An identity can therefore be replaced
   at any time: each queue continues with its own until its batches are settled, and brokers keep epochs per
   partition. An identity is never used again.

With acks="none" there is no identity, and there are no answers, sequence numbers or retries.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from millpond._core.producer.batch import (
    ACKED,
    GIVEN_UP,
    OPEN,
    READY,
    RESEQUENCE,
    SENT,
    WAITING,
    PendingBatch,
)
from millpond._core.producer.separating import is_separable, separate
from millpond.wire.errors import (
    BrokerNotReady,
    DeliveryTimeout,
    MillpondError,
    Outcome,
    OutOfOrderSequence,
    ProducerFenced,
    QueueFull,
    UnknownPartition,
    UnknownTopic,
)

IN_FLIGHT_MAX: Final = 5
"""The number of batches that a broker remembers per producer (rule 16)."""
SEQUENCE_MODULUS: Final = 1 << 31
"""Sequence numbers wrap to 0 here (rule 17)."""


class Identity(NamedTuple):
    """A producer id and epoch. Identities are compared by object identity, since none is used twice."""

    producer_id: int
    epoch: int


Settle = Callable[[PendingBatch, int, MillpondError | None], None]
"""Settles a batch: with its base offset, or with -1 and its error."""


class PartitionQueue:
    """The batches of one partition. `settle` is called once for each, with its offset or its error."""

    def __init__(self, topic: str, topic_id: bytes, partition: int, settle: Settle) -> None:
        self.topic = topic
        self.topic_id = topic_id
        self.partition = partition
        self.number = 0
        """Distinguishes queues of one partition: 0, or the number of a queue with an idempotency key."""
        self.before_wait: Callable[[], None]
        """The accumulator sets this to its own `before_wait`."""
        self.open: PendingBatch | None = None
        """The batch that accepts records, if any."""
        self.ready: deque[PendingBatch] = deque()
        """Closed batches without a sequence number, in order. Settled ones are skipped. Bounded by the
        buffer.
        """
        self.filled_at = 0
        """The highest `filled_at` of the queue's batches. A batch with a higher `number` has only later
        records, and so can be moved here without changing the order.
        """
        self.in_flight: deque[PendingBatch] = deque()
        """Batches with a sequence number, in sequence order (invariant 1)."""
        self.identity: Identity | None = None
        """The identity of the batches in flight. None before the first batch and after a hole."""
        self.retired: Identity | None = None
        """The identity that ended with a hole and must not be used again."""
        self.adopted: Identity | None = None
        """Set once the queue has adopted a batch from the fast path. From then on the queue writes under this
        identity, with that batch's producer id, and not under the sender's (rule N6).
        """
        self.next_sequence = 0
        self.confirmed = False
        """Whether the broker has acknowledged a batch of this identity on this stream (invariant 3)."""
        self.holed = False
        """Whether a batch with a sequence number was given up, or needs a new one (invariant 5)."""
        self.broker: int | None = None
        """The partition's leader, if known."""
        self.partition_epoch = -1
        """The partition epoch in the latest metadata."""
        self.not_before = 0.0
        """The earliest time of the next attempt."""
        self.progress_at = -math.inf
        """When a batch was last acknowledged, or held back by a quota."""
        self.response_s = math.inf
        """How long the latest acknowledgement took; see `backpressure`."""
        self.failures = 0
        """The number of consecutive pauses after refusals. It lengthens the next pause."""
        self.last_error: MillpondError | None = None
        """The last refusal or stream error, until a batch is acknowledged."""
        self._settle = settle

    # --- what is to be sent -----------------------------------------------------------------------------

    @property
    def busy(self) -> bool:
        """Whether an attempt is in flight."""
        return any(batch.state is SENT for batch in self.in_flight)

    @property
    def idle(self) -> bool:
        """Whether the queue has no records. An empty open batch does not count."""
        return not (self.in_flight or (self.ready and self.has_ready) or self.open)

    @property
    def is_fenced(self) -> bool:
        """Whether every earlier attempt is answered or fenced, so that none can still be written.

        Only then may the fast path write to the partition: under its own producer id, its record could
        otherwise overtake such an attempt.
        """
        return self.confirmed and self.identity is not None and not self.in_flight

    @property
    def has_ready(self) -> bool:
        """Whether a closed batch waits for a sequence number. Drops settled batches from the front."""
        while self.ready and self.ready[0].settled:
            self.ready.popleft()
        return bool(self.ready)

    @property
    def has_unsent(self) -> bool:
        """Whether a batch waits for its first attempt, or for another one."""
        if self.open is not None or self.has_ready:
            return True
        return any(batch.state is WAITING for batch in self.in_flight)

    def close_open(self) -> None:
        """Close the open batch, if there is one."""
        batch = self.open
        if batch is None:
            return
        if not batch.fields:
            self.discard(batch)
            return
        # In this order, `repair` can complete what an interrupt leaves unfinished.
        batch.close()
        self.ready.append(batch)
        self.open = None

    def discard(self, batch: PendingBatch) -> None:
        """Remove a batch without records."""
        assert not batch, "no records are lost"
        if self.open is batch:
            self.open = None
        batch.close()
        self._settle(batch, -1, None)

    def repair(self) -> None:
        """Complete what an interrupt left unfinished in `close_open` or `sequence`, and remove finished
        batches.
        """
        batch = self.open
        if batch is not None and batch.state is not OPEN:
            if batch not in self.ready and not batch.settled:
                self.ready.append(batch)
            self.open = None
        if self.ready and self.ready[0] in self.in_flight:
            self.ready.popleft()
        self._advance()

    def next_retry(self) -> PendingBatch | None:
        """Return the first batch that waits to be sent again, or None if none may be sent now."""
        for batch in self.in_flight:
            if batch.state is WAITING:
                must_wait = not self.confirmed and self.busy  # invariant 3
                return None if must_wait else batch
        return None

    def can_send_new_batch(self, in_flight_max: int) -> bool:
        """Whether another batch may get a sequence number and be sent."""
        if self.holed:
            return False
        if not self.in_flight:
            return True
        if any(batch.state is WAITING for batch in self.in_flight):
            return False
        if self.confirmed or self.identity is None:
            return len(self.in_flight) < in_flight_max
        return False  # invariant 3

    def begin(self, identity: Identity) -> None:
        """Use this identity from now on (invariant 6)."""
        assert not self.in_flight, "no batch of the old identity is in flight"
        assert identity is not self.retired, "an identity is never used again"
        if identity is not self.identity:
            self.identity = identity
            self.next_sequence = 0
            self.confirmed = False

    def continue_adopted(self) -> PendingBatch:
        """Sequence and return the first ready batch, which was adopted from the fast path.

        The batch keeps the producer id and sequence number that it had there, so that the broker recognises a
        duplicate. The caller must send it at once.
        """
        batch = self.ready[0]
        assert batch.position is not None, "it was adopted"
        self.adopted = Identity(batch.position.producer_id, 0)
        self.begin(self.adopted)
        self.next_sequence = batch.position.sequence
        self.sequence(batch)
        return batch

    def sequence(self, batch: PendingBatch) -> None:
        """Assign a sequence number to the next batch, closing it if it is open. The caller must send it."""
        if not self.ready:
            self.close_open()
        assert self.ready[0] is batch, "batches are sequenced in order"
        assert not self.holed, "no new batch follows a hole"
        assert len(self.in_flight) < IN_FLIGHT_MAX, "the broker remembers five"
        # In this order, `repair` can complete what an interrupt leaves unfinished.
        batch.state = WAITING
        if self.identity is not None:
            batch.base_sequence = self.next_sequence
            self.next_sequence = (self.next_sequence + batch.count) % SEQUENCE_MODULUS
        self.in_flight.append(batch)
        self.ready.popleft()

    def sent(self, batch: PendingBatch, attempt: int) -> None:
        """Record that an attempt was sent."""
        assert batch.state is WAITING, "one attempt at a time"
        assert batch is self.in_flight[0] or all(
            other.state is not WAITING for other in self._batches_before(batch)
        ), "attempts are in sequence order"
        batch.state = SENT
        batch.attempt = attempt

    # --- results ----------------------------------------------------------------------------------------

    def acked(self, batch: PendingBatch, base_offset: int) -> None:
        """Record that a batch is in the log.

        A batch that was given up at its deadline keeps its error, but leaves no hole in the sequence.
        """
        batch.state = ACKED
        self.confirmed = True
        self.failures = 0
        self.not_before = 0.0
        self.last_error = None
        if not batch.settled:
            self._settle(batch, base_offset, None)
        self._advance()

    def refused(self, batch: PendingBatch, error: MillpondError) -> bool:
        """Record that the broker refused an attempt, and decide whether to retry, split or fail the batch.

        Returns True if the broker refused the identity itself (ProducerFenced).
        """
        out_of_order = isinstance(error, OutOfOrderSequence)
        missing = self._missing_batch(batch, error)
        if missing is None:  # otherwise the missing batch's error explains the delay
            batch.last_error = self.last_error = error
        if not out_of_order and error.outcome is Outcome.UNKNOWN:
            # Brokers check sequence numbers before the append, so an out-of-order attempt was not written.
            batch.unknown = True
        if batch.settled:
            batch.state = GIVEN_UP
        elif out_of_order:
            self._on_out_of_order(batch, error, missing)
        elif _should_retry(error):
            # An unknown topic or partition is retried too, since the broker's metadata may be behind the
            # client's. If the topic was deleted, `Sender.follow` fails the batch.
            batch.state = WAITING
            if error.refresh_metadata:
                self.confirmed = False
        elif self.identity is not None and is_separable(batch, error):
            # `_restart_sequence` splits the batch once no other attempt is under way.
            batch.state = RESEQUENCE
            batch.refusal = error
        else:
            self.fail(batch, error)
        self._advance()
        return isinstance(error, ProducerFenced)

    def misplaced(self, batch: PendingBatch) -> None:
        """Record that the topic has grown, and that no attempt of the batch is written or will be
        (rule 86).
        """
        batch.unknown = False
        batch.position = None
        batch.is_misplaced = True
        batch.state = GIVEN_UP if batch.settled else RESEQUENCE
        self._advance()

    def _missing_batch(self, batch: PendingBatch, error: MillpondError) -> PendingBatch | None:
        """Return the earlier batch that the broker expects in place of `batch`.

        Returns None if the error is not OutOfOrderSequence, or if the broker lacks an acknowledged batch.
        """
        if not isinstance(error, OutOfOrderSequence):
            return None
        missing = None
        for earlier in self._batches_before(batch):
            if earlier.base_sequence == error.expected:
                missing = earlier
            if earlier.state is ACKED:
                missing = None
        return missing

    def _on_out_of_order(
        self, batch: PendingBatch, error: MillpondError, missing: PendingBatch | None
    ) -> None:
        """Handle OutOfOrderSequence: the broker lacks a batch that precedes this one."""
        unresolved = (SENT, WAITING)
        if any(other.state in unresolved for other in self._batches_before(batch)):
            batch.state = WAITING  # an earlier batch has not arrived yet
        elif batch.unknown:
            # An earlier attempt may be in the log, so a new sequence number could write it twice (invariant
            # 4). OutOfOrderSequence is reported only if acknowledged records were lost (rule 19).
            self.fail(batch, error if missing is None else _error_behind(missing))
        else:
            # The batch follows a hole, or a new leader lacks batches that were acknowledged with
            # acks="leader". In both cases this batch was not written.
            batch.state = RESEQUENCE

    def unanswered(self, batch: PendingBatch, *, arrived: bool = True) -> None:
        """Record that an attempt in flight will get no response. `arrived` is False if it certainly reached
        no broker.
        """
        assert batch.state is SENT, "only an attempt in flight can stay unanswered"
        batch.unknown = batch.unknown or arrived
        batch.state = GIVEN_UP if batch.settled else WAITING
        self._advance()

    def moved(self) -> Iterator[PendingBatch]:
        """Prepare for another stream or broker. Returns the batches whose attempts will not be answered."""
        self.confirmed = False
        return iter([batch for batch in self.in_flight if batch.state is SENT])

    def fail(self, batch: PendingBatch, error: MillpondError) -> None:
        """Fail a batch that has no attempt in flight."""
        self._settle(batch, -1, error)
        batch.state = GIVEN_UP

    def give_up(self, batch: PendingBatch, error: MillpondError) -> None:
        """Fail a batch in any state, at its deadline. An attempt in flight may still be answered."""
        if batch.state is OPEN:
            if self.open is batch:
                self.open = None
            batch.close()
        # An adopted batch may still be on its way from the fast path. Later batches use the next epoch of its
        # producer id, which fences that attempt (rule N6).
        if batch.position is not None and batch.state is READY:
            self.adopted = Identity(batch.position.producer_id, 1)
            self.confirmed = False
        self._settle(batch, -1, error)
        if batch.state is not SENT:
            batch.state = GIVEN_UP
        self._advance()

    def drop(self, error_of: Callable[[PendingBatch], MillpondError]) -> None:
        """Fail all batches. They leave a hole, so the identity is retired, and later batches get another."""
        self.close_open()
        for batch in [*self.in_flight, *self.ready]:
            batch.unknown = batch.unknown or batch.state is SENT
            batch.state = GIVEN_UP
            if not batch.settled:
                self._settle(batch, -1, error_of(batch))
        self.in_flight.clear()
        self.ready.clear()
        self.retired = self.identity or self.retired
        self.identity = None
        self.holed = False

    # --- bookkeeping ------------------------------------------------------------------------------------

    def _batches_before(self, batch: PendingBatch) -> list[PendingBatch]:
        earlier: list[PendingBatch] = []
        for other in self.in_flight:
            if other is batch:
                return earlier
            earlier.append(other)
        raise AssertionError("a batch with a sequence is in flight")

    def _advance(self) -> None:
        """Remove finished batches from the front of `in_flight`, and look for a hole.

        After a hole, start a new sequence as soon as no batch waits for an answer or a retry (invariant 5).
        """
        in_flight = self.in_flight
        if self.identity is None:
            while in_flight and in_flight[0].settled:
                in_flight.popleft()
            return
        while in_flight and in_flight[0].state is ACKED:
            in_flight.popleft()
        if not in_flight:
            self.holed = False
            return
        lost = (GIVEN_UP, RESEQUENCE)
        self.holed = has_hole = False
        for batch in in_flight:
            is_unwritten = batch.state is WAITING and not batch.unknown
            if is_unwritten and has_hole:
                # The broker would refuse any batch that follows a hole.
                batch.state = RESEQUENCE
            has_hole = has_hole or batch.state in lost
        self.holed = has_hole
        if has_hole and not any(other.state in (SENT, WAITING) for other in in_flight):
            self._restart_sequence()

    def _restart_sequence(self) -> None:
        """Put the batches that were not written back at the front of `ready`, and free their numbers.

        A batch with a `refusal` is split, and its refused records fail.
        """
        to_renumber = [batch for batch in self.in_flight if batch.state is RESEQUENCE]
        # A transaction has only one identity, and has to outlast a growth.
        if len(to_renumber) == len(self.in_flight) and to_renumber[0].is_misplaced:
            self.next_sequence = to_renumber[0].base_sequence
        else:
            self.retired = self.identity
            self.identity = None
        for batch in to_renumber:
            batch.is_misplaced = False
            assert not batch.unknown, "a batch that may be in the log keeps its sequence number"
            batch.state = READY
            batch.base_sequence = -1
        self.in_flight.clear()
        self.holed = False
        failed: list[tuple[PendingBatch, MillpondError]] = []
        for batch in reversed(to_renumber):
            refusal = batch.refusal
            batch.refusal = None
            if refusal is None:
                self.ready.appendleft(batch)
                continue
            parts, refused = separate(batch, refusal)
            self.ready.extendleft(reversed(parts))
            if refused is not None:
                failed.append((refused, refusal))
        for batch, error in reversed(failed):
            self.fail(batch, error)


def _error_behind(missing: PendingBatch) -> MillpondError:
    """Return the error for a batch that may be in the log, and cannot be retried because `missing` failed."""
    if isinstance(missing.error, DeliveryTimeout):
        reason = "an earlier batch of the partition timed out, so this one cannot be retried"
        error = DeliveryTimeout(timeout=missing.error.timeout, reason=reason, retriable=True)
        error.__cause__ = missing.error
        return error
    reason = "an earlier batch of the partition was rejected, so this unacknowledged one cannot be retried"
    return BrokerNotReady(reason=reason, outcome=Outcome.UNKNOWN)


def _should_retry(error: MillpondError) -> bool:
    """Whether the queue retries after this error. QueueFull is not retried, but reported to the program."""
    is_behind = isinstance(error, UnknownTopic | UnknownPartition)  # the broker may not know it yet
    return is_behind or (error.retriable and not isinstance(error, QueueFull))
