"""Decides conditional writes against the index, and makes their batches (rules K3 to K5).

A client sends its writes for a partition in numbered *rounds*. The writes of a round that succeed are
appended as *runs*: batches of writes that were next to each other in the round. The sequence number of a
batch encodes its round, and the position of its first write there. So the producer state of any replica tells
which writes of a writer's latest round are in the log, even after compaction has removed them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple

from millpond.wire.companions import EXPIRES
from millpond.wire.errors import MillpondError, RecordTooLarge
from millpond.wire.jobs import OWNED_VERSION, owned_job_error
from millpond.wire.keys import KEEPS_EXPIRY, ROUND_WRITES_MAX, KeyOutcome, KeyResult, KeyWrite
from millpond.wire.records.batch import ANONYMOUS, BODY_BYTES_MAX, Batch, DecodedBatch, Producer, encode_batch
from millpond.wire.records.compacted import rewritten
from millpond.wire.records.compression import Codec
from millpond.wire.records.header import BatchHeader
from millpond.wire.records.record import NO_HEADERS, Headers
from millpond_broker.core.keys.entries import NEVER
from millpond_broker.core.keys.index import Changes, KeyIndex, digest_of
from millpond_broker.core.storage.producer_state import BATCHES_REMEMBERED, Producers

RUNS_MAX: Final = BATCHES_REMEMBERED - 1
"""The most runs in one round. A partition's producer state must remember all of them, and the fence."""
_ROUND_SEQUENCES: Final = 1024
"""How many sequence numbers each round has."""
_FENCE: Final = _ROUND_SEQUENCES - 1
"""The position in a round of its *fence*: the empty batch that ends a round whose results were lost
(rule K4).
"""
_ROW_BYTES: Final = 64
"""The most that a write takes in a batch besides its key and value: lengths, and the header of its expiry."""
_TOMBSTONES_BYTES_MAX: Final = 256 << 10
_TOMBSTONES_MAX: Final = 1000

assert ROUND_WRITES_MAX <= _FENCE, "no write has the position of the fence"


class Decision(NamedTuple):
    """What becomes of some writes."""

    runs: list[range]
    """The runs to append, each as a range of positions among the writes."""
    others: list[KeyResult]
    """The results of all other writes, without values. Their ids are their positions plus `first_id`."""


def current(result_id: int, outcome: KeyOutcome, entry: tuple[int, int]) -> KeyResult:
    """Return a result with the version and the expiry in a key's `entry`, still without the value."""
    version, expires_ms = entry
    return KeyResult(result_id, outcome, version, 0 if expires_ms == NEVER else max(1, expires_ms))


def with_kept_expiry(write: KeyWrite, index: KeyIndex, now_ms: int) -> KeyWrite:
    """Give a write that keeps its key's expiry the time to live that is left."""
    if write.ttl_ms != KEEPS_EXPIRY:
        return write
    _, expires_ms = index.entries.get(digest_of(write.key))
    return write._replace(ttl_ms=0 if expires_ms == NEVER else max(1, expires_ms - now_ms))


def decide(
    writes: Sequence[KeyWrite],
    index: KeyIndex,
    *,
    first_id: int,
    keys_max: int,
    too_many: Callable[[], MillpondError],
    record_bytes_max: int = BODY_BYTES_MAX,
    bytes_max: int = BODY_BYTES_MAX,
) -> Decision:
    """Decide writes in order, as if each accepted one were appended at once.

    The caller must have appended the tombstones of the expired keys among them. The accepted writes take up
    to `bytes_max` together, unless there is only one. A write that does not fit gets the outcome AGAIN, and
    goes into the next round. The first write never does.
    """
    runs: list[range] = []
    others: list[KeyResult] = []
    # For each key that an accepted write names: whether the key exists afterwards.
    accepted: dict[bytes, bool] = {}
    # The keys with a write that goes into the next round. Their later writes must not overtake it.
    deferred: set[bytes] = set()
    room = keys_max - index.weight
    for position, (key, value, if_version_alone, _, after_write, _) in enumerate(writes):
        digest = digest_of(key)
        result_id = first_id + position
        entry = index.entries.get(digest)
        is_repeated = digest in accepted
        # How the write changes the number of keys: 1, 0 or -1.
        added = (value is not None) - accepted.get(digest, entry[0] > 0)
        continues = bool(runs) and runs[-1].stop == position
        if_version = after_write if continues and after_write is not None else if_version_alone
        size_bytes = len(key) + len(value or b"")
        if size_bytes > record_bytes_max:
            too_large = RecordTooLarge(size_bytes=size_bytes, limit_bytes=record_bytes_max)
            others.append(KeyResult(result_id, KeyOutcome.FAILED, error=too_large))
        # Only the owner of jobs may replace a protected record (rule J9).
        elif if_version == OWNED_VERSION or (
            if_version in (None, entry[0]) and index.jobs.is_protected(entry[0])
        ):
            others.append(KeyResult(result_id, KeyOutcome.FAILED, error=owned_job_error()))
        # The write waits behind a deferred write of its key, or its condition needs the version of a write
        # that has no offset yet.
        elif digest in deferred or (if_version is not None and is_repeated):
            deferred.add(digest)
            others.append(KeyResult(result_id, KeyOutcome.AGAIN))
        elif if_version is not None and index.is_locked(digest):
            others.append(KeyResult(result_id, KeyOutcome.LOCKED))
        elif if_version is not None and if_version != entry[0]:
            others.append(current(result_id, KeyOutcome.CONFLICT, entry))
        elif added > 0 >= room:
            others.append(KeyResult(result_id, KeyOutcome.FAILED, error=too_many()))
        elif (not continues and len(runs) == RUNS_MAX) or (runs and size_bytes + _ROW_BYTES > bytes_max):
            deferred.add(digest)
            others.append(KeyResult(result_id, KeyOutcome.AGAIN))
        else:
            runs.append(range(runs.pop().start if continues else position, position + 1))
            accepted[digest] = value is not None
            room -= added
            bytes_max -= size_bytes + _ROW_BYTES
    return Decision(runs, others)


def batch_of(writes: Sequence[KeyWrite], now_ms: int, producer: Producer = ANONYMOUS) -> Batch:
    """Encode writes. Their times to live count from `now_ms`."""
    keys, values, _, ttls, _, _ = zip(*writes, strict=True)
    headers = None
    if any(ttls):
        by_ttl = {ttl: Headers.from_items(((EXPIRES, b"%d" % (now_ms + ttl)),)) for ttl in set(ttls)}
        headers = [by_ttl[ttl] if ttl else NO_HEADERS for ttl in ttls]
    return encode_batch(values, now_ms, keys=keys, headers=headers, producer=producer)


def changes_of(writes: Sequence[KeyWrite], now_ms: int) -> Changes:
    """Return the changes that the index would read from `batch_of(writes, now_ms)`."""
    changes: list[tuple[bytes, int | None, None]] = []
    for write in writes:
        expires_ms = now_ms + write.ttl_ms if write.ttl_ms else NEVER
        changes.append((write.key, None if write.value is None else expires_ms, None))
    return changes


def tombstones(keys: Sequence[bytes], now_ms: int, bytes_max: int = BODY_BYTES_MAX) -> Iterator[Batch]:
    """Yield the batches that delete these keys. A batch takes up to `bytes_max`, unless it has only one
    key.
    """
    taken: list[bytes] = []
    size_bytes = 0
    bytes_max = min(bytes_max, _TOMBSTONES_BYTES_MAX)
    for key in keys:
        if taken and (size_bytes + len(key) + _ROW_BYTES > bytes_max or len(taken) == _TOMBSTONES_MAX):
            yield encode_batch([None] * len(taken), now_ms, keys=taken)
            taken = []
            size_bytes = 0
        taken.append(key)
        size_bytes += len(key) + _ROW_BYTES
    if taken:
        yield encode_batch([None] * len(taken), now_ms, keys=taken)


class Round(NamedTuple):
    """Names one round of a writer in a partition."""

    writer_id: int
    number: int

    def producer(self, position: int) -> Producer:
        """Return the producer fields of the batch that begins with the write at this position."""
        return Producer(self.writer_id, 0, self.number * _ROUND_SEQUENCES + position)

    def _latest_sequence(self, producers: Producers) -> int:
        """Return the writer's latest sequence number in the log, counted from the beginning of this round. It
        is negative if the log has nothing of this round or a later one.
        """
        state = producers.get(self.writer_id)
        return -1 if state is None else state.batches[-1].last_sequence - self.producer(0).base_sequence

    def has_begun(self, producers: Producers) -> bool:
        """Whether the log has a batch of this round or a later one. If so, the round's writes must be
        refused.
        """
        return self._latest_sequence(producers) >= 0

    def fence(self, producers: Producers) -> Batch | None:
        """Return the round's fence: the empty batch after which nothing of this round is written. None if the
        log already has the fence, or a later round.
        """
        if self._latest_sequence(producers) >= _FENCE:
            return None
        header = BatchHeader(0, 0, -1, 0, 0, 0, 0, 0, 0, *self.producer(_FENCE), 0)
        return rewritten(header, DecodedBatch([], None, None, [], []), Codec.NONE)

    def results(self, producers: Producers, first_id: int, count: int) -> Iterator[KeyResult]:
        """Yield what became of the `count` writes of this round: WRITTEN for those in the log, AGAIN for the
        others. The log must have the round's fence.
        """
        state = producers.get(self.writer_id)
        first = self.producer(0).base_sequence
        position = 0
        for seen in () if state is None else state.batches:
            start = seen.first_sequence - first
            stop = seen.last_sequence - first + 1
            if position <= start < stop <= count:
                if position < start:
                    yield KeyResult(first_id + position, KeyOutcome.AGAIN, more=start - position - 1)
                yield KeyResult(
                    first_id + start, KeyOutcome.WRITTEN, seen.base_offset + 1, more=stop - start - 1
                )
                position = stop
        if position < count:
            yield KeyResult(first_id + position, KeyOutcome.AGAIN, more=count - position - 1)
