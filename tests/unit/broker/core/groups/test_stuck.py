"""Which members count as stuck (rule G8)."""

from __future__ import annotations

from millpond_broker.core.groups.stuck import STUCK_MS, Progress, StuckMembers

MEMBER = ("billing", "a")
POLL_MS = 5000


def times_found(*lags: int | None, commits: bool = False, is_heard: bool = True) -> int:
    """How often a member is found whose lag is this at each poll."""
    stuck = StuckMembers()
    found = 0
    for number, lag in enumerate(lags):
        now_ms = number * POLL_MS
        position = number if commits else 7
        progress = Progress({("t", 0): position}, lag, now_ms if is_heard else 0)
        found += len(stuck.update({MEMBER: progress}, now_ms))
    assert (MEMBER[1] in stuck.of("billing")) == (found > 0)
    assert not stuck.of("other")
    return found


POLLS = STUCK_MS // POLL_MS


def test_a_member_is_found_once_when_its_lag_grows_for_a_minute_without_a_commit() -> None:
    assert times_found(*range(1, POLLS + 1)) == 0
    assert times_found(*range(1, POLLS + 2)) == 1
    assert times_found(*range(1, POLLS + 50)) == 1


def test_members_that_are_slow_idle_or_silent_are_not_stuck() -> None:
    growing = range(1, POLLS + 50)
    assert times_found(*growing, commits=True) == 0
    assert times_found(*growing, is_heard=False) == 0
    assert times_found(*[3] * (POLLS + 50)) == 0
    assert times_found(*[0] * (POLLS + 50), 5) == 0


def test_a_lag_that_shrinks_by_retention_and_then_grows_counts_as_growing() -> None:
    assert times_found(*[9] * POLLS, 4, 5) == 1


def test_a_poll_without_an_answer_of_the_leader_neither_finds_nor_forgets_a_member() -> None:
    assert times_found(1, *[None] * POLLS) == 0
    assert times_found(1, *[None] * POLLS, 2, None) == 1


def test_a_member_that_commits_again_or_leaves_is_no_longer_stuck() -> None:
    stuck = StuckMembers()
    for next_poll in ({MEMBER: Progress({("t", 0): 8}, 90, STUCK_MS)}, {}):
        stuck.update({MEMBER: Progress({("t", 0): 7}, 1, 0)}, 0)
        assert stuck.update({MEMBER: Progress({("t", 0): 7}, 2, STUCK_MS)}, STUCK_MS) == [MEMBER]
        stuck.update(next_poll, STUCK_MS + POLL_MS)
        assert not stuck.of("billing")
        stuck.update({}, STUCK_MS + POLL_MS)
