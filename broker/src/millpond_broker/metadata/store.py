"""A voter's metadata directory: the Raft log and its snapshots, which are checked against each other at the
start.

<data directory>/metadata/    created as a whole by the format step

The start is refused if anything that was durable is missing. Raft relies on it: a voter that has forgotten
entries or votes could make the cluster lose committed entries.

`single_voter` and `voter_group` open a `Store`, and so do `cluster.takeover` and `stopped`.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from millpond_broker.core.metadata.image import MetadataImage
from millpond_broker.metadata.raft_log import RAFT_LOG_FILE, Base, Entry, EntryKind, RaftLog
from millpond_broker.metadata.raft_log_records import RaftLogDamaged
from millpond_broker.metadata.snapshots import (
    Snapshot,
    read_snapshot,
    remove_other_snapshots,
    snapshot_indexes,
    write_snapshot,
)
from millpond_broker.storage.files import Files

METADATA: Final = "metadata"
FIRST_COMMAND_INDEX: Final = 2
"""The index of the command that defines the first voters. Every log contains it, unless it begins after
it."""
_FIRST_ENTRY: Final = Entry(1, 0, EntryKind.NO_OP, b"")
"""The first entry of every voter's log, the same as PySyncObj's, so that logs that were created separately
agree."""


def is_formatted(files: Files, directory: Path) -> bool:
    """Whether the data directory contains metadata."""
    return files.exists(directory / METADATA)


def was_written_before(files: Files, directory: Path, time_ms: int) -> bool:
    """Whether the Raft log was last written before this time. Ask before opening the log, which writes to it.
    Raises OSError.
    """
    raft_log = directory / METADATA / RAFT_LOG_FILE
    return files.exists(raft_log) and files.written_ms(raft_log) < time_ms


def format_directory(files: Files, directory: Path, first_command: bytes, *, term: int, vote: str) -> None:
    """Create the metadata of a new cluster in a data directory, atomically and durably. All initial voters
    are formatted with the same first command, which names them all: since every one has it, it is committed.
    Raises OSError.
    """
    first = Entry(FIRST_COMMAND_INDEX, term, EntryKind.COMMAND, first_command)
    _format(
        files, directory, Base(term=term, vote=vote, commit_index=FIRST_COMMAND_INDEX), [_FIRST_ENTRY, first]
    )


def format_joiner(files: Files, directory: Path) -> None:
    """Create the empty metadata of a voter that will be added to an existing cluster, durably. Raises
    OSError.
    """
    _format(files, directory, Base(commit_index=1), [_FIRST_ENTRY])


def _format(files: Files, directory: Path, base: Base, entries: Sequence[Entry]) -> None:
    assert not is_formatted(files, directory), "existing metadata are never overwritten"
    temporary = directory / (METADATA + ".new")
    if files.exists(temporary):  # left by an interrupted attempt
        for name in files.list(temporary):
            files.unlink(temporary / name)
    else:
        files.make_directory(temporary)
    RaftLog.create(files, temporary, base, entries)
    files.rename(temporary, directory / METADATA)
    files.sync_directory(directory)


@dataclass
class Store:
    """A voter's metadata on disk: its open Raft log and its latest snapshot. It must be used by one thread at
    a time.
    """

    files: Files
    home: Path
    raft_log: RaftLog
    snapshot: Snapshot | None
    """The snapshot to start from. The Raft log has the entries after it."""
    damaged_snapshots: tuple[int, ...] = ()
    """Snapshots that could not be read but were not needed."""
    stored_from: int = field(init=False)
    """The index of the oldest entry or snapshot on disk. Any thread may read it."""

    def __post_init__(self) -> None:
        self._note_oldest()

    def _note_oldest(self) -> None:
        self.stored_from = min([self.raft_log.first_index, *snapshot_indexes(self.files, self.home)])

    def has_past_of(self, image: MetadataImage) -> bool:
        """Whether a snapshot of this image is due, because files are older than its last erasure
        (rule E4).
        """
        return self.stored_from < image.last_erasure < image.version

    @classmethod
    def open(cls, files: Files, directory: Path) -> Store:
        """Open the Raft log, and load the snapshot that it continues. Raises RaftLogDamaged without having
        changed any entry, and OSError.
        """
        home = directory / METADATA
        files.sync_directory(directory)  # a format may have been killed between its rename and sync
        raft_log = RaftLog.open(files, home)
        try:
            return _match_snapshot_to_raft_log(files, home, raft_log)
        except BaseException:  # closes the descriptor in every case; re-raised
            raft_log.abandon()
            raise

    def compact(self, snapshot: Snapshot) -> None:
        """Store a snapshot, and delete the Raft log up to the previous one. After OSError or StorageFull,
        nothing has changed or there is an additional snapshot. Raises RaftLogFailed.
        """
        previous = self.snapshot
        if previous is not None and previous.last_index == snapshot.last_index:
            return
        write_snapshot(self.files, self.home, snapshot)
        self.snapshot = snapshot
        kept = {snapshot.last_index}
        if previous is not None:
            # Keep two entries that are also in the older snapshot, by which the log is matched with it.
            self.raft_log.delete_to(max(self.raft_log.first_index, previous.last_index - 1))
            kept.add(previous.last_index)
        remove_other_snapshots(self.files, self.home, kept)
        self._note_oldest()

    def install(self, snapshot: Snapshot) -> None:
        """Replace everything here by another voter's snapshot; the term and the vote stay. Durable when it
        returns. After OSError or StorageFull, nothing has changed, or the next start uses the snapshot.
        Raises RaftLogFailed.
        """
        write_snapshot(self.files, self.home, snapshot)
        # From here on, a start would use the snapshot and complete the rest.
        self.raft_log.reset(snapshot.last_index + 1, snapshot.last_term)
        self.snapshot = snapshot
        with suppress(OSError):  # the snapshot is installed, and the next compaction deletes the others
            remove_other_snapshots(self.files, self.home, {snapshot.last_index})
            self._note_oldest()


def _match_snapshot_to_raft_log(files: Files, home: Path, raft_log: RaftLog) -> Store:
    """Find the latest valid snapshot that the Raft log continues without a gap, or use the Raft log alone if
    it begins with the first entry. A crash after the rename of a snapshot leaves no gap.
    """
    damaged = []
    for index in snapshot_indexes(files, home):
        snapshot = read_snapshot(files, home, index)
        if snapshot is None:
            damaged.append(index)
            if index > raft_log.last_index:
                break  # nothing else here has the entries of that snapshot
            continue
        agrees = raft_log.term_at(index) == snapshot.last_term
        leaves_gap = index + 1 < raft_log.first_index
        # A Raft log that begins right after a snapshot was written with that snapshot's term.
        is_contradicted = index + 1 == raft_log.first_index and not agrees
        if leaves_gap or is_contradicted:
            break  # older snapshots would leave a gap too
        if not agrees:
            # The Raft log ends before the snapshot or differs from it. The snapshot came from the leader, so
            # it is valid. The term and the vote stay.
            raft_log.reset(index + 1, snapshot.last_term)
        return Store(files, home, raft_log, snapshot, tuple(damaged))
    else:  # there is no valid snapshot, and no damaged one goes beyond the Raft log
        if raft_log.first_index == 1:
            return Store(files, home, raft_log, None, tuple(damaged))
    raise RaftLogDamaged(
        f"{home}: the Raft log has entries {raft_log.first_index} to {raft_log.last_index}, but no valid"
        f" snapshot has the entries before (damaged snapshots: {damaged or 'none'})"
    )
