"""The replication machines with one rule taken away: the world of `replicas`, or a story, has to notice.

A row says which: a plan, under which a bug is found within 200 seeds, or the story of
exactly this bug, for those that take too rare a chain of chances.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any, NamedTuple

import pytest

from millpond_broker.core.metadata.commands import InSyncMember
from millpond_broker.core.replication.follower import Follower, FollowerEffects, FollowerState
from millpond_broker.core.replication.follower_progress import FollowerProgress, Followers
from millpond_broker.core.replication.isr import AlterOutcome, IsrChangeRequest, IsrTracker, Member
from millpond_broker.core.replication.leader import Leader
from millpond_broker.core.replication.messages import (
    Acknowledgement,
    Answer,
    Diverging,
    FetchPosition,
    Push,
    Serving,
)
from millpond_broker.core.storage.leader_epochs import LeaderEpochs
from tests.property.replica_judge import Violation
from tests.property.replica_models import Plan
from tests.property.replicas import run
from tests.unit.broker.core.replication import test_leader_stories as stories

SEEDS_MAX = 200

_request_change = IsrTracker.request_change
_answered = IsrTracker.answered
_on_fetch_position = Followers.on_fetch_position
_begin = Follower.begin
_review = Leader._review_isr_candidate


def leader_counts_its_log_end(self: Leader[Any], log_end: int, durable_end: int) -> int:
    """Rule 6."""
    return log_end


def followers_count_their_log_end(
    self: Followers, sender: Member, said: Acknowledgement, _now_ms: int
) -> None:
    """Rule 6."""
    follower = self._follower_of_session(sender, said.leader_epoch, said.session)
    if follower is not None:
        follower.end = max(follower.end, said.log_end)


def shrink_counts_at_once(
    self: IsrTracker,
    joining: Collection[InSyncMember],
    leaving: Collection[int],
    unseated: Collection[int],
    now_ms: int,
) -> IsrChangeRequest | None:
    """Rule 6."""
    isr_request = _request_change(self, joining, leaving, unseated, now_ms)
    self.maximal -= frozenset(leaving)
    return isr_request


def expansion_counts_when_committed(
    self: IsrTracker,
    joining: Collection[InSyncMember],
    leaving: Collection[int],
    unseated: Collection[int],
    now_ms: int,
) -> IsrChangeRequest | None:
    """Rules 6 and 10."""
    isr_request = _request_change(self, joining, leaving, unseated, now_ms)
    self.maximal = self.committed.isr
    return isr_request


def acknowledgements_of_any_session_count(
    self: Followers, sender: Member, said: Acknowledgement, _now_ms: int
) -> None:
    """Rule 37."""
    follower = self._by_id[sender.broker_id]
    follower.end = max(follower.end, said.durable_end if self._waits_for_sync else said.log_end)


def cut_by_high_watermark(self: Follower) -> FollowerEffects:
    """Rule 5: as Kafka before KIP-101."""
    if self.state is FollowerState.IDLE and self.session == 0 and self.high_watermark < self.position.log_end:
        self.state, self.session = FollowerState.TRUNCATING, 1
        return FollowerEffects(truncate_to=self.high_watermark)
    return _begin(self)


def high_watermark_moves_below_min_insync(self: IsrTracker) -> bool:
    """Rule 6: strict minISR."""
    return True


def one_that_diverges_is_counted(
    self: Followers, report: FetchPosition, epochs: LeaderEpochs, registered_epoch: int
) -> Answer:
    """Rule 3."""
    answer = _on_fetch_position(self, report, epochs, registered_epoch)
    if isinstance(answer, Diverging):
        self._open_session(self._by_id[report.follower], report)
        self._by_id[report.follower].has_session = True
    return answer


def divergence_is_not_looked_for(
    self: Followers, report: FetchPosition, epochs: LeaderEpochs, registered_epoch: int
) -> Answer:
    """Rule 3."""
    answer = _on_fetch_position(self, report, epochs, registered_epoch)
    if isinstance(answer, Diverging) and report.fetch_offset <= self._ends.log_end:
        self._open_session(self._by_id[report.follower], report)
        ends = self._ends
        return Serving(
            answer.leader_epoch, answer.session, report.fetch_offset, ends.high_watermark, ends.log_start
        )
    return answer


def whoever_has_a_session_may_join(self: Leader[Any], follower: FollowerProgress, now_ms: int) -> None:
    """Rule 10: at or past the high watermark, and the start of the epoch."""
    _review(self, follower, now_ms)
    follower.is_joining |= (
        follower.has_session
        and follower.broker_id not in self.isr_tracker.committed.isr
        and self.isr_tracker.is_eligible(follower.broker_id, follower.broker_epoch)
    )


def ineligible_is_the_end_of_it(
    self: IsrTracker, isr_request: IsrChangeRequest, outcome: AlterOutcome, now_ms: int
) -> IsrChangeRequest | None:
    """Rule 11: another request of the same may still be under way."""
    if self._pending is not None:
        self._pending.asked = 1
    return _answered(self, isr_request, outcome, now_ms)


def answers_of_any_session_are_heard(self: Follower, said: Answer | Push) -> bool:
    """Rule 37."""
    return True


def the_damaged_log_is_emptied_at_once(self: Follower) -> FollowerEffects:
    """Rule 15."""
    self._enter(FollowerState.LEAVING)
    return self._empty_log(self.position.log_start)


class Mutant(NamedTuple):
    """A method that is replaced, and where that shows."""

    owner: type
    name: str
    instead: Callable[..., Any]
    found_by: Plan | Callable[[], None]


MUTANTS = [
    Mutant(Leader, "_own_end", leader_counts_its_log_end, Plan()),
    Mutant(Followers, "acknowledged", followers_count_their_log_end, Plan()),
    Mutant(IsrTracker, "request_change", shrink_counts_at_once, Plan()),
    Mutant(IsrTracker, "request_change", expansion_counts_when_committed, Plan(fault_rate=0.1)),
    Mutant(
        Followers,
        "acknowledged",
        acknowledgements_of_any_session_count,
        stories.test_messages_of_other_sessions_are_ignored,
    ),
    Mutant(Follower, "begin", cut_by_high_watermark, Plan()),
    Mutant(
        IsrTracker, "has_enough", property(high_watermark_moves_below_min_insync, lambda *_: None), Plan()
    ),
    Mutant(Followers, "on_fetch_position", one_that_diverges_is_counted, Plan()),
    Mutant(Followers, "on_fetch_position", divergence_is_not_looked_for, Plan()),
    Mutant(Leader, "_review_isr_candidate", whoever_has_a_session_may_join, Plan()),
    Mutant(
        IsrTracker,
        "answered",
        ineligible_is_the_end_of_it,
        stories.test_an_ineligible_answer_does_not_end_an_earlier_isr_request,
    ),
    Mutant(
        Follower,
        "_is_of_current_session",
        answers_of_any_session_are_heard,
        Plan(waits_for_sync=False, fault_rate=0.02, is_harsh=True),
    ),
    Mutant(Follower, "corrupt", the_damaged_log_is_emptied_at_once, Plan()),
]


def _name(mutant: Mutant) -> str:
    instead = mutant.instead
    return (instead.fget if isinstance(instead, property) else instead).__name__


@pytest.mark.parametrize("mutant", MUTANTS, ids=_name)
@pytest.mark.planted
def test_a_planted_bug_is_found(mutant: Mutant, monkeypatch: pytest.MonkeyPatch, begin_search) -> None:
    monkeypatch.setattr(mutant.owner, mutant.name, mutant.instead)
    begin_search((mutant.owner, mutant.name))
    found_by = mutant.found_by
    if not isinstance(found_by, Plan):
        with pytest.raises(AssertionError):
            found_by()
        return
    for seed in range(SEEDS_MAX):
        try:
            run(seed, found_by)
        except (Violation, AssertionError):
            return
    pytest.fail(f"{SEEDS_MAX} seeds do not notice it")
