"""The rule by which a task or a work queue keeps failing, from the outcomes of its latest attempts.

Time is divided into *slices* of SLICE_MS, and only slices with attempts count. So a task with three jobs that
are retried once an hour is judged like one with thousands of jobs a second.

Brokers count the outcomes (`core/activity/outcomes.py`). The SDK's `admin/activity.py` adds up their shares
and applies the rule, for the console and `cluster status`.

With the default retries, two jobs that always fail meet the rule after 20 seconds, and one after six minutes.
A snooze is no failure, nor is a try of a step with its own `retries`, nor a worker's death while attempts
remain. The alert `MillpondTaskFailing` adds up each broker's streak, so it may last until an attempt has
succeeded at each of them.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

SLICE_MS: Final = 5000
SLICES: Final = 24
"""How many of a task's latest slices are kept and judged."""
BASELINE_SLICES: Final = 6
"""The successes in this much time before a streak weigh against it. So the few bad jobs of a large batch,
which are still retried when the others are done, are no outage.
"""
FAILURES_MIN: Final = 5
SPAN_SLICES_MIN: Final = 3
"""A streak must last this long, so that jobs whose first retry succeeds are no outage."""
RECENT_MS: Final = 60_000
"""A streak ends after this long without a failure, unless jobs are left that may fail again."""


class Slice(NamedTuple):
    """The outcomes of a task's attempts in one slice. `number` is its time divided by SLICE_MS."""

    number: int
    done: int
    failed: int


class Streak(NamedTuple):
    """A task's latest slices, back to the last one in which at least half of the attempts succeeded."""

    failed: int
    done: int
    """The successes in those slices, and in the BASELINE_SLICES before them."""
    first_ms: int
    last_ms: int

    @property
    def is_outage(self) -> bool:
        """Whether the failures are too many, and have lasted too long, to be chance."""
        has_lasted = self.last_ms - self.first_ms >= SPAN_SLICES_MIN * SLICE_MS
        return has_lasted and self.failed >= FAILURES_MIN and self.failed > self.done


def streak_of(shares: Iterable[Slice], now_ms: int, *, has_backlog: bool = False) -> Streak:
    """Return the streak that a task is in, from the slices of any brokers. If its latest slice went well, the
    streak is empty, and begins now.

    `has_backlog`: new work is waiting, so the failures are not the leftovers of a batch. Earlier successes
    then do not count; they would hide an outage in which each attempt takes long to time out.
    """
    sums: dict[int, Slice] = {}
    for number, done, failed in shares:
        before = sums.get(number, Slice(number, 0, 0))
        sums[number] = Slice(number, before.done + done, before.failed + failed)
    newest_first = sorted(sums.values(), reverse=True)[:SLICES]
    bad = []
    for each in newest_first:
        if each.done >= each.failed:
            break
        bad.append(each)
    first, last = (bad[-1].number, bad[0].number) if bad else (now_ms // SLICE_MS,) * 2
    baseline_slices = 0 if has_backlog else BASELINE_SLICES
    return Streak(
        failed=sum(each.failed for each in bad),
        done=sum(each.done for each in newest_first if each.number >= first - baseline_slices),
        first_ms=first * SLICE_MS,
        last_ms=last * SLICE_MS,
    )


def keeps_failing(streak: Streak, now_ms: int, *, has_jobs: bool) -> bool:
    """Whether a task needs attention. `has_jobs`: its app has jobs that may fail again."""
    return streak.is_outage and (has_jobs or now_ms - streak.last_ms < RECENT_MS)
