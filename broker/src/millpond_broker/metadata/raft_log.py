"""The Raft log of a metadata voter: its entries, term and vote on disk, with checksums.

A single voter and a member of a Raft group use the same file. Each method says what is durable when it
returns. No message that relies on more may leave the process (rule 37). The entries are also kept in memory,
where compaction bounds them.

`store` opens the log. `single_voter` and `raft.log_view` append to it.

    <home>/journal         see `raft_log_records`; a compaction writes `journal.new` and renames it
"""

from __future__ import annotations

import enum
import errno
import struct
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from millpond.wire.errors import StorageFull, UnsupportedFormat
from millpond_broker.metadata.raft_log_records import (
    Kind,
    RaftLogDamaged,
    Record,
    Scan,
    UnplacedRecord,
    pack,
    scan,
)
from millpond_broker.storage.atomic_file import put_in_place, write_beside
from millpond_broker.storage.files import DISK_FULL, File, Files, check_not_removed

FORMAT: Final = 1
"""The format of the file. Files with a greater one are refused."""
RAFT_LOG_FILE: Final = "journal"
"""The stored name of the Raft log's file."""
_BASE: Final = struct.Struct(">HQQQ")
"""The payload of the first record: the format, the previous term, the commit index, and a reserved field. The
term and the vote follow.
"""
_TERM: Final = struct.Struct(">Q")


class RaftLogFailed(Exception):
    """The disk has failed, so it is not known what is durable, and trying again would prove nothing. The
    process must end (rule 40).
    """


class EntryKind(enum.IntEnum):
    """The kind of a Raft log entry."""

    NO_OP = 0
    """No data. The entry at index 1 is of this kind, and a new leader may add one."""
    COMMAND = 1
    """An envelope, as `command_codec` encodes it."""
    VOTERS = 2
    """An envelope that changes the voters. It takes effect with the entry, committed or not (Raft §6)."""


@dataclass(frozen=True, slots=True)
class Entry:
    """An entry of the log. Indexes have no gaps, and terms never decrease."""

    index: int
    term: int
    kind: EntryKind
    data: bytes


BeforeAppend = Callable[[Sequence[Entry]], None]
"""Makes durable what must be on disk before these entries are. Raises OSError."""


@dataclass(frozen=True, slots=True)
class Base:
    """The header of a Raft log file: the Raft state when the file was written. Everything before
    `first_index` is in a snapshot.
    """

    first_index: int = 1
    previous_term: int = 0
    """The term of the entry before the first one."""
    term: int = 0
    vote: str | None = None
    commit_index: int = 0


class RaftLog:
    """A voter's Raft log, term and vote, in an append-only file. It must be used by one thread at a time.

    Invariants: first_index - 1 ≤ last_index, and commit_index ≤ last_index. More entries may be committed
    than `commit_index` says. After RaftLogFailed, every method that writes raises it again, except `close`.
    """

    def __init__(self, files: Files, path: Path, file: File, end: int) -> None:
        self.cut_bytes = 0
        """How many bytes of an interrupted write were removed when the Raft log was opened."""
        self.before_append: BeforeAppend | None = None
        self._files = files
        self._path = path
        self._file = file
        self._end = end  # the size of the file, and the position of the next record
        # Everything before this position is durable. Only a successful sync advances it.
        self._durable_end = end
        self._base = Base()
        self._entries: list[Entry] = []
        self._term = 0
        self._vote: str | None = None
        self._commit_index = 0
        self._commit_written = 0  # the commit index that the file has, which may lag
        self._failure: Exception | None = None

    # --- creating and opening ---------------------------------------------------------------------------

    @classmethod
    def create(cls, files: Files, home: Path, base: Base, entries: Sequence[Entry] = ()) -> None:
        """Create or replace the Raft log in `home` atomically and durably."""
        write_beside(files, home / RAFT_LOG_FILE, _encode_file(base, entries))
        put_in_place(files, home / RAFT_LOG_FILE)

    @classmethod
    def open(cls, files: Files, home: Path) -> RaftLog:
        """Open the Raft log in `home`. Everything in it is durable afterwards; torn writes are removed.

        Raises RaftLogDamaged without having changed anything, and OSError.
        """
        path = home / RAFT_LOG_FILE
        file = files.open(path)
        try:
            data = file.read_at(0, file.size())
            scanned = scan(data)
            raft_log = cls(files, path, file, scanned.end)
            raft_log._replay(scanned)
            _make_durable(file, data[: scanned.end])
            # The name must be durable too: otherwise a crash could bring back the file before the last
            # rename.
            files.sync_directory(home)
            raft_log.cut_bytes = len(data) - scanned.end
        except (ValueError, struct.error) as error:
            file.close()
            raise RaftLogDamaged(f"{path} has a record that this version cannot read: {error}") from None
        except BaseException:  # closes the descriptor in every case; re-raised
            file.close()
            raise
        return raft_log

    def _replay(self, scanned: Scan) -> None:
        if not scanned.records or scanned.records[0].kind is not Kind.BASE:
            raise RaftLogDamaged(f"{self._path} does not begin with the header of a Raft log")
        for record in scanned.records:
            self._replay_record(record)

    def _replay_record(self, record: Record) -> None:
        match record.kind:
            case Kind.BASE:
                self._start_from_base(_read_base(record))
            case Kind.ENTRY:
                (term,) = _TERM.unpack_from(record.payload)
                self._remember_entry(
                    Entry(record.index, term, EntryKind(record.flags), record.payload[_TERM.size :])
                )
            case Kind.TRUNCATE:
                del self._entries[max(0, record.index - self.first_index) :]
            case Kind.TERM:
                self._term, self._vote = _read_term(record.payload)
            case Kind.COMMIT:
                self._commit_index = record.index
                self._commit_written = record.index
            case Kind.CLOSED:
                pass

    def _start_from_base(self, base: Base) -> None:
        self._base = base
        self._entries = []
        self._term = base.term
        self._vote = base.vote
        self._commit_index = base.commit_index
        self._commit_written = base.commit_index

    def _remember_entry(self, entry: Entry) -> None:
        assert entry.index == self.last_index + 1, "indexes have no gaps"
        assert entry.term >= self.last_term, "terms never decrease"
        self._entries.append(entry)

    # --- content ----------------------------------------------------------------------------------------

    @property
    def first_index(self) -> int:
        """The index of the oldest entry, or of the next one if there is none."""
        return self._base.first_index

    @property
    def last_index(self) -> int:
        """The index of the latest entry; `first_index` - 1 if there is none."""
        return self._base.first_index - 1 + len(self._entries)

    @property
    def last_term(self) -> int:
        """The term of the latest entry, or of the one before the first."""
        return self._entries[-1].term if self._entries else self._base.previous_term

    @property
    def term(self) -> int:
        """The current term, which is durable."""
        return self._term

    @property
    def vote(self) -> str | None:
        """The candidate that got this voter's vote in the current term, which is durable."""
        return self._vote

    @property
    def commit_index(self) -> int:
        """The index up to which entries are known to be committed."""
        return self._commit_index

    def __len__(self) -> int:
        return len(self._entries)

    def entries(self, from_index: int, count_max: int | None = None) -> list[Entry]:
        """Return the entries from `from_index` on, at most `count_max`."""
        start = max(0, from_index - self.first_index)
        end = None if count_max is None else start + count_max
        return self._entries[start:end]

    def term_at(self, index: int) -> int | None:
        """Return the term of an entry, or of the one before the first. None for any other index."""
        if index == self.first_index - 1:
            return self._base.previous_term
        if not self.first_index <= index <= self.last_index:
            return None
        return self._entries[index - self.first_index].term

    @property
    def size_bytes(self) -> int:
        """The size of the file."""
        return self._end

    # --- changes ----------------------------------------------------------------------------------------

    @property
    def dirty(self) -> bool:
        """Whether there are changes that need a `sync`."""
        return self._durable_end < self._end

    def append(self, entries: Sequence[Entry]) -> None:
        """Append entries, which become durable by `sync`. After StorageFull, none of them exists, now or
        later.
        """
        try:
            if self.before_append is not None:
                self.before_append(entries)
        except OSError as error:
            raise self._full_or_failed(error) from None
        records = [_entry_record(entry) for entry in entries]
        if self._commit_written < self._commit_index:
            records.insert(0, UnplacedRecord(Kind.COMMIT, self._commit_index))
        self._write(records)
        self._commit_written = self._commit_index
        for entry in entries:
            self._remember_entry(entry)

    def delete_from(self, index: int) -> None:
        """Delete the entries from `index` on, which becomes durable by `sync`. Raises StorageFull."""
        assert index > self._commit_index, "committed entries are never deleted"
        if index <= self.last_index:
            self._write([UnplacedRecord(Kind.TRUNCATE, index)])
            del self._entries[max(0, index - self.first_index) :]

    def set_term(self, term: int, vote: str | None) -> None:
        """Set a new term, or this voter's vote in it, durably: a voter votes only once in a term (Raft §5.2).
        Raises StorageFull.
        """
        assert term >= self._term, "terms never decrease"
        assert term > self._term or self._vote in (None, vote), "one vote in each term"
        if (term, vote) == (self._term, self._vote):
            return
        self._write([UnplacedRecord(Kind.TERM, 0, _term_payload(term, vote))])
        self.sync()
        self._term = term
        self._vote = vote

    def set_commit_index(self, index: int) -> None:
        """Record that entries up to `index` are committed. It is written with the next append, and may be
        lost.
        """
        assert index <= self.last_index, "committed entries are in the Raft log"
        self._commit_index = max(self._commit_index, index)

    def sync(self) -> None:
        """Make all changes durable."""
        self._check_not_failed()
        if not self.dirty:
            return
        end = self._end
        try:
            self._file.sync()
            check_not_removed(self._file, self._path)
        except OSError as error:
            raise self._fail(error) from None
        self._durable_end = end

    def delete_to(self, index: int) -> None:
        """Delete the entries before `index`, which are in a durable snapshot. Durable when it returns.

        After StorageFull, the Raft log is unchanged.
        """
        self._check_not_failed()
        previous_term = self.term_at(index - 1)
        assert previous_term is not None, "the previous entry is in the Raft log"
        self._rewrite(index, previous_term, self.entries(index))

    def reset(self, first_index: int, previous_term: int) -> None:
        """Delete all entries, which a durable snapshot replaces. The term and the vote stay. Durable when it
        returns. After StorageFull, the Raft log is unchanged.
        """
        self._check_not_failed()
        self._rewrite(first_index, previous_term, [])

    def close(self) -> None:
        """Make everything durable, mark the Raft log as closed, and close the file. May be called again."""
        if self._failure is None:
            self._failure = ValueError("the Raft log is closed")
            with suppress(OSError):  # all promises are durable already, and the next start verifies the file
                self._file.sync()
                # Its `durable_end` lets the next start tell damage in the last records from a torn write.
                record = pack(UnplacedRecord(Kind.CLOSED), self._end, self._end)
                if self._file.write_at(self._end, [record]) == len(record):
                    self._file.sync()
        self._file.close()

    def abandon(self) -> None:
        """Close the file without making anything durable."""
        self._failure = self._failure or ValueError("the Raft log is closed")
        self._file.close()

    # --- internals --------------------------------------------------------------------------------------

    def _rewrite(self, first_index: int, previous_term: int, kept: Sequence[Entry]) -> None:
        """Replace the file atomically and durably by one that has only these entries."""
        base = Base(first_index, previous_term, self._term, self._vote, self._commit_index)
        try:
            write_beside(self._files, self._path, _encode_file(base, kept))
        except OSError as error:
            raise self._full_or_failed(error) from None
        try:
            put_in_place(self._files, self._path)
            file = self._files.open(self._path)
        except OSError as error:
            # The path may refer to the old file or to the new one, so appends to either could be lost.
            raise self._fail(error) from None
        self._file.close()
        self._file = file
        self._end = file.size()
        self._durable_end = self._end
        self._start_from_base(base)
        self._entries = list(kept)

    def _write(self, drafts: Sequence[UnplacedRecord]) -> None:
        """Append all records in one write, or none."""
        self._check_not_failed()
        data = _pack_records(drafts, self._end, self._durable_end)
        try:
            written = self._file.write_at(self._end, [data])
        except OSError as error:
            if error.errno not in DISK_FULL:
                raise self._fail(error) from None
            written = 0
        if written != len(data):
            self._remove_partial_write()
            raise StorageFull(path=str(self._path))
        self._end += len(data)

    def _remove_partial_write(self) -> None:
        """Remove a partial write durably, so that refused records cannot reappear after a power loss."""
        try:
            self._file.truncate(self._end)
            self._file.sync()
        except OSError as error:
            raise self._fail(error) from None
        self._durable_end = self._end

    def _full_or_failed(self, error: OSError) -> StorageFull | RaftLogFailed:
        return StorageFull(path=str(self._path)) if error.errno in DISK_FULL else self._fail(error)

    def _fail(self, error: OSError) -> RaftLogFailed:
        self._failure = error
        return RaftLogFailed(f"{self._path}: {error}")

    def _check_not_failed(self) -> None:
        if self._failure is not None:
            raise RaftLogFailed(f"{self._path}: {self._failure}")


# --- bytes -----------------------------------------------------------------------------------------------


def _pack_records(drafts: Sequence[UnplacedRecord], position: int, durable_end: int) -> bytes:
    parts = []
    for draft in drafts:
        parts.append(pack(draft, position, durable_end))
        position += len(parts[-1])
    return b"".join(parts)


def _encode_file(base: Base, entries: Sequence[Entry]) -> bytes:
    """Encode a whole Raft log file. Its records are marked as durable, because the file is renamed into place
    only after a sync.
    """
    payload = _BASE.pack(FORMAT, base.previous_term, base.commit_index, 0)
    payload += _term_payload(base.term, base.vote)
    drafts = [UnplacedRecord(Kind.BASE, base.first_index, payload), *map(_entry_record, entries)]
    file_bytes = len(_pack_records(drafts, position=0, durable_end=0))
    return _pack_records(drafts, position=0, durable_end=file_bytes)


def _read_base(record: Record) -> Base:
    version, previous_term, commit_index, _ = _BASE.unpack_from(record.payload)
    if version > FORMAT:
        raise UnsupportedFormat(what=f"metadata journal of format {version}; this version has {FORMAT}")
    term, vote = _read_term(record.payload[_BASE.size :])
    return Base(record.index, previous_term, term, vote, commit_index)


def _entry_record(entry: Entry) -> UnplacedRecord:
    return UnplacedRecord(Kind.ENTRY, entry.index, _TERM.pack(entry.term) + entry.data, entry.kind)


def _term_payload(term: int, vote: str | None) -> bytes:
    """Encode the term and the vote. A prefix distinguishes an empty vote from none."""
    if vote is None:
        return _TERM.pack(term)
    return _TERM.pack(term) + b"=" + vote.encode()


def _read_term(payload: bytes) -> tuple[int, str | None]:
    (term,) = _TERM.unpack_from(payload)
    vote = payload[_TERM.size :]
    if not vote:
        return term, None
    return term, vote[1:].decode()  # without the prefix


def _make_durable(file: File, data: bytes) -> None:
    """Rewrite the content and sync it. After a failed sync, it may exist only in the page cache and be marked
    as clean; rewriting marks it as dirty, so that the sync is meaningful (rule 40).
    """
    file.truncate(len(data))
    if file.write_at(0, [data]) != len(data):
        raise OSError(errno.ENOSPC, "short write over a Raft log")
    file.sync()
