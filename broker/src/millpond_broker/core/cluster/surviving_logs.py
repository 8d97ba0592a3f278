"""Chooses the log with which a partition continues after a takeover, and says what it may lack (rule 77).

`cluster.survivors` reads the copies from the directories of stopped brokers.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from millpond_broker.core.metadata.image import PartitionImage
from millpond_broker.core.storage.leader_epochs import LeaderEpochs


@dataclass(frozen=True, kw_only=True, eq=False)
class LogCopy:
    """A partition's log in one data directory, after recovery. log_start <= intact_end <= log_end."""

    directory: str
    broker_id: int | None
    """None if the metadata bind no broker to the directory."""
    epochs: LeaderEpochs
    log_start: int = 0
    intact_end: int = 0
    """The offset of the first damage, or else the log end."""
    log_end: int = 0
    compacted_to: int = 0
    loss: str | None = None
    """Describes the records that the log has lost or may have lost, at its end or by damage."""
    is_damaged: bool = False
    """Whether the loss is more than a shortened end."""

    def epoch_before(self, end: int) -> int | None:
        """Return the leader epoch of the record before this offset; None if the log starts later."""
        return self.epochs.at(end - 1) if end > self.log_start else None

    def has(self, epoch: int | None, end: int) -> bool:
        """Whether this log has, or has deleted, the batch of this epoch and end, and so all before it."""
        if end > self.intact_end:
            return False
        own_epoch = self.epochs.at(max(end - 1, self.log_start))
        if end > max(self.log_start, self.compacted_to):
            return epoch in (None, own_epoch)
        # The batch may be deleted. Only an earlier epoch in its place shows that the logs have diverged.
        return epoch is None or own_epoch is None or own_epoch >= epoch


class Choice(NamedTuple):
    """The log with which a partition continues."""

    copy: LogCopy | None
    gap: str | None
    """Why acknowledged records may be missing, or None."""
    leader_epoch: int
    """The greatest leader epoch in the metadata or in any copy."""


def choose(state: PartitionImage, copies: Sequence[LogCopy]) -> Choice:
    """Choose among the copies of a partition. Of equal copies, the first wins."""
    if not copies:
        return Choice(None, "will be empty: there is no copy here", state.leader_epoch)
    members = (*state.isr, *state.elr) or (state.last_leader,)
    base = _longest([copy for copy in copies if copy.broker_id in members] or copies)
    base_epoch = base.epoch_before(base.intact_end)
    chosen = _longest([copy for copy in copies if copy.has(base_epoch, base.intact_end)])
    leader_epoch = max(state.leader_epoch, *(copy.epochs.latest or 0 for copy in copies))
    return Choice(chosen, _gap_of(state, chosen, copies), leader_epoch)


def _longest(copies: Sequence[LogCopy]) -> LogCopy:
    # A log that was trimmed to its end has no epoch, but shows how far the partition got.
    trimmed_to = max(copy.log_start for copy in copies)

    def rank(copy: LogCopy) -> tuple[int, ...]:
        epoch = copy.epoch_before(copy.intact_end)
        extent = (copy.intact_end >= trimmed_to, -1 if epoch is None else epoch, copy.intact_end)
        return (*extent, not copy.is_damaged, copy.log_start, copy.loss is None)

    return max(copies, key=rank)


def _gap_of(state: PartitionImage, chosen: LogCopy, copies: Sequence[LogCopy]) -> str | None:
    if chosen.is_damaged:
        return chosen.loss
    for copy in copies:
        if not chosen.has(copy.epoch_before(copy.log_end), copy.log_end):
            return (
                f"has diverged: the log in {chosen.directory} is kept (end {chosen.log_end}), and lacks"
                f" records of that in {copy.directory} (end {copy.log_end})"
            )
    complete = {*state.isr, *state.elr} - {cut.broker_id for cut in state.cuts}
    losses = [copy.loss for copy in copies if copy.broker_id in complete]
    if not losses or state.is_offline:
        return "may lack its latest records: no copy here was in sync"
    return None if None in losses else losses[0]
