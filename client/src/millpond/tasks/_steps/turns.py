"""Hands the outcomes of steps to the tasks of one event loop, one at a time and in order (rule J11).

After each outcome the loop turns until the body has reacted to it. The first pass and all later ones go
through here alike, so the same branch wins a race in each.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from heapq import heappop, heappush
from itertools import count
from typing import Any, Final, NamedTuple

from millpond.tasks._steps.branches import busy_branches
from millpond.tasks._steps.stepper import Stepper

LOOP_TURNS: Final = 20
"""Within this many turns of the event loop, a result or an exception has passed all `gather`s above it."""
GAP_SECONDS: Final = 1.0
"""How long later outcomes wait for a stored one that no branch asks for, while a branch is busy. A deploy may
have removed its step. `Entry.offset_ms` is added.
"""
POLL_SECONDS: Final = 0.01

StartHelper = Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]]


def loop_time() -> float:
    """Return the seconds by the running loop's clock, which timeouts follow too."""
    return asyncio.get_running_loop().time()


async def let_others_run() -> None:
    """Let the other tasks of the loop run until they have reacted to what has just happened."""
    for _ in range(LOOP_TURNS):
        await asyncio.sleep(0)


class _Waiter(NamedTuple):
    """A call whose outcome is ready. The least one comes next."""

    is_new: bool
    """Whether it is a wait that has no turn yet."""
    rank: float
    """Its turn, the place of an expiry, or else when its wait has ended."""
    number: int
    future: asyncio.Future[int]


class Turns:
    """The calls of one pass that wait for their turns."""

    def __init__(self, job: object, stepper: Stepper, start: StartHelper) -> None:
        self._job = job
        self._stepper = stepper
        self._start = start
        self._waiters: list[_Waiter] = []
        self._numbers = count()
        self.seconds_to_hold: Callable[[], float] = float
        """Says for how long no outcome is to be handed out."""
        self._is_held = False
        self._changed = asyncio.Event()
        self._helper: asyncio.Task[None] | None = None

    @property
    def is_free(self) -> bool:
        return not (self._waiters or self._is_held or self.seconds_to_hold())

    def enter(self, rank: float, *, is_new: bool = False) -> asyncio.Future[int]:
        """Return a future that gets the turn. Its owner then has to `release` that."""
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
        """The order no longer matters when the pass has ended, or when its loop cancels all tasks."""
        self._helper = None
        if self._waiters and not (self._stepper.has_ended or helper.cancelled() or helper.exception()):
            self._keep_helper()
            return
        while self._waiters:
            self._hand_over(heappop(self._waiters))

    async def take(self, rank: float, *, is_new: bool = False) -> int:
        """Wait for a turn, or for the next new one after a wait that has ended at this time."""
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

    def _hand_over(self, waiter: _Waiter) -> None:
        if not waiter.future.done():
            self._is_held = True
            turn = self._stepper.order.claim_next() if waiter.is_new else int(waiter.rank)
            waiter.future.set_result(turn)

    async def _hand_out(self) -> None:
        while self._waiters and not self._stepper.has_ended:
            while self._is_held and not self._stepper.has_ended:
                await self._until_changed()
            if seconds := self.seconds_to_hold():
                await asyncio.sleep(seconds)
            await let_others_run()
            if await self._is_first_due():
                self._hand_over(heappop(self._waiters))

    async def _is_first_due(self) -> bool:
        """Wait for the outcomes before that of the first waiter. False: something has changed meanwhile."""
        stepper = self._stepper
        order = self._stepper.order
        first = self._waiters[0]
        if first.future.done():
            return True
        until = loop_time() + GAP_SECONDS
        has_busy_branch = True
        while (earlier := order.next) is not None and (first.is_new or earlier < first.rank):
            if order.is_claimed(earlier):  # its result is being stored
                await self._until_changed()
                return False
            if has_busy_branch and loop_time() < until + order.offsets_ms.get(earlier, 0) / 1000:
                has_busy_branch = (
                    await busy_branches(self._job, stepper.environment.package)
                ).any is not None
                if has_busy_branch:
                    await self._until_changed()
            else:
                order.skip(earlier)
            if self._waiters[0] is not first or stepper.has_ended:
                return False
        if first.is_new and stepper.activity.looks:  # another wait may have ended before this one
            await self._until_changed()
            return False
        return self._waiters[0] is first

    async def _until_changed(self) -> None:
        """Calls in other threads tell nobody, so this does not wait for long."""
        self._changed.clear()
        timer = asyncio.get_running_loop().call_later(POLL_SECONDS, self._changed.set)
        try:
            await self._changed.wait()
        finally:
            timer.cancel()
