"""Stores that a timeout around a step has expired without cancelling it, and repeats that (rule J11).

Such an *expiry* can decide the body's path. A later pass gets outcomes at once, so the timeout would not
expire again by itself. There are two kinds:

- The timeout does not cancel the step, as that of `asyncio.wait`, or one around `asyncio.shield`.
- The step has used up most of the time, and the timeout cancels an `await` that follows the step.

A plain sleep that races a step counts as a timeout of the first kind.

An expiry is stored with the next new call, since only then can anything follow from it. A later pass makes
the timeout expire at the same place among the outcomes. If the timeout is no longer there, the job stops,
unless the body takes the stored path all the same.

`timers` and `sleeps` find the timeouts. `coroutines` is the caller.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from heapq import heappop, heappush
from itertools import count, takewhile
from typing import Any, Final, NamedTuple
from weakref import WeakSet

from msgspec.structs import replace

from millpond._jobs.history import Entry, Expiry
from millpond.tasks._steps import timers
from millpond.tasks._steps.branches import has_unseen_error
from millpond.tasks._steps.order import rank_of
from millpond.tasks._steps.sleeps import PREFIX, Sleeps
from millpond.tasks._steps.stepper import Stepper
from millpond.tasks._steps.timers import Timer
from millpond.tasks._steps.turns import POLL_SECONDS, StartHelper, Turns, let_others_run, loop_time

NEAR_SECONDS: Final = 0.002
"""A timeout is checked this long before its deadline. If it has ended by then, it has not expired. Most
timeouts do not tell that afterwards.
"""
SEARCH_SECONDS: Final = (0.01, 0.1)
"""While branches are in calls, their parents are searched for new timeouts. The pause between two searches
grows from the first of these times to the second.
"""
REST_SECONDS: Final = 0.0003
"""Each call under way adds this to the pause between searches, times the number of passes that search. It is
about ten times what the search from one call takes.
"""
SLACK_SECONDS: Final = 1.0
"""A later pass waits for a stored timeout to begin for twice as long as the first pass waited for its expiry,
and this much more.
"""

_searchers: Final = WeakSet["Expiries"]()
"""The passes of this process that are searching the parents of their branches."""


@dataclass(eq=False)
class _Watched:
    """A timeout that was found around a call."""

    timer: Timer
    found_at: float
    names: dict[str, str] = field(default_factory=dict)
    """By each step that it surrounds: the timeout's name as seen from that step. The latest step is last."""
    is_near: bool = False
    """Whether it was running just before its deadline."""
    is_explained: bool = False
    """Whether the history already tells that it has expired."""


class _Seen(NamedTuple):
    """An expiry that is not stored yet."""

    watched: _Watched
    entry: Entry


class Expiries:
    """The timeouts around the calls of one pass on one event loop."""

    def __init__(self, stepper: Stepper, turns: Turns, start: StartHelper) -> None:
        self._stepper = stepper
        self._body_task = stepper.environment.body_task
        self.sleeps = Sleeps(self._body_task, stepper.environment.package)
        self._turns = turns
        self._start = start
        self._loop = asyncio.get_running_loop()
        self._calls: dict[str, asyncio.Task[Any]] = {}
        """The calls that are under way, by the names of their steps."""
        self._raced: dict[str, None] = {}
        """The steps among those calls that a sleep can outrun, as an ordered set."""
        self._unsearched: list[str] = []
        """The steps of new calls, whose timeouts are searched for in the next turn of the loop."""
        self._changed_at = loop_time()
        """When a call last ended, or a timeout last expired."""
        self._changed = asyncio.Event()
        self._searcher: asyncio.Task[None] | None = None
        self._watched: dict[Timer, _Watched] = {}
        self._by_name: dict[tuple[str, str], _Watched] = {}
        """By step and name: the latest timeout with that name. Only steps with stored expiries are in it."""
        self._missed: set[tuple[str, str]] = set()
        """The step and the name of each timeout for which a repeat has waited in vain."""
        self._missed_sleeps: set[str] = set()
        """The names of the sleeps among them. The repeats beside other steps do not wait for them again."""
        self._expired_early: set[int] = set()
        """The numbers of the stored expiries whose first timeout was made to expire together with an earlier
        one.
        """
        self._expired_at = -math.inf
        """When a timeout was last seen to expire."""
        self._checks: list[tuple[float, int, _Watched]] = []
        """A heap of the next check of each running timeout: its time, a number that breaks ties, and the
        timeout.
        """
        self._numbers = count()
        self._alarm: asyncio.TimerHandle | None = None
        """Fires at the first of those checks."""
        self._seen: list[_Seen] = []
        self.repeats: set[asyncio.Task[None]] = set()
        """A task for each stored expiry that is still to be repeated."""

    def close(self) -> None:
        """Stop checking timeouts."""
        self._checks.clear()
        self._set_alarm()

    # --- finding timeouts -------------------------------------------------------------------------------

    @contextmanager
    def watching(self, step: str, task: asyncio.Task[Any]) -> Iterator[None]:
        """Surround a call, in its own task, and watch the timeouts around it."""
        is_branch = task is not self._body_task
        self._check_due()
        self._calls[step] = task
        if self.sleeps.note_call(task):
            self._raced[step] = None
        self._watch(step, timers.scopes_of(task))  # before the step's function enters its own
        self._search_soon(step)
        if is_branch and self._searcher is None:
            self._searcher = self._start(self._search_parents())
        try:
            yield
        finally:
            if is_branch:
                self._watch(step, timers.above(task, self._body_task))
            if step in self._stepper.rules.history.expiries:
                self._watch_sleeps(step)
            self._raced.pop(step, None)
            self._calls.pop(step, None)  # a body may have used the name twice
            self._note_change()

    def _search_soon(self, step: str) -> None:
        """Search for the timeouts around a call in the next turn of the loop, when its task waits."""
        if not self._unsearched:
            self._loop.call_soon(self._search_new_calls)
        self._unsearched.append(step)

    def _search_new_calls(self) -> None:
        steps = self._unsearched
        self._unsearched = []
        for step in steps:
            task = self._calls.get(step)
            if task is not None:
                self._watch(step, timers.blocks_of(task) | timers.above(task, self._body_task))

    async def _search_parents(self) -> None:
        """Search the tasks above all calls again and again, since a parent can begin a timeout while its
        branch is in a call.
        """
        least_s, most_s = SEARCH_SECONDS
        pause_s = least_s
        _searchers.add(self)
        try:
            while self._calls and not self._stepper.has_ended:
                self._changed.clear()
                if pause_s == least_s:
                    await let_others_run()
                for step, task in self._calls.items():
                    self._watch(step, timers.above(task, self._body_task))
                if self._raced:
                    self._watch_sleeps(next(iter(self._raced)))
                await asyncio.sleep(REST_SECONDS * len(self._calls) * len(_searchers))

                with suppress(TimeoutError):
                    async with asyncio.timeout(pause_s):
                        await self._changed.wait()
                if self._changed.is_set():
                    pause_s = least_s
                else:
                    pause_s = min(2 * pause_s, most_s)
        finally:
            _searchers.discard(self)
            self._searcher = None

    def _watch_sleeps(self, step: str) -> None:
        """Watch the sleeps that count as timeouts around this step."""
        sleeps = self.sleeps.running()
        self._watch(step, sleeps)
        for name, timer in sleeps.items():
            watched = self._watched.get(timer)
            if watched is not None and watched.names[step].startswith(PREFIX):
                watched.names[step] = name  # a sleep's name changes when another sleep ends

    def _watch(self, step: str, timeouts: timers.Named) -> None:
        """Note that these timeouts surround a step, and begin to watch the new ones that are running."""
        for name, timer in timeouts.items():
            watched = self._watched.get(timer)
            if watched is None:
                deadline = timer.deadline()
                if deadline is None:
                    continue
                self._watched[timer] = watched = _Watched(timer, loop_time())
                self._plan_check(watched, deadline)
                self._set_alarm()
            watched.names.setdefault(step, name)
            if step in self._stepper.rules.history.expiries:
                self._by_name[step, name] = watched

    def _note_change(self) -> None:
        self._changed_at = loop_time()
        self._changed.set()

    # --- seeing them expire -----------------------------------------------------------------------------

    def _plan_check(self, watched: _Watched, deadline: float) -> None:
        """Plan the next check of a timeout: shortly before its deadline, or at the deadline if
        that is near.
        """
        watched.is_near = deadline - loop_time() < 2 * NEAR_SECONDS
        at = deadline if watched.is_near else deadline - NEAR_SECONDS
        heappush(self._checks, (at, next(self._numbers), watched))

    def _set_alarm(self) -> None:
        if self._alarm is not None:
            self._alarm.cancel()
        self._alarm = None
        if self._checks:
            self._alarm = self._loop.call_at(self._next_check_at, self._check_due)

    @property
    def _next_check_at(self) -> float:
        """The time of the first planned check, or infinity."""
        if not self._checks:
            return math.inf
        at, _, _ = self._checks[0]
        return at

    def _check_due(self) -> None:
        """Check the timeouts whose checks are due. Those that still run get another check, and those that
        have expired are noted.
        """
        if not self._checks:
            return
        due: list[_Watched] = []
        while self._checks and self._next_check_at < loop_time() + NEAR_SECONDS:
            _, _, watched = heappop(self._checks)
            due.append(watched)
        now_ms = self._stepper.now_ms()
        for watched in due:
            deadline = watched.timer.deadline()
            if deadline is not None:
                self._plan_check(watched, deadline)
                continue
            del self._watched[watched.timer]
            has_expired = watched.is_near and watched.timer.has_expired()
            if has_expired and not watched.is_explained:
                self._note_expiry(watched, now_ms)
        self._set_alarm()

    def _note_expiry(self, watched: _Watched, now_ms: int) -> None:
        """Make the entry of an expiry, under the latest step that the timeout surrounds. `bind` stores it."""
        step, name = next(reversed(watched.names.items()))
        is_beside_call = any(surrounded in self._calls for surrounded in watched.names)
        if is_beside_call:
            since = self._changed_at
        else:
            since = max(self._changed_at, watched.found_at)
        expiry = Expiry(name, round(1000 * (loop_time() - since)), is_beside_call)
        after = self._stepper.order.delivered if self._stepper.rules.is_loaded else 0
        entry = Entry(step, "expired", now_ms, after=after, expiry=expiry)
        self._seen.append(_Seen(watched, entry))
        self._expired_at = loop_time()
        self._note_change()

    def seconds_to_hold(self) -> float:
        """Return how long an outcome has to wait, so that it does not tie with a timeout. A later pass could
        not repeat a tie.
        """
        self._check_due()
        is_about_to_expire = bool(self._checks) and self._next_check_at < loop_time() + 2 * NEAR_SECONDS
        if is_about_to_expire or loop_time() - self._expired_at < NEAR_SECONDS:
            return 3 * NEAR_SECONDS
        return 0.0

    def note_explained(self, timer: Timer) -> None:
        """Note that a timeout's expiry needs no new entry: the outcome of a call that it has cancelled tells
        of it, or it repeats a stored expiry.
        """
        watched = self._watched.get(timer)
        if watched is not None:
            watched.is_explained = True
        self._seen = [seen for seen in self._seen if seen.watched.timer != timer]

    @property
    def has_unstored(self) -> bool:
        return bool(self._seen)

    def bind(self, next_step: str) -> None:
        """Let the next write store the expiries that the body may have seen, since it now calls
        `next_step`.
        """
        final = [seen.entry for seen in self._seen if self._may_be_seen(seen.watched)]
        self._seen = [seen for seen in self._seen if not self._may_be_seen(seen.watched)]
        for entry in _with_counts(final):
            assert entry.expiry is not None, "the entry is one of an expiry"
            self._stepper.rules.add_expiry(replace(entry, expiry=replace(entry.expiry, next_step=next_step)))

    def _may_be_seen(self, watched: _Watched) -> bool:
        """Whether the body may know of an expiry. It does not while the TimeoutError still waits for a
        function to end, or lies in a branch whose exception nobody has got.
        """
        timer = watched.timer
        if timer.is_unwinding():
            return False
        return not (timer.cancels and has_unseen_error(timer.task))

    # --- repeating stored expiries ----------------------------------------------------------------------

    def begin_repeats(self, step: str) -> bool:
        """Start a task for each stored expiry of a step, and return whether there are any. If so, the step's
        call has to let the loop turn, so that the timeouts around it are found.
        """
        entries = self._stepper.rules.history.expiries.get(step, ())
        for entry in entries:
            self._stepper.order.claim(rank_of(entry))
            self._stepper.unrepeated[entry.index] = entry
            repeat = self._start(self._repeat(entry))
            self.repeats.add(repeat)
            repeat.add_done_callback(self.repeats.discard)
        if entries:
            self._search_soon(step)  # the first search may have come before the history was loaded
        return bool(entries)

    async def _repeat(self, entry: Entry) -> None:
        """Repeat a stored expiry in its turn. If its timeout is not there, it stays in
        `stepper.unrepeated`.
        """
        stepper = self._stepper
        expiry = entry.expiry
        assert expiry is not None, "the entry is one of an expiry"
        await self._turns.take(rank_of(entry))
        try:
            times = expiry.count
            if entry.index in self._expired_early:
                times -= 1
            for _ in range(times):
                if not await self._expire_again(entry, expiry):
                    return
                await let_others_run()
            del stepper.unrepeated[entry.index]
        finally:
            stepper.order.skip(rank_of(entry))
            self._turns.release()

    async def _expire_again(self, entry: Entry, expiry: Expiry) -> bool:
        """Make a stored timeout expire once, and return whether it was there to expire.

        A timeout that has cancelled a plain `await` first gets the time that it had left, so that it cancels
        the same `await` again.
        """
        if self._take_early_expiry(entry.name, expiry):
            return True
        watched = await self._find(entry.name, expiry)
        if watched is None:
            return False
        if not expiry.is_beside_call:
            expires_at = max(self._changed_at, watched.found_at) + expiry.after_ms / 1000
            await asyncio.sleep(expires_at - loop_time())
            self._check_due()
            if not self._can_stand_for_expiry(watched):
                return False
        together = self._expired_together_with(entry, watched)
        # Those that cancel come first, so that they reach the task before another timeout wakes it.
        for timeout in sorted(together, key=lambda other: not other.timer.cancels):
            self.note_explained(timeout.timer)
            timeout.timer.expire()
        self._note_change()
        return True

    def _take_early_expiry(self, step: str, expiry: Expiry) -> bool:
        """Return whether this pass has been so slow that the timeout has expired by itself, in an earlier
        round of the body's loop. That expiry then counts as the repeat.
        """
        latest = self._by_name.get((step, expiry.timer))
        for seen in self._seen:
            names = seen.watched.names
            if expiry.timer.startswith(PREFIX):  # a sleep has the same name from every step
                is_same = expiry.timer in names.values()
            else:
                is_same = expiry.timer == names.get(step)
            if is_same and seen.watched is not latest:
                self.note_explained(seen.watched.timer)
                return True
        return False

    def _expired_together_with(self, entry: Entry, first: _Watched) -> list[_Watched]:
        """Return this timeout, and the running ones whose stored expiries came at the same moment. If nested
        timeouts have one deadline, the body must not see the inner one expire alone.
        """
        together = [first]
        later = (self._stepper.unrepeated.get(index) for index in count(entry.index + 1))
        for other in takewhile(lambda expired: _is_at_once(entry, expired), later):
            assert other is not None, "it is at once"
            watched = self._by_name.get((other.name, other.expiry.timer if other.expiry else ""))
            if watched is None or watched.timer.deadline() is None:
                break
            if watched in together or other.index in self._expired_early:
                break
            self._expired_early.add(other.index)
            together.append(watched)
        return together

    def _can_stand_for_expiry(self, watched: _Watched) -> bool:
        """Whether a timeout is still running, or has just expired by itself. One with the right name may
        instead be from an earlier round of the body's loop, and have ended.
        """
        has_just_expired = any(seen.watched is watched for seen in self._seen)
        return has_just_expired or watched.timer.deadline() is not None

    async def _find(self, step: str, expiry: Expiry) -> _Watched | None:
        """Wait for the timeout that a stored expiry names. Returns None if it has not begun in time, or the
        step's call has ended first.
        """
        until = loop_time() + 2 * expiry.after_ms / 1000 + SLACK_SECONDS
        while not (self._stepper.has_ended or (step, expiry.timer) in self._missed):
            task = self._calls.get(step)
            if task is not None:
                self._watch(step, timers.above(task, self._body_task))
                self._watch_sleeps(step)
            self._check_due()
            watched = self._by_name.get((step, expiry.timer))
            if watched is not None and self._can_stand_for_expiry(watched):
                return watched
            is_hopeless = task is None or expiry.timer in self._missed_sleeps
            if is_hopeless or loop_time() >= until:
                self._missed.add((step, expiry.timer))
                if task is not None and expiry.timer.startswith(PREFIX):
                    self._missed_sleeps.add(expiry.timer)
            else:
                await asyncio.sleep(POLL_SECONDS)
        return None


def _is_at_once(first: Entry, other: Entry | None) -> bool:
    """Whether the `other` expiry came after the `first` with no outcome between, and no time after the one
    before it.
    """
    if other is None or other.expiry is None:
        return False
    return other.after == first.after and not other.expiry.after_ms


def _with_counts(entries: list[Entry]) -> list[Entry]:
    """Merge repeated expiries into one entry with a count. They come from a body that polls a running step in
    a loop, with a short timeout each time.
    """
    merged: list[Entry] = []
    for entry in entries:
        last = merged[-1] if merged else None
        if last is not None and last.expiry is not None and _is_same_again(last, entry):
            merged[-1] = replace(last, expiry=replace(last.expiry, count=last.expiry.count + 1))
        else:
            merged.append(entry)
    return merged


def _is_same_again(first: Entry, second: Entry) -> bool:
    """Whether the second expiry is a further one of the same timeout, at the same place among the
    outcomes.
    """
    assert first.expiry is not None, "it is an expiry"
    assert second.expiry is not None, "it is an expiry"
    is_same_place = (first.name, first.after) == (second.name, second.after)
    return is_same_place and first.expiry.timer == second.expiry.timer and second.expiry.is_beside_call
