"""A producer's batch of records for one partition, from the first record to its acknowledgement or failure.

A batch is *settled* once it is acknowledged or has failed. Its records share that result, so the awaitable
that a send returns (`Delivery`) is only a batch and an index. The invariants:

- A batch is settled once. It then releases its records, and keeps only what the results need.
- The records are in one form at a time: `values`, `rows`, `columns` or `encoded`.
- Every failure reaches the program. A caller that awaits a record *claims* it. Failed records without a claim
  are counted in `UnawaitedFailures`, which the next `flush` or `close` raises.

`accumulator` creates and fills batches, `partition_queue` changes their state, and `sender` encodes them.
"""

from __future__ import annotations

import copy
import enum
import math
from bisect import bisect_right
from collections.abc import Callable, Sequence
from itertools import repeat
from operator import is_not
from typing import TYPE_CHECKING, Final, NamedTuple

from millpond.wire.batch import Batch, Producer, decode_batch, encode_batch, seal
from millpond.wire.compression import Codec
from millpond.wire.errors import DeliveryTimeout, MillpondError, NotLeader, Outcome, caused
from millpond.wire.header import HEADER_BYTES
from millpond.wire.record import NO_HEADERS, Headers

if TYPE_CHECKING:
    from millpond._core.producer.partition_queue import PartitionQueue

FAILED_BATCHES_KEPT: Final = 16
"""Failed batches kept in order to report the first error that was not awaited. Others are only counted."""


class Ack(NamedTuple):
    """The acknowledgement of one record: its partition, its offset and its timestamp (ms UTC).

    With acks="none" the offset is unknown, and -1.
    """

    topic: str
    partition: int
    offset: int
    timestamp: int


Row = tuple[bytes | None, bytes | None, Headers, int]
"""Value, key, headers and timestamp of one record. A named tuple would take several times as long to make."""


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


class PendingBatch:
    """One batch of a partition queue, and the result that its records' senders wait for."""

    __slots__ = (
        "acked_base_offset",
        "acked_epoch",
        "attempt",
        "base_sequence",
        "claims",
        "columns",
        "count",
        "created_at",
        "deadline",
        "encoded",
        "error",
        "filled_at",
        "indexes",
        "last_error",
        "leased",
        "left",
        "number",
        "parts",
        "patience_s",
        "places",
        "position",
        "queue",
        "refusal",
        "reported",
        "root",
        "rows",
        "separations",
        "settled",
        "stamps",
        "state",
        "tally",
        "unknown",
        "values",
        "waiters",
    )

    def __init__(self, queue: PartitionQueue, number: int, created_at: float, deadline: float) -> None:
        self.queue = queue
        self.number = number
        """Numbers the batches of a producer in order of creation."""
        self.created_at = created_at
        self.deadline = deadline
        """When the delivery timeout of its first record ends."""
        self.state = BatchState.OPEN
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
        """Leased bytes that no record uses yet. Only a hot batch (see `accumulator`) has any."""
        self.values: list[bytes | None] = []
        """Records that have only a value. Empty if `rows` or `columns` holds the records."""
        self.stamps: list[tuple[int, int]] = []
        """(index, ms) for each run of records with one timestamp: the records from that index on have that
        time. Before encoding this describes only `values`; afterwards, the records of any batch.
        """
        self.rows: list[Row] | None = None
        """The records, once any of them has a key, headers or a timestamp of its own."""
        self.columns: Columns | None = None
        """The records of a batch that got them all at once: from `send_many`, the fast path, or a split."""
        self.count = 0
        """The number of records, once the batch is closed."""
        self.encoded: Batch | None = None
        self.base_sequence = -1
        """The sequence number of the first record; -1 while the batch has none."""
        self.position: Position | None = None
        """Set if the batch was adopted from the fast path. The batch may be in the log under this producer id
        and sequence number, and so must keep them.
        """
        self.attempt = 0
        """The id of the latest attempt. 0: it was never sent."""
        self.unknown = False
        """Whether some attempt may be in the log, or may still get there. Never reset (rule 8)."""
        self.last_error: MillpondError | None = None
        """The error of the last attempt."""
        self.settled = False
        self.acked_base_offset = -1
        """The offset of the first record; -1 unless a broker has acknowledged this batch."""
        self.acked_epoch = 0
        """The leader epoch in which the batch was acknowledged. Only set while `Sender.acked_in` is kept."""
        self.error: MillpondError | None = None
        self.waiters: dict[Callable[[], None], None] = {}
        """Callbacks that are called once, when the batch is settled."""
        self.claims: dict[int, int] = {}
        """By record index: how many callers await the record, or have received its result."""
        self.reported = False
        """Whether `send_many` awaits the whole batch. That counts as a claim of every record."""
        self.tally: UnawaitedFailures | None = None
        """Once the batch has failed: the counter that includes its unclaimed records."""
        self.refusal: MillpondError | None = None
        """The error with which the broker refused some of the records, until the batch is split."""
        self.separations = 0
        """How often the batch, or a part of it, was halved because a refusal named no record."""
        self.parts: list[PendingBatch] | None = None
        """After a split (see `separating`), the batches that carry the records. This batch is settled once
        all its parts are.
        """
        self.places: dict[int, tuple[PendingBatch, int]] = {}
        """After a split, each record's part and its index in that part, by original index."""
        self.root: PendingBatch | None = None
        """The original batch, if this is a part of one. Deliveries refer to the original."""
        self.indexes: list[int] = []
        """The indexes of this part's records in the original batch."""

    def __len__(self) -> int:
        if self.state is not BatchState.OPEN:
            return self.count
        return len(self.values) if self.rows is None else len(self.rows)

    @property
    def size_bytes(self) -> int:
        """Bytes of the buffer that its records use, overhead included."""
        return self.leased - self.left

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
        if self.state is BatchState.SENT:
            return f"{leader}, has not answered"
        again = " again" if self.unknown else ""
        return f"still waiting to send{again} to {leader}"

    def late(self, timeout: float, outcome: Outcome = Outcome.UNKNOWN) -> DeliveryTimeout:
        """Return the DeliveryTimeout for a wait of `timeout` seconds, with the cause of the delay."""
        error = caused(DeliveryTimeout(timeout=timeout, outcome=outcome), self.delay_cause)
        error.reason = error.reason or self.awaited_broker
        return error

    # --- filling ----------------------------------------------------------------------------------------

    def stamp(self, now_ms: int) -> None:
        """Set the timestamp of the values that are added from now on."""
        if not self.stamps or self.stamps[-1][1] != now_ms:
            self.stamps.append((len(self.values), now_ms))

    def to_rows(self) -> list[Row]:
        """Convert the records to rows, which can have keys, headers and timestamps of their own."""
        if self.rows is None:
            times = self._timestamps_of_values() if self.values else []
            rows: list[Row] = list(zip(self.values, repeat(None), repeat(NO_HEADERS), times))
            # An interrupt between these two assignments loses nothing, since `rows` takes precedence over
            # `values`.
            self.rows = rows
            self.values = []
        return self.rows

    def close(self) -> None:
        """Accept no more records."""
        assert self.state is BatchState.OPEN, "a batch is closed once"
        self.count = len(self.columns.values if self.columns is not None else self.rows or self.values)
        self.state = BatchState.READY

    # --- separating ---------------------------------------------------------------------------------------

    def records(self) -> Columns:
        """Return the records, decoding them if the batch is encoded already."""
        if self.encoded is None:
            return self._columns()
        decoded = decode_batch(self.encoded)
        return Columns(decoded.values, decoded.keys, decoded.headers, decoded.timestamps)

    def replace_by(self, parts: list[PendingBatch]) -> None:
        """Replace this batch by `parts`, which together have all of its records.

        If this batch is a part itself, the new parts take its place in the original batch.
        """
        root = self.root or self
        root.parts = [part for part in root.parts or () if part is not self] + parts
        for part in parts:
            root.places.update({index: (part, at) for at, index in enumerate(part.indexes)})
        self.values = []
        self.rows = None
        self.columns = None
        self.encoded = None

    def _copy_claims(self, root: PendingBatch) -> None:
        """Copy the claims of its records from the original batch, where callers registered them."""
        claims = root.claims
        self.claims = {at: claims[index] for at, index in enumerate(self.indexes) if index in claims}
        self.reported = root.reported

    # --- encoding ---------------------------------------------------------------------------------------

    def encode(self, codec: Codec, producer: Producer, *, is_transactional: bool = False) -> Batch:
        """Return the encoded batch, with this position in the producer's sequence."""
        assert self.count > 0, "an empty batch is not sent"
        if self.encoded is None:
            columns = self._columns()
            self.encoded = encode_batch(
                columns.values,
                columns.timestamps,
                keys=columns.keys,
                headers=columns.headers,
                codec=codec,
                producer=producer,
                is_transactional=is_transactional,
            )
            self._keep_only_timestamps(columns.timestamps)
        elif _producer_of(self.encoded) != producer:
            # The batch was renumbered since its last attempt. Only its header and checksum change.
            header, data = self.encoded
            changed = header._replace(
                producer_id=producer.producer_id,
                producer_epoch=producer.epoch,
                base_sequence=producer.base_sequence,
            )
            self.encoded = seal(changed, memoryview(data)[HEADER_BYTES:])
        return self.encoded

    def _columns(self) -> Columns:
        """Return the records of a batch that is not encoded yet. A column without content is None."""
        if self.columns is not None:
            return self.columns
        if self.rows is None:
            times = self.stamps[0][1] if len(self.stamps) == 1 else self._timestamps_of_values()
            return Columns(self.values, None, None, times)
        values, keys, headers, timestamps = zip(*self.rows, strict=True)
        # These tests compare by identity with `map`, so that no Python code runs for each record.
        has_keys = any(map(is_not, keys, repeat(None)))
        has_headers = any(map(is_not, headers, repeat(NO_HEADERS))) and any(headers)
        has_one_timestamp = timestamps.count(timestamps[0]) == len(timestamps)
        return Columns(
            values,
            keys if has_keys else None,
            headers if has_headers else None,
            timestamps[0] if has_one_timestamp else timestamps,
        )

    def _timestamps_of_values(self) -> list[int]:
        """Expand `stamps` to one timestamp for each item of `values`."""
        times: list[int] = []
        ends = [index for index, _ in self.stamps[1:]] + [len(self.values)]
        for (start, now_ms), end in zip(self.stamps, ends, strict=True):
            times += [now_ms] * (end - start)
        return times

    def _keep_only_timestamps(self, timestamps: Sequence[int] | int) -> None:
        """Release the records after encoding, but keep their timestamps, which are part of each Ack."""
        if isinstance(timestamps, int):
            self.stamps = [(0, timestamps)]
        elif self.rows is not None or self.columns is not None:
            self.stamps = []
            for index, timestamp in enumerate(timestamps):
                if not self.stamps or self.stamps[-1][1] != timestamp:
                    self.stamps.append((index, timestamp))
        self.values = []
        self.rows = None
        self.columns = None

    def timestamps(self) -> list[int]:
        """The timestamps of all records. Only after encoding."""
        ends = [index for index, _ in self.stamps[1:]] + [self.count]
        times: list[int] = []
        for (start, at), end in zip(self.stamps, ends, strict=True):
            times += [at] * (end - start)
        return times

    def timestamp(self, index: int) -> int:
        """The timestamp of one record. Only after encoding."""
        start, last_ms = self.stamps[-1]
        if index >= start:
            return last_ms
        _, at_ms = self.stamps[bisect_right(self.stamps, index, key=_index_of) - 1]
        return at_ms

    # --- the end ----------------------------------------------------------------------------------------

    def settle(self, base_offset: int, error: MillpondError | None) -> None:
        """Set the final result: acknowledged, or failed with `error`. Wakes all waiters."""
        assert not self.settled, "a batch is settled once"
        if self.root is not None:
            self._copy_claims(self.root)
        self.acked_base_offset = base_offset
        self.error = error
        self.settled = True
        self.values = []
        self.rows = None
        self.columns = None
        self.encoded = None
        waiters = self.waiters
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


def _producer_of(batch: Batch) -> Producer:
    header = batch.header
    return Producer(header.producer_id, header.producer_epoch, header.base_sequence)


def _index_of(stamp: tuple[int, int]) -> int:
    return stamp[0]


def copy_of(error: MillpondError) -> MillpondError:
    """Return a new error with the same facts and cause, to be raised once."""
    duplicate = copy.copy(error)
    duplicate.__cause__ = error.__cause__
    return duplicate
