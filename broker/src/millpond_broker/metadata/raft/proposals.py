"""The proposals to a voter, each of which gets exactly one outcome.

A proposal waits until the library accepts commands, is appended if this voter leads, and is Ok once its entry
is applied here. The library's own results are not used: it reports some commands as discarded whose outcome
is unknown, and nothing for entries that a snapshot has replaced.

`voter` owns the `Proposals`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

from millpond.wire.errors import StorageFull
from millpond_broker.core.metadata.apply import CommandResult, MetadataImage, Refused, apply, earlier_result
from millpond_broker.core.metadata.brokers import why_not_change_voters
from millpond_broker.core.metadata.commands import AddVoter, Envelope, RemoveVoter
from millpond_broker.core.metadata.outcomes import NotApplied, Ok, ProposeOutcome, Unknown
from millpond_broker.metadata.command_codec import decode
from millpond_broker.metadata.raft.guards import Guards
from millpond_broker.metadata.raft.library import Library
from millpond_broker.metadata.raft.log_view import LogView
from millpond_broker.metadata.raft_log import EntryKind


@dataclass(slots=True, eq=False)
class _Proposal:
    """A proposed command and its progress. `done` is called exactly once, with the outcome."""

    data: bytes
    envelope: Envelope
    done: Callable[[ProposeOutcome], None]
    index: int = 0
    """The index of its entry, or 0."""
    outcome: ProposeOutcome | None = None


class Proposals:
    """Tracks each command proposed to a voter until it has an outcome. It must be used by one thread. The
    caller limits their number.
    """

    def __init__(self, library: Library, log: LogView, broker_id: int, *, guards: Guards) -> None:
        self._library = library
        self._log = log
        self._broker_id = broker_id
        self._guards = guards
        self._queue: deque[_Proposal] = deque()
        self._appended: dict[int, _Proposal] = {}  # by index: proposals in the log without an outcome
        self._results: dict[int, CommandResult] = {}  # by index, until the library confirms them
        self._settled: list[_Proposal] = []

    def add(self, data: bytes, done: Callable[[ProposeOutcome], None]) -> None:
        """Queue an encoded envelope as a proposal. `report_outcomes` calls `done` with its outcome."""
        self._queue.append(_Proposal(data, decode(data), done))

    def submit(self, image: MetadataImage, *, leads: bool) -> None:
        """Append waiting proposals, or refuse them. Raises StorageFull, but only after each was appended or
        refused.

        `leads` means that this voter leads, and has applied everything from before its leadership.
        """
        appended = False
        disk_full: StorageFull | None = None
        while self._queue:
            proposal = self._queue.popleft()
            reason, kind = self._why_not_append(proposal.envelope, image, leads=leads)
            if reason is None:
                try:
                    self._append(proposal, kind)
                    appended = True
                except StorageFull as error:
                    disk_full = error
                    reason = str(error)
            if reason is not None:
                self._settle(proposal, NotApplied(reason))
        if appended:
            self._library.send_entries()
        if disk_full is not None:
            raise disk_full

    def record_result(self, index: int, result: CommandResult) -> None:
        """Record the result of an applied entry."""
        if index in self._appended:
            self._results[index] = result

    def on_snapshot_installed(self, through_index: int) -> None:
        """Settle the proposals up to this index as unknown, because a snapshot has replaced their entries."""
        for index in [index for index in self._appended if index <= through_index]:
            self._settle_unknown(self._appended.pop(index), "a snapshot has replaced its entry")

    def on_leadership_lost(self) -> None:
        """Settle the appended proposals as unknown, because the next leader may or may not commit them."""
        appended = self._appended
        self._appended = {}
        for proposal in appended.values():
            self._settle_unknown(proposal, "this voter is no longer the leader")
        while self._queue:
            self._settle(self._queue.popleft(), NotApplied("this voter does not lead"))

    def report_outcomes(self) -> None:
        """Call `done` for each proposal that has been settled since the last call."""
        settled = self._settled
        self._settled = []
        for proposal in settled:
            assert proposal.outcome is not None, "only proposals with an outcome are in the list"
            proposal.done(proposal.outcome)

    def _why_not_append(
        self, envelope: Envelope, image: MetadataImage, *, leads: bool
    ) -> tuple[str | None, EntryKind]:
        """Return the reason why a proposal cannot be appended, or None, and the kind of its entry."""
        library = self._library
        command = envelope.command
        if not library.is_leader:
            return "this voter does not lead", EntryKind.COMMAND
        if not isinstance(command, AddVoter | RemoveVoter):
            return None, EntryKind.COMMAND
        if not leads:
            return "this voter has only just begun to lead", EntryKind.VOTERS
        last_change = max(self._log.voter_changes, default=0)
        if not self._guards.may_change_voters(last_change, library.applied_index):
            return "another change of voters is under way", EntryKind.VOTERS
        if earlier_result(image, envelope) is not None:
            return None, EntryKind.COMMAND  # repeated: the earlier result is returned
        if isinstance(command, RemoveVoter) and command.broker_id == self._broker_id:
            return "the leader cannot remove itself; another voter must lead first", EntryKind.VOTERS
        if (reason := why_not_change_voters(image, command)) is not None:
            return reason, EntryKind.VOTERS
        # The change takes effect with the entry, so it must not be refused when it is applied.
        _, result = apply(image, image.version + 1, envelope)
        if isinstance(result, Refused):
            return str(result.error), EntryKind.VOTERS
        return None, EntryKind.VOTERS

    def _append(self, proposal: _Proposal, kind: EntryKind) -> None:
        def settle(applied: bool) -> None:
            if self._appended.get(proposal.index) is not proposal:
                return  # it already has another outcome
            del self._appended[proposal.index]
            if applied:
                self._settle(proposal, Ok(proposal.index, self._results.pop(proposal.index)))
            else:
                self._results.pop(proposal.index, None)
                self._settle(proposal, NotApplied("another leader's entry took its place"))

        proposal.index = self._library.append(kind, proposal.data, settle)
        self._appended[proposal.index] = proposal

    def _settle_unknown(self, proposal: _Proposal, reason: str) -> None:
        self._results.pop(proposal.index, None)
        self._settle(proposal, Unknown(reason, proposal.envelope.sequence))

    def _settle(self, proposal: _Proposal, outcome: ProposeOutcome) -> None:
        assert proposal.outcome is None, "each proposal has one outcome"
        proposal.outcome = outcome
        self._settled.append(proposal)
