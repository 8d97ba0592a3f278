"""A producer's batch of records for one partition, from the first record to its acknowledgement or failure.

A batch is *settled* once it is acknowledged or has failed. Its records share that result, so the awaitable
that a send returns (`Delivery`) is only a batch and an index. The invariants:

- A batch is settled once. It then releases its records, and keeps only what the results need.
- The records are in one form at a time: `fields`, `columns` or `encoded`.
- Every failure reaches the program. A caller that awaits a record *claims* it. Failed records without a claim
  are counted in `UnawaitedFailures`, which the next `flush` or `close` raises.

`accumulator` creates and fills batches, `partition_queue` changes their state, and `sender` encodes them.
"""

from __future__ import annotations

import copy
import enum
import math
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from millpond.wire.errors import DeliveryTimeout, MillpondError, NotLeader, Outcome, caused
from millpond.wire.records.batch import ANONYMOUS, RecordColumns, decode_batch, pack_batch, parse_batch, seal
from millpond.wire.records.compression import Codec
from millpond.wire.records.header import HEADER_BYTES, parse_header
from millpond.wire.records.record import NO_HEADERS, Headers

if TYPE_CHECKING:
    from millpond._core.producer.partition_queue import PartitionQueue

RECORD_FIELDS: Final = 4
"""The items of one record in `PendingBatch.fields`."""
FAILED_BATCHES_KEPT: Final = 16
"""Failed batches kept in order to report the first error that was not awaited. Others are only counted."""


class Ack(NamedTuple):
    """The acknowledgement of one record, which says where it was written."""

    topic: str
    partition: int
    offset: int
    """The record's position in its partition, or -1 with `acks="none"`, where it is unknown."""
    timestamp: int
    """The record's timestamp, in milliseconds since the Unix epoch (UTC)."""


class Columns(NamedTuple):
    """Records as columns of equal length. A single timestamp applies to all records."""

    values: Sequence[bytes | None]
    keys: Sequence[bytes | None] | None
    headers: Sequence[Headers] | None
    timestamps: Sequence[int] | int


class Position(NamedTuple):
    """The producer id and sequence number under which the fast path has sent a batch, in producer epoch 0."""

    producer_id: int
    sequence: int


class BatchState(enum.Enum):
    """The state of a batch's delivery.

    A batch that was settled at its deadline stays SENT until its attempt is answered or lost: the queue has
    to know whether the batch's sequence numbers were used.
    """

    OPEN = "open"
    """Accepts records."""
    READY = "ready"
    """Closed, without a sequence number."""
    SENT = "sent"
    """One attempt is in flight."""
    WAITING = "waiting"
    """Waits to be sent again, with the same sequence number."""
    RESEQUENCE = "resequence"
    """Certainly not in the log, and waits for a new sequence number."""
    ACKED = "acked"
    GIVEN_UP = "given_up"
    """Given up, with no attempt in flight."""


# Before Python 3.12, looking up an enum's member takes as long as three calls.
OPEN, READY, SENT, WAITING, RESEQUENCE, ACKED, GIVEN_UP = BatchState


class PendingBatch:
    """One batch of a partition queue, and the result that its records' senders wait for."""

    # Most batches never set these fields.
    position: Position | None = None
    """Set if the batch was adopted from the fast path. The batch may be in the log under this producer id
    and sequence number, and so must keep them.
    """
    is_hashed = False
    """After encoding: whether the topic's `key_hash` has chosen the partition for a record (rule 84)."""
    is_misplaced = False
    """Whether the broker has rejected its sequence number for good, because the topic has grown (rule 86)."""
    unknown = False
    """Whether some attempt may be in the log, or may still get there. Only a growth resets it (rules 8 and
    86).
    """
    last_error: MillpondError | None = None
    """The error of the last attempt."""
    acked_epoch = 0
    """The leader epoch in which the batch was acknowledged. Only set while `Sender.acked_in` is kept."""
    reported = False
    """Whether `send_many` awaits the whole batch. That counts as a claim of every record."""
    tally: UnawaitedFailures | None = None
    """Once the batch has failed: the counter that includes its unclaimed records."""
    refusal: MillpondError | None = None
    """The error with which the broker refused some of the records, until the batch is split."""
    separations = 0
    """How often the batch, or a part of it, was halved because a refusal named no record."""
    parts: list[PendingBatch] | None = None
    """After a split (see `separating` and `outdated`), the batches that carry the records. This batch is
    settled once all its parts are.
    """
    places: dict[int, tuple[PendingBatch, int]]
    """After a split, each record's part and its index in that part, by original index."""
    root: PendingBatch | None = None
    """The original batch, if this is a part of one. Deliveries refer to the original."""
    indexes: Sequence[int] = ()
    """The indexes of this part's records in the original batch."""

    def __init__(self, queue: PartitionQueue, number: int, created_at: float, deadline: float) -> None:
        self.queue = queue
        self.number = number
        """Numbers the batches of a producer in order of creation."""
        self.created_at = created_at
        self.deadline = deadline
        """When the delivery timeout of its first record ends."""
        self.sent_at = created_at
        """The time of the latest attempt."""
        self.state = OPEN
        self.patience_s = math.inf
        """How long the batch waits for an avoided broker before it may move to another partition even behind
        records that were sent later (see `diverting`). Infinite if the batch must stay in its partition.
        """
        self.filled_at = number
        """The number of the producer's newest batch when this batch got its last record. Batches with a
        higher `number` have only records that were sent later.
        """
        self.leased = 0
        """Bytes of the buffer that the batch holds."""
        self.left = 0
        """Leased bytes that no record uses yet. This is its reservation (see `accumulator`)."""
        self.fields: list[Any] = []
        """The value, key, headers and timestamp of each record that was added singly. One flat list takes a
        record atomically, needs no object per record, and is sliced into columns.
        """
        self.placed_by = 0
        """How many partitions the topic had when the records were placed (rule 86)."""
        self.chosen: list[int] = []
        """The indexes of the keyed records whose partition the program has chosen. They never move."""
        self.times: Sequence[int] | int = 0
        """After encoding: the timestamp of each record, or one for all."""
        self.columns: Columns | None = None
        """The records of a batch that got them all at once: from `send_many`, the fast path, or a split."""
        self.count = 0
        """The number of records, once the batch is closed."""
        self.encoded: bytes | None = None
        self.base_sequence = -1
        """The sequence number of the first record; -1 while the batch has none."""
        self.attempt = 0
        """The id of the latest attempt. 0: it was never sent."""
        self.settled = False
        self.acked_base_offset = -1
        """The offset of the first record; -1 unless a broker has acknowledged this batch."""
        self.error: MillpondError | None = None
        self.waiters: dict[Callable[[], None], None] = {}
        """Callbacks that are called once, when the batch is settled."""
        self.claims: dict[int, int] = {}
        """By record index: how many callers await the record, or have received its result."""

    def __len__(self) -> int:
        if self.state is not OPEN:
            return self.count
        return len(self.fields) // RECORD_FIELDS

    @property
    def size_bytes(self) -> int:
        """Bytes of the buffer that its records use, overhead included."""
        return self.leased - self.left

    @property
    def carriers(self) -> Sequence[PendingBatch]:
        """The batches that carry its records: its parts, or else the batch itself."""
        return self.parts or (self,)

    @property
    def delay_cause(self) -> MillpondError | None:
        """Why the batch is not acknowledged yet, if that is known."""
        queue = self.queue
        if self.last_error is None and queue.broker is None:
            return NotLeader(topic=queue.topic, partition=queue.partition)
        return self.last_error or queue.last_error

    @property
    def awaited_broker(self) -> str:
        """Names the broker that the batch waits for; empty if it is settled, or no leader is known."""
        queue = self.queue
        if queue.broker is None or self.settled:
            return ""
        leader = f"broker {queue.broker}, the leader of {queue.topic}-{queue.partition}"
        if self.state is SENT:
            return f"{leader}, has not answered"
        again = " again" if self.unknown else ""
        return f"still waiting to send{again} to {leader}"

    def late(self, timeout: float, outcome: Outcome = Outcome.UNKNOWN) -> DeliveryTimeout:
        """Return the DeliveryTimeout for a wait of `timeout` seconds, with the cause of the delay."""
        error = caused(DeliveryTimeout(timeout=timeout, outcome=outcome), self.delay_cause)
        error.reason = error.reason or self.awaited_broker
        return error

    # --- filling ----------------------------------------------------------------------------------------

    def close(self) -> None:
        """Accept no more records."""
        assert self.state is OPEN, "a batch is closed once"
        self.left = 0
        self.count = len(self.fields) // RECORD_FIELDS if self.columns is None else len(self.columns.values)
        self.state = READY

    # --- separating ---------------------------------------------------------------------------------------

    def records(self) -> Columns:
        """Return the records, decoding them if the batch is encoded already."""
        if self.encoded is None:
            return Columns(*self._columns())
        decoded = decode_batch(parse_batch(self.encoded))
        return Columns(decoded.values, decoded.keys, decoded.headers, decoded.timestamps)

    def replace_by(self, parts: list[PendingBatch]) -> None:
        """Replace this batch by `parts`, which together have all of its records.

        If this batch is a part itself, the new parts take its place in the original batch.
        """
        root = self.root or self
        if root.parts is None:
            root.places = {}
        root.parts = [part for part in root.parts or () if part is not self] + parts
        for part in parts:
            root.places.update({index: (part, at) for at, index in enumerate(part.indexes)})
        self.fields = []
        self.columns = None
        self.encoded = None

    def _copy_claims(self, root: PendingBatch) -> None:
        """Copy the claims of its records from the original batch, where callers registered them."""
        claims = root.claims
        self.claims = {at: claims[index] for at, index in enumerate(self.indexes) if index in claims}
        self.reported = root.reported

    # --- encoding ---------------------------------------------------------------------------------------

    def encode(self, codec: Codec, *, is_transactional: bool = False) -> bytes:
        """Return the encoded batch, with its queue's identity and its current sequence number."""
        producer_id, epoch = self.queue.identity or (ANONYMOUS.producer_id, ANONYMOUS.epoch)
        if self.encoded is None:
            _, keys, _, self.times = columns = self._columns()
            self.is_hashed = keys is not None and (not self.chosen or self._has_hashed(keys))
            producer = producer_id, epoch, self.base_sequence
            self.encoded = pack_batch(columns, codec, producer, is_transactional=is_transactional)
            self.fields = []
            self.columns = None
            return self.encoded
        previous = parse_header(self.encoded)
        header = previous._replace(
            producer_id=producer_id, producer_epoch=epoch, base_sequence=self.base_sequence
        )
        if header != previous:  # the batch was renumbered since its last attempt
            self.encoded = bytes(seal(header, memoryview(self.encoded)[HEADER_BYTES:]).data)
        return self.encoded

    def _has_hashed(self, keys: Sequence[bytes | None]) -> bool:
        if len(self.chosen) == len(keys):
            return False
        chosen = set(self.chosen)
        return any(key is not None and index not in chosen for index, key in enumerate(keys))

    def _columns(self) -> RecordColumns:
        """Return the records of a batch that is not encoded yet. A column without content is None."""
        if self.columns is not None:
            return self.columns
        fields = self.fields
        if self.count == 1:
            value, key, headers, timestamp = fields
            has_headers = headers is not NO_HEADERS and headers
            return (value,), None if key is None else (key,), (headers,) if has_headers else None, timestamp
        keys = fields[1::RECORD_FIELDS]
        headers = fields[2::RECORD_FIELDS]
        times = fields[3::RECORD_FIELDS]
        count = len(times)
        return (
            fields[::RECORD_FIELDS],
            None if keys[0] is None and keys.count(None) == count else keys,
            None if headers == [NO_HEADERS] * count else headers,  # stops at the first difference
            times[0] if times[0] == times[-1] and times.count(times[0]) == count else times,
        )

    def timestamps(self) -> Sequence[int]:
        """The timestamps of all records. Only after encoding."""
        return [self.times] * self.count if isinstance(self.times, int) else self.times

    def timestamp(self, index: int) -> int:
        """The timestamp of one record. Only after encoding."""
        return self.times if isinstance(self.times, int) else self.times[index]

    # --- the end ----------------------------------------------------------------------------------------

    def settle(self, base_offset: int, error: MillpondError | None) -> None:
        """Set the final result: acknowledged, or failed with `error`. Wakes all waiters."""
        assert not self.settled, "a batch is settled once"
        if self.root is not None:
            self._copy_claims(self.root)
        self.acked_base_offset = base_offset
        self.error = error
        self.settled = True
        self.fields = []
        self.columns = None
        self.encoded = None
        if waiters := self.waiters:
            self.waiters = {}
            for wake in waiters:
                wake()

    def ack(self, index: int) -> Ack:
        """Return the acknowledgement of one record, or raise a copy of the batch's error.

        It is a copy because each `raise` adds to an exception's traceback.
        """
        assert self.settled, "only a settled batch has results"
        if self.parts is not None:
            part, at = self.places[index]
            return part.ack(at)
        if self.error is not None:
            raise copy_of(self.error)
        offset = -1 if self.acked_base_offset < 0 else self.acked_base_offset + index
        return Ack(self.queue.topic, self.queue.partition, offset, self.timestamp(index))

    def claim(self, index: int) -> None:
        """Register that a caller awaits this record, so that its failure does not count as unawaited.

        After a split, the claims stay with the original batch until the record's part is settled and copies
        them.
        """
        if self.parts is not None:
            part, at = self.places[index]
            if part.settled:
                part.claim(at)
                return
        claims = self.claims.get(index, 0)
        self.claims[index] = claims + 1
        if not claims and self.tally is not None:
            self.tally.count -= 1

    def unclaim(self, index: int) -> None:
        """Undo `claim` for a caller that stopped waiting."""
        if self.parts is not None:
            part, at = self.places[index]
            if part.settled:
                part.unclaim(at)
                return
        self.claims[index] -= 1
        if not self.claims[index]:
            del self.claims[index]
            if self.tally is not None:
                self.tally.count += 1

    def release_report(self) -> None:
        """Undo `reported`, because `send_many` has stopped waiting. Failures then count as unawaited."""
        if self.reported:
            self.reported = False
            if self.tally is not None:
                self.tally.count += self.unclaimed
            for part in self.parts or ():
                part.release_report()

    @property
    def unclaimed(self) -> int:
        """The number of records that no caller awaits."""
        return 0 if self.reported else self.count - len(self.claims)


class UnawaitedFailures:
    """Counts the failed records that no caller awaits. The pipeline starts a new count after it has raised
    them as DeliveryFailed.
    """

    def __init__(self) -> None:
        self.count = 0
        self._first: list[PendingBatch] = []

    def add(self, batch: PendingBatch) -> None:
        """Add a failed batch."""
        batch.tally = self
        self.count += batch.unclaimed
        if len(self._first) < FAILED_BATCHES_KEPT:
            self._first.append(batch)

    def first(self) -> MillpondError:
        """Return the error of the first kept batch with an unclaimed record, or else of the first batch."""
        unclaimed = (batch for batch in self._first if batch.unclaimed)
        error = next(unclaimed, self._first[0]).error
        assert error is not None, "only failed batches are added"
        return copy_of(error)


def copy_of(error: MillpondError) -> MillpondError:
    """Return a new error with the same facts and cause, to be raised once."""
    duplicate = copy.copy(error)
    duplicate.__cause__ = error.__cause__
    return duplicate
