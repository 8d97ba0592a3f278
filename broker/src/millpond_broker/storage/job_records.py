"""The keys of an app's state topic as the owner of its jobs reads and writes them (rule J1).

Nothing else may append while an owner decides a change. A read that would wait for the disk raises `Cold`
instead.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache
from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from millpond._jobs.owner.change import Cold, KeyValue, LogSlice, Write
from millpond._jobs.sizes import VALUE_BYTES_CEILING
from millpond.wire.companions import EXPIRES
from millpond.wire.errors import CorruptBatch, TooManyKeys, UnsupportedFormat
from millpond.wire.jobs import JOB, MARK, UNIQUE, Mark
from millpond.wire.needs import Need
from millpond.wire.records.batch import Batch, encode_batch
from millpond.wire.records.header import Attributes
from millpond.wire.records.record import Headers
from millpond.wire.records.slices import Slices
from millpond_broker.core.keys.entries import NEVER
from millpond_broker.core.keys.index import Changes, KeyIndex, digest_of
from millpond_broker.storage.keys import IsCached, Read, RecordReader

if TYPE_CHECKING:  # an embedded queue imports this module, and has no other use for msgspec
    from millpond._jobs.call import TaskCall

RECENT_BYTES_MAX: Final = 2 << 20
"""The latest records stay in memory up to this size, since the next command often needs them."""
PRELOADED_MAX: Final = 4096
"""How many of the records that a thread has preloaded last are taken to be in the page cache."""
SLICE_BYTES: Final = 128 << 10
"""How much of the log the catalog of jobs reads in one step at most."""
SLICE_RECORDS: Final = 32
"""How many records it takes in one step while nothing is appended: less than a millisecond of work."""
_JOB_BYTES: Final = 512
"""About the size of a job's record in the log."""
_JOB: Final = JOB.encode()
_header_of: Final = lru_cache(maxsize=64)(Mark.__bytes__)
_RECORD_BYTES: Final = 200
"""What each recent record takes besides its value."""


class _ReadJobs(NamedTuple):
    """The records of jobs between two offsets, as `_jobs_in` yields them."""

    start: int
    end: int
    records: Iterator[tuple[int, bytes, bytes]]


class CheckSpace(Protocol):
    """Raises StorageFull if the disk has no room for such a write (rule 73)."""

    def __call__(self, size_bytes: int, need: Need) -> None: ...


class JobRecords:
    """The records of one key index. Implements the owner's `Partition`."""

    def __init__(
        self,
        keys: KeyIndex,
        read: Read,
        *,
        home: str = "",
        value_bytes_max: Callable[[], int] = lambda: VALUE_BYTES_CEILING,
        may_reject: Callable[[TaskCall], bool] = lambda _call: True,
        log_start: Callable[[], int],
        is_cached: IsCached,
        is_local: Callable[[str], bool],
        no_room: Callable[[float], TooManyKeys | None],
        check_space: CheckSpace,
    ) -> None:
        """`no_room` returns the error to raise if the index has reached this fraction of its key limit. The
        owner's `Partition` describes `home`, `value_bytes_max`, `may_reject` and `is_local`. A directory
        keeps the default of `may_reject`, because its owner may exit with the caller.
        """
        self.keys: Final = keys
        self.index: Final = keys.jobs
        self.home: Final = home
        self.value_bytes_max: Final = value_bytes_max
        self.may_reject: Final = may_reject
        self.is_local: Final = is_local
        self.check_space: Final = check_space
        self._read = read
        self._log_start = log_start
        self._is_cached = is_cached
        self._no_room = no_room
        self._reader = RecordReader(read)
        self._recent: OrderedDict[str, KeyValue] = OrderedDict()
        """By key, the records that the owner has written last, oldest first."""
        self._recent_keys: dict[int, str] = {}
        """Their keys by version."""
        self._recent_bytes = 0
        self.unfinished: Final[set[int]] = set()
        """The versions of those that are records of owned jobs which have not ended."""
        self._preloaded: dict[int, None] = {}
        """The versions that `note_brought` has named, oldest first. It is used as an ordered set."""
        self._rest: _ReadJobs | None = None
        """What was read for the catalog's last slice, and did not fit into it."""
        self._end_at_last_slice = 0

    def _version(self, key: str) -> int:
        """Return the version of a key, or 0 if it is absent."""
        version, _ = self.keys.entries.get(digest_of(key.encode()))
        return version

    def has(self, key: str) -> bool:
        return self._version(key) > 0

    def read(self, key: str) -> KeyValue | None:
        recent = self._recent.get(key)
        if recent is not None and self.index.is_protected(recent.version):  # only a current record is
            return recent
        version = self._version(key)
        if not version:
            return None
        if recent is not None and recent.version == version:
            return recent
        value = self._reader_of(version).value(version)
        if value is None:
            return None
        return KeyValue(value, self.index.is_protected(version), version)

    def key_at(self, version: int) -> str | None:
        key = self._recent_keys.get(version)
        if key is None:
            key = (self._reader_of(version).key(version) or b"").decode(errors="replace")
        if self._version(key) != version:
            return None
        return key

    def jobs_after(self, version: int) -> LogSlice:
        end = max(version, self._log_start())
        # A slice grows with what was appended since the last one, so that the catalog gains on any writer.
        count = SLICE_RECORDS + 2 * (self.keys.end - (self._end_at_last_slice or self.keys.end))
        rest = self._rest
        self._rest = None
        if rest is None or rest.start != end:
            if end >= self.keys.end:
                return LogSlice([], end, is_last=True)
            rest = self._read_jobs(end, min(SLICE_BYTES, count * _JOB_BYTES))
        self._end_at_last_slice = self.keys.end
        taken = list(islice(rest.records, count))
        if len(taken) == count:
            end, _, _ = taken[-1]
            self._rest = rest._replace(start=end)
        else:
            end = rest.end
        latest = self.keys.entries.get
        current = [(its, value) for its, key, value in taken if latest(digest_of(key))[0] == its]
        return LogSlice(current, end, is_last=end >= self.keys.end)

    def _read_jobs(self, offset: int, bytes_max: int) -> _ReadJobs:
        """Read at least one batch. Raises Cold."""
        if not (offset + 1 in self._preloaded or self._is_cached(offset, bytes_max)):
            raise Cold(offset + 1, SLICE_BYTES)
        batches = [stored.batch for stored in self._read(offset, bytes_max)]
        end = batches[-1].header.next_offset if batches else self.keys.end
        return _ReadJobs(offset, end, (job for batch in batches for job in _jobs_in(batch, offset)))

    def _reader_of(self, version: int) -> RecordReader:
        """Return the reader, if it can read this version without waiting for the disk. Raises Cold."""
        needs_probe = not self._reader.has(version) and version not in self._preloaded
        if needs_probe and not self._is_cached(version - 1, 1):
            raise Cold(version)
        return self._reader

    def note_brought(self, version: int) -> None:
        """Note that a thread has preloaded a record, so that it is read without a probe of the page cache. If
        memory is short, a probe could find it cold for ever.
        """
        self._preloaded[version] = None
        if len(self._preloaded) > PRELOADED_MAX:
            del self._preloaded[next(iter(self._preloaded))]

    def check_room(self, share: float = 1.0) -> None:
        if (error := self._no_room(share)) is not None:
            raise error

    def appended(self, writes: Sequence[Write], offset: int) -> None:
        """Note that a batch of `batch_of` is in the log from this offset on."""
        for version, (key, value, ttl_ms, mark, status, _) in enumerate(writes, offset + 1):
            # A key that is written often, such as a job's output, must not push the others out.
            self._forget(key)
            is_read_again = mark is not None or (ttl_ms is None and key.startswith(UNIQUE))
            if is_read_again and value is not None:
                self._recent[key] = KeyValue(value, mark is not None and mark.is_protected, version)
                self._recent_keys[version] = key
                self._recent_bytes += len(value) + _RECORD_BYTES
                if status is not None and status.ends_by_owner:
                    self.unfinished.add(version)
        while self._recent_bytes > RECENT_BYTES_MAX:
            self._forget(next(iter(self._recent)))

    def _forget(self, key: str) -> None:
        if key in self._recent:
            value, _, version = self._recent.pop(key)
            self.unfinished.discard(version)
            del self._recent_keys[version]
            self._recent_bytes -= len(value) + _RECORD_BYTES


def _jobs_in(batch: Batch, start: int) -> Iterator[tuple[int, bytes, bytes]]:
    """Yield the version, the key and the value of each record of a job from this offset on."""
    if batch.header.attributes & Attributes.CONTROL:
        return
    try:
        records = Slices(batch)
        offsets = records.offsets()
    except (CorruptBatch, UnsupportedFormat):  # the key index has left it out too
        return
    for position, key in enumerate(records.keys()):
        is_job = key is not None and key.startswith(_JOB) and position not in records.valueless
        if is_job and offsets[position] >= start:
            yield offsets[position] + 1, key or b"", records.value(position)


def batch_of(writes: Sequence[Write], now_ms: int) -> Batch:
    """Encode the writes of a change. Their times to live count from `now_ms`."""
    headers = []
    for write in writes:
        items: tuple[tuple[str, bytes], ...] = ()
        if write.ttl_ms is not None:
            items += ((EXPIRES, b"%d" % (now_ms + write.ttl_ms)),)
        if write.mark is not None:
            items += ((MARK, _header_of(write.mark)),)
        headers.append(Headers.from_items(items))
    keys = [write.key.encode() for write in writes]
    return encode_batch([write.value for write in writes], now_ms, keys=keys, headers=headers)


def changes_of(writes: Sequence[Write], now_ms: int) -> Changes:
    """Return the changes that the index would read from `batch_of(writes, now_ms)`."""
    changes = []
    for key, value, ttl_ms, mark, _, _ in writes:
        expires_ms = NEVER if ttl_ms is None else now_ms + ttl_ms
        header = None if mark is None else _header_of(mark)
        changes.append((key.encode(), None if value is None else expires_ms, header))
    return changes
