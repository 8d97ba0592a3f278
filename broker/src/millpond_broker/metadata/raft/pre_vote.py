"""Prevents elections that are useless or cannot succeed (Raft §9.6).

The library starts an election in a new term as soon as it has not heard from a leader for a while, which
deposes the leader. Here a voter must first ask the others in a *pre-vote*. They refuse if they hear a leader,
or have a longer log. So a voter that can send but not receive, or that comes back after its link was broken,
does not disturb the others.

`voter` passes the pre-vote messages to `Elections`, and calls it before each tick of the library.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field
from random import Random

from millpond_broker.metadata.raft.after_reboot import LogEnds
from millpond_broker.metadata.raft.guards import Guards
from millpond_broker.metadata.raft.library import AT_ONCE, NEVER, Library, Timing
from millpond_broker.metadata.raft.messages import PreVote, PreVoted


@dataclass
class _Round:
    """One pre-vote round, which asks all voters whether this one may start an election in `term`."""

    term: int
    granted: set[int] = field(default_factory=set)


class Elections:
    """Runs Raft pre-votes, and lets PySyncObj start an election only if a majority would vote for it."""

    def __init__(
        self,
        library: Library,
        broker_id: int,
        *,
        guards: Guards,
        timing: Timing,
        random: Random,
        now: float,
        has_rebooted: bool,
    ) -> None:
        self._library = library
        self._broker_id = broker_id
        self._guards = guards
        self._timing = timing
        self._random = random
        self._round: _Round | None = None
        # When the next election is due. This time is moved out of the library, which sees NEVER except in a
        # tick in which an election is allowed. The library reads the clock again in its tick, so after a
        # pause of the process it would otherwise start an election without a pre-vote.
        self._stand_at = library.election_at
        self._not_before = 0.0  # see `postpone`
        # After a start, assume a leader: this voter may have heard one just before, and must not help to
        # depose it.
        self._leader_heard_at = now
        self._log_ends = LogEnds(broker_id, now) if has_rebooted else None

    @property
    def due_at(self) -> float:
        """When the next election is due, unless a leader is heard."""
        armed = self._library.election_at  # the library sets a new time when it hears a leader
        return self._stand_at if armed == NEVER else armed

    def postpone(self, until: float) -> None:
        """Do not start an election before this time."""
        self._not_before = until

    def before_tick(self, now: float, voters: Collection[int]) -> PreVote | None:
        """Decide whether the library may start an election in its next tick. If an election is due but has no
        majority of pre-votes yet, return the request to send to the other voters.
        """
        library = self._library
        self._stand_at = self.due_at
        library.election_at = NEVER
        if library.is_leader:
            self._round = None
            self._log_ends = None
            return None
        if set(voters) == {self._broker_id}:
            self._stand_at = min(self._stand_at, now)  # there are no other voters to ask
        if max(self._stand_at, self._not_before) > now:
            return None
        if not self._guards.is_member(self._broker_id, voters):
            self._stand_at = now + self._timing.election_max
            return None
        if library.is_asked_to_take_over or self._has_pre_vote_majority(voters):
            library.election_at = AT_ONCE
            return None
        log_end = library.log_end()
        question = PreVote(log_end.term + 1, log_end.last_index, log_end.last_term)
        # The question is asked in any case, since it tells the others where this log ends.
        may_lead = self._may_support(question, voters, now)
        if may_lead:
            self._round = _Round(question.term, granted={self._broker_id})
        else:
            self._round = None
        if self._has_pre_vote_majority(voters):
            library.election_at = AT_ONCE
            return None
        # A pre-vote disturbs no other voter, so it is repeated soon instead of after another time-out.
        self._stand_at = now + self._timing.heartbeat * self._random.uniform(1.0, 2.0)
        return question

    def on_leader_message(self, now: float) -> None:
        """Note that a message of the current leader has arrived."""
        self._leader_heard_at = now
        self._round = None

    def on_leader_commit(self, commit_index: int) -> None:
        """Note how far the current leader has committed. If this log has caught up with that, it has
        forgotten nothing that matters, and rule 53 no longer applies.
        """
        if self._log_ends is not None:
            end = self._library.log_end()
            if end.last_term == end.term and end.last_index >= commit_index:
                self._log_ends = None

    def has_heard_leader(self, now: float) -> bool:
        """Whether a leader was heard within the time of two elections."""
        return now - self._leader_heard_at <= 2 * self._timing.election_max

    def answer(self, peer: int, asked: PreVote, voters: Collection[int], now: float) -> PreVoted:
        """Answer the pre-vote request of another voter."""
        library = self._library
        hears_leader = library.is_leader or now - self._leader_heard_at < self._timing.election_min
        granted = self._guards.grants_pre_vote(asked, library.log_end(), hears_leader=hears_leader)
        if self._log_ends is not None and peer in voters:
            self._log_ends.note(peer, asked)
        return PreVoted(library.term, granted and self._may_support(asked, voters, now), asked.term)

    def on_pre_vote_answer(self, voter: int, answer: PreVoted, voters: Collection[int]) -> None:
        """Count another voter's answer to a pre-vote. With a majority, the library may start an election in
        its next tick.
        """
        if answer.term > self._library.term:
            # The other voter may have a shorter log, and need this one to win an election. This voter's next
            # term must then exceed the other's.
            self._library.adopt_term(answer.term)
            return
        if self._round is None or answer.asked_term != self._round.term:
            return  # the answer to an earlier round
        if not answer.granted:
            return
        self._round.granted.add(voter)
        if self._has_pre_vote_majority(voters):
            self._stand_at = AT_ONCE

    def _may_support(self, asked: PreVote, voters: Collection[int], now: float) -> bool:
        return self._log_ends is None or self._log_ends.allow(asked, voters, now)

    def _has_pre_vote_majority(self, voters: Collection[int]) -> bool:
        granted: Collection[int] = ()
        if self._round is not None and self._round.term == self._library.term + 1:
            granted = self._round.granted
        return self._guards.may_start_election(granted, voters)
