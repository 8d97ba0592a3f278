"""Hands the outcomes of steps to the tasks of one event loop, one at a time and in order (rule J11).

After each outcome, the event loop runs until the body has reacted to it. The first pass and all later ones go
through here alike, so the same branch wins a race in each.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Coroutine
from heapq import heappop, heappush
from itertools import count
from typing import Any, Final, NamedTuple

from millpond.tasks._steps.concurrency.branches import tasks_of
from millpond.tasks._steps.stepper import Stepper

LOOP_TURNS: Final = 20
"""Within this many turns of the event loop, a result or an exception has passed all `gather`s above it."""
GAP_SECONDS: Final = 1.0
"""How long later outcomes wait for a stored one that no branch has asked for yet. The wait has a bound
because a deploy may have removed that step, or added one before it. `Order.offsets_ms` is added.
"""
WASTED_SECONDS_MAX: Final = 3.0
GAP_SECONDS_MIN: Final = 0.02
"""Once a pass has waited in vain for WASTED_SECONDS_MAX, the excess shortens its later waits, down to this.
The stored order may be impossible, as when a retried step now holds a semaphore for longer.
"""
TIMER_RANK: Final = -1
"""The place of a timer that is due: before all outcomes that wait."""
POLL_SECONDS: Final = 0.01

StartHelper = Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]]

_counting: Final[dict[asyncio.AbstractEventLoop, list[asyncio.Future[None]]]] = {}
"""Those who have called `let_others_run_shared` in this turn of each loop."""


def loop_time() -> float:
    """Return the seconds by the running loop's clock, which timeouts follow too."""
    return asyncio.get_running_loop().time()


async def let_others_run() -> None:
    """Let the other tasks of the loop run until they have reacted to what has just happened."""
    for _ in range(LOOP_TURNS):
        await asyncio.sleep(0)


def let_others_run_shared() -> asyncio.Future[None]:
    """As `let_others_run`, but all who ask in one turn of the loop share the counting."""
    loop = asyncio.get_running_loop()
    if loop not in _counting:
        _counting[loop] = []
        loop.call_soon(lambda: _count_down(loop, _counting.pop(loop), LOOP_TURNS - 1))
    future = loop.create_future()
    _counting[loop].append(future)
    return future


def _count_down(loop: asyncio.AbstractEventLoop, futures: list[asyncio.Future[None]], turns: int) -> None:
    if turns:
        loop.call_soon(_count_down, loop, futures, turns - 1)
        return
    for future in futures:
        if not future.done():
            future.set_result(None)


class _Waiter(NamedTuple):
    """A call whose outcome is ready. Waiters sort in the order in which they get their turns."""

    is_new: bool
    """Whether it is a wait that has no turn yet."""
    rank: float
    """Its turn; for an expiry, its place between two turns; for a new one, when its wait ended."""
    number: int
    """Breaks ties, in the order of arrival."""
    future: asyncio.Future[int]


class Turns:
    """The calls of one pass that wait for their turns. One call at a time *holds* a turn, until `release`. A
    helper task hands out the next, and runs only while there are waiters.
    """

    def __init__(self, job: object, stepper: Stepper, start: StartHelper) -> None:
        self._job = job
        self._stepper = stepper
        self._start = start
        self._waiters: list[_Waiter] = []
        """A heap."""
        self._numbers = count()
        self.calling: set[asyncio.Task[Any]] = set()
        """The tasks that are in calls."""
        self._gap_began_at: float | None = None
        """Since when the next outcome has waited for a call that no branch has made."""
        self._gap_wasted_s = 0.0
        self._wasted_s = 0.0
        """The time spent waiting for calls that never came: in the current gap, and in earlier ones."""
        self._is_held = False
        self._changed = asyncio.Event()
        self._helper: asyncio.Task[None] | None = None

    @property
    def is_free(self) -> bool:
        """Whether an outcome could be handed out at once."""
        return not (self._waiters or self._is_held)

    def enter(self, rank: float, *, is_new: bool = False) -> asyncio.Future[int]:
        """Queue for a turn, and return a future that gets it. The caller then has to `release` it."""
        future: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        if self._stepper.is_over:  # the helper may be gone
            self._hand_over(_Waiter(is_new, rank, 0, future))
            return future
        heappush(self._waiters, _Waiter(is_new, rank, next(self._numbers), future))
        self._changed.set()
        self._keep_helper()
        return future

    def _keep_helper(self) -> None:
        if self._helper is None:
            self._helper = self._start(self._hand_out())
            self._helper.add_done_callback(self._after_helper)

    def _after_helper(self, helper: asyncio.Task[None]) -> None:
        """Start another helper for waiters that have come meanwhile. But if the pass has ended, or the loop
        has cancelled all its tasks, the order no longer matters, and all waiters get their turns at once.
        """
        self._helper = None
        if self._waiters and not self._stepper.has_ended:
            has_returned = not (helper.cancelled() or helper.exception())
            if has_returned:
                self._keep_helper()
                return
        while self._waiters:
            self._hand_over(heappop(self._waiters))

    async def take(self, rank: float, *, is_new: bool = False) -> int:
        """Wait for the turn `rank`, and return it. With `is_new`, `rank` is the time at which a wait has
        ended, and the call gets the next new turn. The caller then has to `release` it.
        """
        future = self.enter(rank, is_new=is_new)
        try:
            return await future
        except asyncio.CancelledError:
            if not future.cancelled():  # the turn had just come
                if is_new:
                    self._stepper.order.skip(future.result())
                self.release()
            raise

    def release(self) -> None:
        self._is_held = False
        self._changed.set()

    async def let_next_go(self) -> None:
        """Give a waiter the time to get its turn, so that a quick timer in a loop does not starve it."""
        if self._waiters:
            await let_others_run()
            await let_others_run()

    def _hand_over(self, waiter: _Waiter) -> None:
        if waiter.rank != TIMER_RANK:
            self._gap_began_at = None
            self._wasted_s += self._gap_wasted_s
            self._gap_wasted_s = 0.0
        if not waiter.future.done():
            self._is_held = True
            turn = self._stepper.order.claim_next() if waiter.is_new else int(waiter.rank)
            waiter.future.set_result(turn)

    async def _hand_out(self) -> None:
        while self._waiters and not self._stepper.has_ended:
            while self._is_held and not self._stepper.has_ended:
                await self._until_changed()
            await let_others_run()
            if await self._is_first_due():
                self._hand_over(heappop(self._waiters))

    async def _is_first_due(self) -> bool:
        """Wait until the outcomes before that of the first waiter are delivered, or skipped. Returns False if
        something may have changed meanwhile, so that the caller has to begin again.
        """
        stepper = self._stepper
        order = self._stepper.order
        if order.insertions:
            self._gap_began_at = None
            await self._until_changed()
            return False
        first = self._waiters[0]
        if first.future.done() or first.rank == TIMER_RANK:  # a cancelled call and a timer wait for nothing
            return True
        rank = math.inf if first.is_new else first.rank
        has_free_branch = None
        while (awaited := order.awaited_before(rank)) is not None:
            if order.is_claimed(awaited):  # its call is under way, as when its result is being stored
                await self._until_changed()
                return False
            if has_free_branch is None:  # only a branch that is in no call can still make that call
                has_free_branch = tasks_of(self._job) != self.calling
            if self._gap_began_at is None:
                self._gap_began_at = loop_time()
            waited_s = loop_time() - self._gap_began_at
            if has_free_branch and waited_s < self._gap_s(awaited):
                await self._until_changed()
            else:
                self._gap_wasted_s = waited_s
                order.pass_over(awaited, rank)
            if self._waiters[0] is not first or stepper.has_ended or order.insertions:
                return False
        if first.is_new and stepper.activity.checks:  # another wait may have ended before this one
            await self._until_changed()
            return False
        return self._waiters[0] is first

    def _gap_s(self, turn: float) -> float:
        """Return how long to wait for the call of a stored turn."""
        full_s = GAP_SECONDS + self._stepper.order.offsets_ms.get(turn, 0) / 1000
        return max(full_s - max(self._wasted_s - WASTED_SECONDS_MAX, 0), GAP_SECONDS_MIN)

    async def _until_changed(self) -> None:
        """Wait for a change of the waiters, but only briefly, since calls in other threads signal none."""
        self._changed.clear()
        timer = asyncio.get_running_loop().call_later(POLL_SECONDS, self._changed.set)
        try:
            await self._changed.wait()
        finally:
            timer.cancel()
