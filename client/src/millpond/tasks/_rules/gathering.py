"""Decides which jobs of a bulk task share a call, and what is tried after a call has failed (rule J16).

Invariants:

- A call has at most `size` jobs, all with one key, in the order in which they came.
- A job with retries fails for good by the failure of a whole call only if it was alone in that call.
- A job without retries is in only one call (rule J26).

It has no clock and does no I/O. `tasks._working.bulk` and `tasks._working.bulk_in_memory` are the callers.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Sequence
from itertools import islice
from typing import TYPE_CHECKING, Final, Generic, TypeVar

if TYPE_CHECKING:
    from millpond.tasks._rules.attempts import AttemptOutcome


J = TypeVar("J", bound=Hashable)

SIZE_MAX: Final = 1000
"""The most jobs in a call. It is the most that a worker can hold of one lane."""
WAITING_CALLS: Final = 2
"""For how many full calls of each task a busy worker holds jobs, besides those that run."""
OUTAGE_FAILURES: Final = 3
"""This many lone items that fail in a row show an outage, and not a bad item."""
LATE_SECONDS: Final = 0.5
"""A call that has been due for this long shows that its worker is busy."""


class Gathering(Generic[J]):
    """The jobs of one task that wait for a call. Times are seconds of the caller's clock."""

    def __init__(self, size: int, wait_s: float) -> None:
        self.size = size
        self._wait_s = wait_s
        self._groups: dict[str, dict[J, None]] = {}
        """The jobs of each key, oldest first. No group is empty."""
        self._waiting: dict[J, tuple[str, float]] = {}
        """The key of each job, and when its wait is over. Oldest first."""
        self._full: dict[str, None] = {}
        """The keys that wait for no further job: they have at least `size`, or one that runs alone."""

    def __len__(self) -> int:
        return len(self._waiting)

    def add(self, job: J, key: str, now: float) -> None:
        self._waiting[job] = key, now + self._wait_s
        group = self._groups.setdefault(key, {})
        group[job] = None
        if len(group) >= self.size:
            self._full[key] = None

    def add_alone(self, job: J, now: float) -> None:
        """Add a job that waits for no other, and has a call to itself."""
        key = f"alone {id(job)}"
        self.add(job, key, now)
        self._full[key] = None

    def hurry(self, now: float) -> None:
        """End the wait of the oldest job. There must be one."""
        job, (key, at) = next(iter(self._waiting.items()))
        self._waiting[job] = key, min(at, now)

    def remove(self, job: J) -> None:
        """Forget a job, if it is waiting."""
        if job not in self._waiting:
            return
        key, _ = self._waiting.pop(job)
        group = self._groups[key]
        del group[job]
        if len(group) < self.size:
            self._full.pop(key, None)
        if not group:
            del self._groups[key]

    def due_at(self, now: float) -> float | None:
        """Return when the next call can begin, or None if no job waits."""
        if not self._waiting:
            return None
        _, at = next(iter(self._waiting.values()))
        return min(at, now) if self._full else at

    def is_backed_up(self, now: float) -> bool:
        """Whether further jobs would only wait: a call is full, or one is long overdue."""
        at = self.due_at(now)
        return bool(self._full) or (at is not None and now - at > LATE_SECONDS)

    def take(self, now: float) -> list[J]:
        """Remove and return the jobs of the next call, or none if no call is due.

        The oldest job goes first once its wait is over, so that full calls of other keys cannot starve it.
        """
        if not self._waiting:
            return []
        key, at = next(iter(self._waiting.values()))
        if at > now:
            if not self._full:
                return []
            key = next(iter(self._full))
        jobs = list(islice(self._groups[key], self.size))
        for job in jobs:
            self.remove(job)
        return jobs

    def take_all(self) -> list[J]:
        jobs = list(self._waiting)
        for job in jobs:
            self.remove(job)
        return jobs


def further_jobs(gatherings: Sequence[Gathering[J]], in_calls: int, ahead_max: int, now: float) -> int:
    """Return how many jobs a lane may hold beyond its `concurrency`. `in_calls` of them have a place.

    The number grows only with the jobs that really come, so a backlog of plain jobs stays in its queue. At
    most `ahead_max` of them are jobs that have not come yet, and that may turn out to be plain.
    """
    waiting = sum(map(len, gatherings))
    if not (waiting or in_calls):
        return 0
    sizes = sum(gathering.size for gathering in gatherings)
    room = waiting + min(sizes + waiting, ahead_max)
    if any(gathering.is_backed_up(now) for gathering in gatherings):
        room = min(room, WAITING_CALLS * sizes)
    return in_calls + room


class Halving(Generic[J]):
    """The calls that it takes until each of some jobs has an outcome."""

    def __init__(
        self,
        together: Sequence[J],
        alone: Iterable[J],
        *,
        has_retry: Callable[[J], bool],
        may_repeat: Callable[[J], bool],
    ) -> None:
        """`has_retry`: whether a job has a retry left. `may_repeat`: whether it has any retries at all."""
        self._has_retry = has_retry
        self._may_repeat = may_repeat
        self._lone_failures = 0
        """How many calls of one item have failed since a call has last done anything else."""
        self._parts = [[job] for job in alone]
        """The calls that are still to be made. The last is the next."""
        if together:
            self._parts.append(list(together))

    def next_call(self) -> list[J]:
        """Return the jobs of the next call, or none if all have their outcomes."""
        return self._parts.pop() if self._parts else []

    def settle(self, jobs: Sequence[J], outcome: AttemptOutcome) -> list[tuple[J, AttemptOutcome]]:
        """Take the outcome of a call, and return the jobs that have their own outcome now. The others get
        further calls.
        """
        settled = []
        undecided = []
        for job, own in zip(jobs, outcome.of_items or [None] * len(jobs), strict=True):
            if own is None:
                undecided.append(job)
            else:
                settled.append((job, own._replace(started_ms=_start_of(own, outcome))))
        has_failed = outcome.kind in ("error", "fail")
        if has_failed and len(undecided) > 1:
            settled += [
                (job, outcome._replace(of_items=())) for job in undecided if not self._may_repeat(job)
            ]
            again = [job for job in undecided if self._may_repeat(job)]
            middle = len(again) // 2
            self._parts += filter(None, [again[middle:], again[:middle]])
        else:
            settled += [(job, outcome._replace(of_items=())) for job in undecided]
            is_lone_failure = outcome.kind == "error" and bool(undecided)
            self._lone_failures = self._lone_failures + 1 if is_lone_failure else 0
            if self._lone_failures >= OUTAGE_FAILURES:
                settled += [(job, outcome._replace(of_items=())) for job in self._take_those_with_retries()]
        return settled

    def _take_those_with_retries(self) -> list[J]:
        jobs = [job for part in self._parts for job in part if self._has_retry(job)]
        parts = ([job for job in part if not self._has_retry(job)] for part in self._parts)
        self._parts = [part for part in parts if part]
        return jobs


def _start_of(own: AttemptOutcome, of_call: AttemptOutcome) -> int | None:
    """Return when a job's attempt began. An unrunnable job was never passed to the function."""
    return None if own.kind == "unfit" else of_call.started_ms
