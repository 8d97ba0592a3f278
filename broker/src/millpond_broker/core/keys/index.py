"""The key index of one log: the version and the expiry of each key, as of the end of the log (rule K1).

The index is derived from the batches in order. Values stay in the log. Records of open transactions
wait beside the index until their markers come, and *lock* their keys meanwhile.

Batches are applied in short steps, so that the caller decides when to yield to other work. `storage.keys`
feeds the index from the log. `keys.leader` and `millpond.embedded.keys` answer requests from it.
"""

from __future__ import annotations

from array import array
from collections.abc import Collection, Iterable, Iterator, Sequence
from hashlib import blake2b
from itertools import islice
from typing import Final

from millpond.wire.companions import EXPIRES
from millpond.wire.errors import CorruptBatch, UnsupportedFormat
from millpond.wire.job_index import JobIndex
from millpond.wire.jobs import MARK
from millpond.wire.records.batch import Batch
from millpond.wire.records.header import Attributes, BatchHeader
from millpond.wire.records.slices import Slices, few_keys_with_headers
from millpond_broker.core.keys.entries import DELETED, DIGEST_BYTES, NEVER, KeyEntries
from millpond_broker.core.transactions.log import LogTransactions, Transaction, is_commit_marker

STEP_RECORDS: Final = 256
"""The records of one step, which takes about a millisecond."""
_BATCH_RECORDS: Final = 4
"""The fixed cost of applying a batch, counted in records."""
_LOCKED_WEIGHT: Final = 8
"""A key in an open transaction takes the memory of this many others."""
_OF_TRANSACTION: Final = Attributes.TRANSACTIONAL | Attributes.CONTROL
_EXPIRES: Final = EXPIRES.encode()
_MARK: Final = MARK.encode()
_EXPIRY_DIGITS_MAX: Final = 18
_EXPIRY_MS_LIMIT: Final[int] = 10**_EXPIRY_DIGITS_MAX
_EMPTY_HASH: Final = blake2b(digest_size=DIGEST_BYTES)
"""Copying this is quicker than setting up a hash."""

_Change = tuple[bytes, int, int, bytes | None]
"""What one record changes: the digest of its key, its version, its expiry, and its `MARK` header. Only
records that the owner of jobs has written have that header.
"""


Changes = Sequence[tuple[bytes, int | None, bytes | None]]
"""For each record of a batch: its key, when that expires (None if the record deletes it), and its `MARK`."""


def digest_of(key: bytes) -> bytes:
    """Return the hash that stands for a key in the index. It is long enough that collisions are not
    handled.
    """
    state = _EMPTY_HASH.copy()
    state.update(key)
    return state.digest()


class KeyIndex:
    """The index of a log up to `end`. Its answers are not valid while it `is_busy`."""

    def __init__(self, log_start: int) -> None:
        self.end = log_start
        """All batches below this offset are applied."""
        self.deleted_end = 0
        """The offset after the latest tombstone. That a key is absent is certain once the log is committed up
        to here.
        """
        self.step_records = STEP_RECORDS
        self.batch_bytes = 0
        """The mean size of the batches that were read last, for the reader of the log."""
        self.entries = KeyEntries()
        self.jobs: Final = JobIndex()
        """The marks of the current records, in an app's state topic (rule J1)."""
        self.watched: Collection[bytes] = ()
        """The digests whose changes are noted in `changed`."""
        self.changed: dict[bytes, None] = {}
        """The digests of watched keys that were written, or unlocked by an abort. The watcher empties it."""
        # For each open transaction, the version and expiry of its records, by digest. A record that a later
        # one has replaced is left out.
        self._undecided: dict[Transaction, dict[bytes, tuple[int, int]]] = {}
        self._steps: Iterator[None] | None = None
        """The unfinished work on the batches that `feed` got, or None."""

    @property
    def weight(self) -> int:
        """The size of the index as it counts against `keys_max`. Keys in open transactions count several
        times.
        """
        return self.entries.count + _LOCKED_WEIGHT * sum(map(len, self._undecided.values()))

    def is_locked(self, digest: bytes) -> bool:
        """Whether the key's latest record belongs to an open transaction."""
        return bool(self._undecided) and any(digest in records for records in self._undecided.values())

    def expired_among(self, keys: Iterable[bytes], now_ms: int) -> list[bytes]:
        """Return those of the keys that are due for a tombstone (rule K5).

        A locked key is never due, because the tombstone would replace the record of its transaction.
        """
        if now_ms < self.entries.next_expiry_ms:
            return []
        digests = {digest_of(key): key for key in keys}
        due = [digest for digest in digests if self.entries.get(digest)[1] <= now_ms]
        return [digests[digest] for digest in due if not self.is_locked(digest)]

    # --- storing ----------------------------------------------------------------------------------------

    @property
    def has_locks(self) -> bool:
        """Whether the index waits for the marker of a transaction."""
        return bool(self._undecided)

    def parts(self) -> Iterator[bytes]:
        """Yield the index in this machine's byte order, for `from_parts`. It must not change meanwhile."""
        assert not self.is_busy, "only whole batches are stored"
        assert not self.has_locks, "open transactions are not stored"
        yield array("q", [self.end, self.deleted_end]).tobytes()
        yield from self.entries.parts()
        yield from self.jobs.parts()

    @classmethod
    def from_parts(cls, parts: Iterator[bytes]) -> KeyIndex:
        """Make an index from what `parts` has yielded."""
        index = cls(0)
        index.end, index.deleted_end = array("q", next(parts))
        index.entries = KeyEntries.from_parts(parts)
        index.jobs.load(parts)
        return index

    def skip_to(self, later: KeyIndex) -> None:
        """Take over the content of a stored index of the same log. This one must not have served yet."""
        assert later.end > self.end, "compaction relies on the end of an index"
        self.end = later.end
        self.deleted_end = later.deleted_end
        self.entries = later.entries
        self.jobs.take_over(later.jobs)
        self._undecided = {}
        self._steps = None

    # --- applying batches -------------------------------------------------------------------------------

    @property
    def is_busy(self) -> bool:
        """Whether `work` has yet to apply some of the batches that `feed` got."""
        return self._steps is not None

    def feed(self, batches: Sequence[Batch], transactions: LogTransactions) -> None:
        """Take the batches that follow `end`, for `work` to apply. `transactions` are those of the log."""
        assert self._steps is None, "batches are applied in order"
        self._steps = self._apply(batches, transactions)

    def apply_known(self, changes: Changes, offset: int, timestamp_ms: int) -> None:
        """Apply the batch at `offset` from its known `changes`, without decoding it.

        The batch must follow `end`, and be in no transaction.
        """
        assert self._steps is None, "batches are applied in order"
        records = enumerate(changes, offset + 1)
        self._change([(digest_of(key), at, _stored_expiry(ms), mark) for at, (key, ms, mark) in records])
        self.end = offset + len(changes)
        self.jobs.latest_ms = max(self.jobs.latest_ms, timestamp_ms)

    def work(self, steps: int) -> None:
        """Go on applying batches, for at most this many steps."""
        if self._steps is not None and len([*islice(self._steps, steps)]) < steps:
            self._steps = None

    def _apply(self, batches: Sequence[Batch], transactions: LogTransactions) -> Iterator[None]:
        """Apply batches, and yield after each step. The records of a step enter together."""
        done = 0
        gathered: list[_Change] = []
        for batch in batches:
            header = batch.header
            undecided = None
            if header.attributes & _OF_TRANSACTION:  # it has to see what was written before it
                self._change(gathered)
                gathered = []
            if header.attributes & Attributes.CONTROL:
                changes = self._changes_at_marker(header)
            elif transactions.is_aborted(header):
                changes = iter(())
            else:
                changes = _changes_of(batch)
                if header.attributes & Attributes.TRANSACTIONAL:
                    name = Transaction(header.producer_id, header.producer_epoch)
                    undecided = self._undecided.setdefault(name, {}) if name in transactions.open else None
            done += _BATCH_RECORDS
            while True:
                part = list(islice(changes, max(0, self.step_records - done)))
                if undecided is None:
                    gathered += part
                else:
                    undecided |= {digest: (version, expires_ms) for digest, version, expires_ms, _ in part}
                if (done := done + len(part)) < self.step_records:
                    break
                self._change(gathered)
                gathered = []
                done = 0
                yield
            self.end = header.next_offset
            self.jobs.latest_ms = max(self.jobs.latest_ms, header.max_timestamp)
        self._change(gathered)

    def _changes_at_marker(self, header: BatchHeader) -> Iterator[_Change]:
        """End a transaction, and return the changes that take effect: its records at a commit, none at an
        abort.
        """
        records = self._undecided.pop(Transaction(header.producer_id, header.producer_epoch), {})
        if is_commit_marker(header):
            return ((digest, *record, None) for digest, record in records.items())
        self.changed |= {digest: None for digest in records if digest in self.watched}
        return iter(())

    def _change(self, changes: Sequence[_Change]) -> None:
        """Apply records that count: they are in no transaction, or in a committed one."""
        marks = []
        for _, version, expires_ms, mark in changes:
            if expires_ms == DELETED:
                self.deleted_end = max(self.deleted_end, version)
            elif mark is not None:
                marks.append((version, mark))
        if marks:  # first, since one of these records may replace another
            self.jobs.add_headers(marks)
        if (replaced := self.entries.put_all(changes)) and self.jobs.is_used:
            for version in replaced:
                self.jobs.remove(version)
        if self._undecided:
            for digest, version, _, _ in changes:
                self._replace_undecided(digest, version)
        if self.watched:
            for digest, _, _, _ in changes:
                if digest in self.watched:
                    self.changed[digest] = None

    def _replace_undecided(self, digest: bytes, version: int) -> None:
        """Drop a key's earlier records in open transactions. Not even a commit would make them count."""
        for records in self._undecided.values():
            if digest in records and records[digest][0] < version:
                del records[digest]


def _stored_expiry(expires_ms: int | None) -> int:
    """Return a known change's expiry as `_changes_of` reads it from the batch."""
    if expires_ms is None:
        return DELETED
    return expires_ms if expires_ms < _EXPIRY_MS_LIMIT else NEVER


def _expiry_in(text: bytes) -> int:
    return int(text) if text.isdigit() and len(text) <= _EXPIRY_DIGITS_MAX else NEVER


def _changes_of(batch: Batch) -> Iterator[_Change]:
    """Return the changes in a batch.

    Unreadable batches and records without a key are skipped. They can only have been written before the topic
    had an index, and no table has such records.
    """
    try:
        if (few := few_keys_with_headers(batch)) is not None:
            return (
                (digest_of(key), version, _expiry_in(headers.get(_EXPIRES, b"")), headers.get(_MARK))
                for version, (key, headers) in enumerate(few, batch.header.base_offset + 1)
            )
        records = Slices(batch)
        offsets = records.offsets()
    except (CorruptBatch, UnsupportedFormat):
        return iter(())
    keys = records.keys()
    expiries = [NEVER] * len(keys)
    for position, text in records.header(_EXPIRES).items():
        expiries[position] = _expiry_in(text)
    for position in records.valueless:
        expiries[position] = DELETED
    marks = map(records.header(_MARK).get, range(len(keys)))
    return (
        (digest_of(key), offset + 1, expires_ms, mark)
        for key, offset, expires_ms, mark in zip(keys, offsets, expiries, marks, strict=True)
        if key is not None
    )
