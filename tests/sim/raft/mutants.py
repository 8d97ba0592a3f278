"""The adapter with one guard taken away: each has to be noticed, and by what.

A mutant overrides one method of `Guards` by what the library does by itself. A row of `MUTANTS` says with
which faults it is looked for, and the seed that found it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from typing import Final

from millpond_broker.core.metadata.apply import MetadataImage
from millpond_broker.metadata.command_codec import decode_snapshot
from millpond_broker.metadata.raft.compaction import CompactionOptions
from millpond_broker.metadata.raft.guards import Guards
from millpond_broker.metadata.raft.messages import (
    Appended,
    AppendEntries,
    InstallSnapshot,
    PreVote,
    RequestVote,
    Vote,
)
from millpond_broker.metadata.raft.voter import VoterOptions
from millpond_broker.metadata.raft_log import RaftLog
from tests.sim.raft import scenarios
from tests.sim.raft.nemesis import Mix
from tests.sim.raft.report import HEAL_SECONDS, Report
from tests.sim.raft.run import Group, Plan, run


class NoSyncBeforeSending(Guards):
    def sync_before_sending(self, raft_log: RaftLog) -> None:
        """Nothing: the library never syncs."""


class NoSyncBeforeCommit(Guards):
    def sync_before_commit(self, raft_log: RaftLog, index: int) -> None:
        """Nothing: likewise."""


class Repeated(Guards):
    def without_known_entries(
        self, term_at: Callable[[int], int | None], begins_after: int, ends_at: int, message: AppendEntries
    ) -> tuple[AppendEntries, int | None]:
        return message, None


class CommitUnknown(Guards):
    def safe_commit_index(self, message: AppendEntries, agrees_up_to: int) -> int:
        return message.commit_index


class ResendStepByStep(Guards):
    def resend_from(self, wanted_index: int, commit_index: int) -> int:
        return wanted_index


class AnswerOfAnyTerm(Guards):
    def is_answer_of_term(self, message: Appended, term: int) -> bool:
        return True


class SnapshotUnchecked(Guards):
    def image_of(self, message: InstallSnapshot) -> MetadataImage | None:
        try:
            return decode_snapshot(message.snapshot.data)
        except ValueError:
            return None


class SnapshotAlways(Guards):
    def is_snapshot_needed(self, message: InstallSnapshot, term_here: int | None, applied_index: int) -> bool:
        return True


class VotesByMessage(Guards):
    def is_vote_counted(self, message: Vote, term: int, voter: int, counted: Collection[int]) -> bool:
        return message.term == term


class StandsUnasked(Guards):
    def may_start_election(self, granted: Collection[int], voters: Collection[int]) -> bool:
        return True


class PreVotesForAll(Guards):
    def grants_pre_vote(self, message: PreVote, log_end: RequestVote, *, hears_leader: bool) -> bool:
        return True


class AnybodyStands(StandsUnasked):
    def is_member(self, broker_id: int, voters: Collection[int]) -> bool:
        return True


class VotersFromAnyLog(Guards):
    def knows_voters(self, cluster_id: bytes | None) -> bool:
        return True


class NewerTermUntold(Guards):
    def should_send_newer_term(self, term: int, current_term: int) -> bool:
        return False


class VotersChangeAtOnce(Guards):
    def may_change_voters(self, last_change_index: int, applied_index: int) -> bool:
        return True


@dataclass(frozen=True)
class Mutant:
    """A guard taken away, and how that is looked for."""

    guard: str
    found_by: int
    """The first seed that noticed."""
    anomaly: str
    """What it noticed. "assertion": an invariant that the broker itself asserts, and ends the process by."""
    guards: type[Guards]
    kinds: tuple[str, ...] = ()
    """Of faults."""
    nodes: int = 3
    every_seconds: float = 0.4
    duplicates: float = 0.0
    garbled: float = 0.0
    options: VoterOptions = field(
        default_factory=lambda: VoterOptions(compaction=CompactionOptions(entries=60, entries_max=200))
    )
    seconds: float = 40.0
    scenario: Callable[[Group], None] | None = None
    """What it depends on that guard for; without one, faults are drawn."""
    heal_seconds: float = HEAL_SECONDS
    admits_all: bool = False
    """Whether it is who may connect that is taken away."""
    besides: type[Guards] = Guards
    """What else is taken away, with which the guard is to be enough."""

    def check_applies(self) -> None:
        """Fail if a method of the mutant no longer overrides a guard."""
        for name in {*dir(self.guards), *dir(self.besides)}:
            assert name.startswith("_") or hasattr(Guards, name), f"Guards has no {name}"

    def run(self, seed: int, *, unmutated: bool = False) -> Report:
        """One run without the guard; `unmutated`: with it."""
        return run(self.plan(seed, unmutated=unmutated))

    def plan(self, seed: int, *, unmutated: bool = False) -> Plan:
        """The run of that seed; `unmutated`: with the guard in force."""
        return Plan(
            seed,
            nodes=self.nodes,
            seconds=self.seconds,
            guards=self.besides() if unmutated else self.guards(),
            mix=Mix(self.kinds, self.every_seconds, self.duplicates, self.garbled),
            options=self.options,
            admits_all=self.admits_all and not unmutated,
            scenario=self.scenario,
            heal_seconds=self.heal_seconds,
        )


_LOGS: Final = ("isolate leader", "stall", "delay", "break", "leader dies", "one way")

MUTANTS: Final = (
    Mutant(
        "sync_before_sending",
        2,
        "lost-acknowledged",
        NoSyncBeforeSending,
        scenario=scenarios.forgotten_acknowledgement,
    ),
    Mutant("sync_before_commit", 0, "lost-acknowledged", NoSyncBeforeCommit, ("power",), nodes=1),
    Mutant("without_known_entries", 0, "assertion", Repeated, _LOGS),
    Mutant("safe_commit_index", 0, "assertion", CommitUnknown, scenario=scenarios.tail_of_deposed),
    Mutant("resend_from", 0, "stuck", ResendStepByStep, scenario=scenarios.long_tail, heal_seconds=10.0),
    Mutant(
        "is_answer_of_term", 0, "lost-acknowledged", AnswerOfAnyTerm, nodes=5, scenario=scenarios.late_answers
    ),
    Mutant("image_of", 0, "digest", SnapshotUnchecked, garbled=0.8, scenario=scenarios.needs_a_snapshot),
    Mutant("is_snapshot_needed", 0, "image-went-back", SnapshotAlways, scenario=scenarios.late_refusals),
    Mutant(
        "is_vote_counted",
        0,
        "too-few-votes",
        VotesByMessage,
        nodes=5,
        duplicates=1.0,
        scenario=scenarios.vote_that_came_twice,
    ),
    Mutant("may_start_election", 0, "leader-flaps", StandsUnasked, scenario=scenarios.deaf_voter),
    Mutant("grants_pre_vote", 0, "leader-flaps", PreVotesForAll, scenario=scenarios.unheard_leader),
    Mutant("is_member", 0, "too-few-votes", AnybodyStands, ("wipe", "replace"), besides=StandsUnasked),
    Mutant("knows_voters", 0, "too-few-votes", VotersFromAnyLog, ("wipe", "replace")),
    Mutant("should_send_newer_term", 1, "stuck", NewerTermUntold, scenario=scenarios.one_ahead_in_term),
    Mutant("may_change_voters", 0, "assertion", VotersChangeAtOnce, scenario=scenarios.two_at_once),
    Mutant(
        "Voter.admit", 0, "lost-acknowledged", Guards, admits_all=True, scenario=scenarios.wiped_under_its_id
    ),
)
