"""The Raft log of a voter in the form that the library expects.

The library treats a log as a list of *rows* (command, index, term) that is never empty. The first row stands
for the entry before the first one in the Raft log: the end of a snapshot, or index 0. Only its index and term
are known. A command consists of the library's byte for its kind, and the data.

`voter` creates the view, and `library` puts it in the place of the library's own log.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from millpond_broker.core.metadata.commands import AddVoter, RemoveVoter
from millpond_broker.metadata.command_codec import decode
from millpond_broker.metadata.raft_log import Entry, EntryKind, RaftLog

Row = tuple[bytes, int, int]
"""(command, index, term), as the library uses it."""
_BYTES: Final = {EntryKind.COMMAND: b"\x00", EntryKind.NO_OP: b"\x01", EntryKind.VOTERS: b"\x02"}
_KINDS: Final = {code[0]: kind for kind, code in _BYTES.items()}

VoterChange = AddVoter | RemoveVoter


def command_of(kind: EntryKind, data: bytes) -> bytes:
    """Encode an entry as a PySyncObj command: one byte for its kind, then its data."""
    return _BYTES[kind] + data


def kind_of(command: bytes) -> EntryKind:
    """Return the entry kind in the first byte of a PySyncObj command."""
    return _KINDS[command[0]]


def entry_of(row: Row) -> Entry:
    """Convert a PySyncObj log row to an entry of the Raft log."""
    command, index, term = row
    return Entry(index, term, kind_of(command), command[1:])


class LogView:
    """Adapts the Raft log to PySyncObj's log interface. Methods in camel case are named by the library.

    `on_voters_changed` is called whenever entries that change the voters were added or deleted.
    """

    def __init__(
        self,
        raft_log: RaftLog,
        *,
        sync_before_commit: Callable[[RaftLog, int], None],
        on_voters_changed: Callable[[], None],
    ) -> None:
        self.raft_log = raft_log
        self._sync_before_commit = sync_before_commit
        self._on_voters_changed = on_voters_changed
        self.voter_changes: dict[int, VoterChange] = {}
        """The changes of voters in the Raft log by index, in order."""
        for entry in raft_log.entries(raft_log.first_index):
            self._record_voter_change(entry)

    # --- called by the library ----------------------------------------------------------------------------

    def __len__(self) -> int:
        return 1 + len(self.raft_log)

    def __getitem__(self, position: int) -> Row:
        """Return index and term of a row, which is all that the library reads from single rows."""
        raft_log = self.raft_log
        if position == -1:
            index = raft_log.last_index
        else:
            index = raft_log.first_index - 1 + position
        term = raft_log.term_at(index)
        if term is None:
            raise IndexError(index)
        return b"", index, term

    def rows(self, from_index: int | None, count: int | None, bytes_max: int | None) -> list[Row]:
        """Return rows from an index on: at most `count`, and none after the one that reaches `bytes_max`.
        Empty if the index is outside of the log.
        """
        raft_log = self.raft_log
        if from_index is None or not raft_log.first_index - 1 <= from_index <= raft_log.last_index:
            return []
        rows: list[Row] = []
        if from_index == raft_log.first_index - 1:
            rows.append(self[0])
            from_index += 1
        if count is not None:
            wanted = count
        elif bytes_max is not None:
            wanted = raft_log.last_index  # no limit by count
        else:
            wanted = 2  # without limits, the library only needs the first row, and whether there are more
        total = 0
        for entry in raft_log.entries(from_index, max(0, wanted - len(rows))):
            rows.append((command_of(entry.kind, entry.data), entry.index, entry.term))
            total += len(entry.data)
            if bytes_max is not None and total >= bytes_max:
                break
        return rows[:wanted]

    def add(self, command: bytes, index: int, term: int) -> None:
        """Append an entry. If StorageFull is raised, nothing was appended."""
        entry = entry_of((command, index, term))
        self.raft_log.append([entry])
        if self._record_voter_change(entry):
            self._on_voters_changed()

    def deleteEntriesFrom(self, position: int) -> None:  # noqa: N802 - the library's name
        """Delete the entries from this row on. If StorageFull is raised, nothing was deleted."""
        index = self.raft_log.first_index - 1 + position
        self.raft_log.delete_from(index)
        deleted = [change_index for change_index in self.voter_changes if change_index >= index]
        for change_index in deleted:
            del self.voter_changes[change_index]
        if deleted:
            self._on_voters_changed()

    def setRaftCommitIndex(self, index: int) -> None:  # noqa: N802 - the library's name
        """Record the commit index. The log is synced first, because the library counts this voter among those
        that have the entry.
        """
        if index > self.raft_log.commit_index:
            self._sync_before_commit(self.raft_log, index)
            self.raft_log.set_commit_index(index)

    def setCurrentTerm(self, term: int, voted_for: int | None) -> None:  # noqa: N802 - the library's name
        """Record term and vote durably. Raises StorageFull."""
        self.raft_log.set_term(term, None if voted_for is None else str(voted_for))

    def onOneSecondTimer(self) -> None:  # noqa: N802 - the library's name
        """Do nothing: no work is deferred."""

    # --- called by the voter ------------------------------------------------------------------------------

    def forget_voter_changes(self, through_index: int) -> None:
        """Forget the voter changes up to `through_index`, which a snapshot now contains."""
        for covered in [index for index in self.voter_changes if index <= through_index]:
            del self.voter_changes[covered]

    def restart(self) -> None:
        """Forget all voter changes, because a snapshot has replaced the Raft log."""
        self.voter_changes.clear()

    def changes_after(self, index: int) -> Sequence[VoterChange]:
        """Return the changes of voters in entries after an index."""
        return [change for change_index, change in self.voter_changes.items() if change_index > index]

    def _record_voter_change(self, entry: Entry) -> bool:
        """Remember the entry if it changes the voters. Return whether it is of that kind."""
        if entry.kind is not EntryKind.VOTERS:
            return False
        command = decode(entry.data).command
        if isinstance(command, AddVoter | RemoveVoter):
            self.voter_changes[entry.index] = command
        return True
