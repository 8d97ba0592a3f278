"""Keeps a voter whose disk may have forgotten entries from electing a leader that lacks them (rule 53).

`pre_vote` uses a `LogEnds` from a reboot until the voter has caught up with a leader, or leads.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from millpond_broker.metadata.raft.messages import PreVote

ABSENT_SECONDS_MAX: Final = 30.0
"""How long after its start a voter waits for absent ones to say where their logs end."""


class LogEnds:
    """Where the logs of other voters end. Each says so in its pre-votes, as long as it hears no leader."""

    def __init__(self, broker_id: int, now: float) -> None:
        self._broker_id = broker_id
        self._until = now + ABSENT_SECONDS_MAX
        self._ends: dict[int, tuple[int, int]] = {}  # by voter: last term and last index

    def note(self, voter: int, asked: PreVote) -> None:
        """Remember the end of another voter's log."""
        self._ends[voter] = asked.last_term, asked.last_index

    def allow(self, asked: PreVote, voters: Collection[int], now: float) -> bool:
        """Whether this voter may support the candidate that has sent `asked`.

        A committed entry was on a majority of the voters. So once enough of them were heard, one must have
        the entry, even if this voter has forgotten it. The candidate's log must be as long as all of theirs.
        After `ABSENT_SECONDS_MAX`, any candidate is allowed.
        """
        if now >= self._until:
            return True
        absent = set(voters) - {self._broker_id, *self._ends}
        has_heard_enough = not absent or len(absent) < len(voters) // 2
        is_longest = all(end <= (asked.last_term, asked.last_index) for end in self._ends.values())
        return has_heard_enough and is_longest
