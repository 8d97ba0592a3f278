"""Lets a worker keep only the jobs that it can start soon, and leave the others to other workers.

A running job has a *place* in the `Budget` of its queue, and another in the pool's budget if it needs a
process. Several lanes share a budget, and each lane has a `Gate` that takes the places for its jobs.

A job that would wait for long goes back to its queue. Its gate then waits for a place instead, and keeps that
for the lane's next job. So a busy lane cannot keep a budget to itself.

Each job passes `Gate.enter` and `Gate.leave`.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from millpond._core.worker.messages import Limit, Message
from millpond._jobs.call import TaskCall
from millpond._platform import system
from millpond._platform.background import Tasks
from millpond.tasks._working.overflow import Overflow
from millpond.tasks.backends.base import LaneWorker
from millpond.wire.key_rates import SLOTS_MAX

SOON_SECONDS: Final = 0.5
"""The longest that a job waits in a worker for a place."""
KEPT_SECONDS: Final = 1.0
"""How long a place is kept for a lane's next job. None may come, if another worker has taken the jobs."""
STARTING_AWAY_MAX: Final = 100
"""While the pool starts, only this many jobs are sent away with a delay. Further ones wait for a place, since
the jobs of a backlog may well be quick.
"""
SLOW_RATE: Final = 1.0
"""Below this rate by key, a job's token is rare, so the job does not give it up to make way for others."""
QUICK_SECONDS: Final = 0.05
"""A lane prefetches only while its jobs take less than this, on average. A broker cannot tell which jobs of a
dead worker had begun, and charges up to `concurrency` of them in each partition (rule Q6).
"""

_UNLIMITED: Final = Limit(0, SLOTS_MAX)
"""A limit that never blocks. It lets a job without a limit be parked, in a lane with a rate."""


class Budget:
    """The places for jobs that run at once. They are given out in the order in which they were asked for.

    One timer ends all waits that are late. A semaphore with a timeout for each wait would cost quick jobs
    more.
    """

    def __init__(self, size: int, is_starting: Callable[[], bool] | None = None) -> None:
        """Only the pool has `is_starting`, which says whether a job with a place waits for its process."""
        self._size = size
        self.free = size
        self.is_starting = is_starting or bool
        self._loop = asyncio.get_running_loop()
        self._waiting: deque[tuple[asyncio.Future[bool], float]] = deque()
        """Each wait and its deadline. A wait's future says whether it has got a place. Empty while a place is
        free.
        """
        self._waiting_max = math.inf if is_starting is None else 0  # a pool has to show its pace first
        """How many waiting jobs can expect a place soon. It grows with the measured pace, and falls to 0 when
        a job has waited in vain.
        """
        self._has_timer = False
        self._gap_s = 0.0
        """The latest job's run time, divided by the number of places. 0 until that has been measured."""
        self._freed_at = self._loop.time()

    @property
    def gap_s(self) -> float:
        """About how many seconds pass until the next place becomes free, while all are in use."""
        return max(self._gap_s, self._loop.time() - self._freed_at)

    @property
    def has_pace(self) -> bool:
        """Whether the run time of a job has been measured."""
        return self._gap_s > 0

    @property
    def is_hopeless(self) -> bool:
        """Whether a further job cannot expect a place soon."""
        return not self.free and len(self._waiting) + 1 > self._waiting_max

    async def take(self, seconds: float) -> bool:
        """Take a place. Returns False if none has become free within this time."""
        if self.free:
            self.free -= 1
            return True
        granted: asyncio.Future[bool] = self._loop.create_future()
        self._waiting.append((granted, self._loop.time() + seconds))
        if not self._has_timer:
            self._end_late_waits()
        try:
            return await granted
        except asyncio.CancelledError:
            if not granted.cancelled() and granted.result():  # the place had just come
                self.release()
            raise

    def release(self, since: float | None = None) -> None:
        """Free a place, for the first waiter if there is one. `since`: when the job got the place, if it has
        run. Its run time then sets the budget's pace.
        """
        if since is not None and self._waiting_max < math.inf:
            self._freed_at = self._loop.time()
            self._gap_s = max(1e-6, (self._freed_at - since) / self._size)
            self._waiting_max = max(self._waiting_max, SOON_SECONDS / 2 / self._gap_s)
        while self._waiting:
            granted, _ = self._waiting.popleft()
            if not granted.done():
                granted.set_result(True)
                return
        self.free += 1
        assert self.free <= self._size, "each place is freed once"

    def _end_late_waits(self) -> None:
        """Refuse the waits whose deadlines have passed, and set the timer for the next deadline."""
        now = self._loop.time()
        for granted, deadline in self._waiting:
            if deadline <= now and not granted.done():
                granted.set_result(False)
                self._waiting_max = 0
        self._waiting = deque((granted, at) for granted, at in self._waiting if not granted.done())
        next_at = min((deadline for _, deadline in self._waiting), default=math.inf)
        self._has_timer = next_at < math.inf
        if self._has_timer:
            self._loop.call_at(next_at, self._end_late_waits)


class Gate:
    """Admits the jobs of one lane, and decides whether the lane prefetches. Call `close` at the end."""

    def __init__(
        self, queue: Budget, pool: Budget, lane_worker: LaneWorker, *, is_mixed: bool, has_rate: bool
    ) -> None:
        """`is_mixed`: some of the lane's jobs need no process. `has_rate`: the whole lane has a rate."""
        self._queue = queue
        self._pool = pool
        self._pause = lane_worker.pause
        self._look_ahead = lane_worker.look_ahead
        self._mean_s = QUICK_SECONDS
        """A moving average of the time that the lane's jobs take. It begins at a value that is not quick."""
        lane_worker.look_ahead(False)
        self._is_mixed = is_mixed
        self._has_rate = has_rate
        self._now = asyncio.get_running_loop().time
        self._overflow = Overflow()
        self._tasks = Tasks("worker")
        self._wanted: set[Budget] = set()
        """The budgets in which the lane waits for a place, or has one kept."""
        self._kept: dict[Budget, asyncio.Event] = {}
        """The budgets in which a place is kept for the lane's next job. That job sets the event."""
        self._inside: dict[int, tuple[list[Budget], float]] = {}
        """For each admitted message, by its `id`: the budgets in which it has places, and since when."""
        self._is_closed = False
        self.on_surplus: Callable[[], None] = lambda: None
        """Called for each job that gets no place."""

    @property
    def free_places(self) -> int:
        """How many more jobs the lane's queue could run now."""
        return self._queue.free

    @property
    def has_jobs_away(self) -> bool:
        """Whether jobs that were sent away for a full pool are still to return. Their queue does not count
        them as ready.
        """
        return self._now() < self._overflow.until + KEPT_SECONDS

    async def enter(self, message: Message[Any, Any], call: TaskCall, needs_process: bool) -> bool:
        """Take the places of a job until `leave`, or else give its message back and return False."""
        if system.boottime() >= message.lease.held_until():  # rule Q2
            self.put_back(message)
            return False
        if self._queue.free and not (needs_process or self._kept or self._is_closed):
            # The hot path: the job needs only a place of its queue, one is free, and none is kept for it.
            self._queue.free -= 1
            self._inside[id(message)] = [self._queue], self._now()
            return True
        limit = message.granted
        taken = list[Budget]()
        has_rare_token = limit is not None and 0 < limit.rate < SLOW_RATE
        budgets = [self._queue, self._pool] if needs_process else [self._queue]
        if needs_process and self._pool.is_hopeless and self._pool not in self._kept:
            budgets.reverse()  # be refused by the pool first, before using up the lane's turn in the queue
        try:
            for budget in budgets:
                if budget in self._kept:
                    self._kept.pop(budget).set()
                else:
                    may_wait = not budget.is_hopeless or has_rare_token or self._awaits_start(budget)
                    if not (may_wait and await budget.take(SOON_SECONDS)):
                        self._turn_away(message, call, budget, has_rare_token=has_rare_token)
                        return False
                taken.append(budget)
            may_begin = not self._is_closed and system.boottime() < message.lease.held_until()
            if may_begin:
                self._inside[id(message)] = taken, self._now()
            return may_begin
        finally:
            if id(message) not in self._inside:
                self.put_back(message)
                for budget in taken:
                    budget.release()

    def put_back(self, message: Message[Any, Any]) -> None:
        """Give back a job that has not begun, unless its message is settled.

        Parking returns the token of a rate, and keeps the job first among those of its key.
        """
        limit = message.granted
        if limit is None and self._has_rate:
            limit = _UNLIMITED
        message.put_back(limit)

    def _turn_away(
        self, message: Message[Any, Any], call: TaskCall, full: Budget, *, has_rare_token: bool
    ) -> None:
        """Deal with a job that has got no place in a budget, and begin to wait for a place for its lane."""
        self.on_surplus()
        if not self._is_mixed:  # each job of the lane needs both places
            self._reserve([self._queue, self._pool], pauses=True)
        elif full is self._pool:
            # The lane must not pause, since its other jobs need no process. So this job steps aside.
            self._reserve([full], pauses=False)
            if not has_rare_token:
                delay_s = self._overflow.delay(call.priority, call.fair, full.gap_s, self._now())
                message.put_back(delay=delay_s)
        else:
            self._reserve([full], pauses=True)

    def leave(self, message: Message[Any, Any], *, has_run: bool) -> None:
        """Free the places of a job, if it has any, and let the lane prefetch only while its jobs
        are quick.
        """
        taken, since = self._inside.pop(id(message), ((), 0.0))
        for budget in taken:
            budget.release(since if has_run else None)
        if taken and has_run:
            took_s = self._now() - since
        elif not taken and message.is_unstarted:
            # A job that went back counts as quick: a backlog that cannot begin must be passed at full speed.
            took_s = 0.0
        else:
            return
        was_quick = self._mean_s < QUICK_SECONDS
        self._mean_s += (took_s - self._mean_s) / 16
        if was_quick != (self._mean_s < QUICK_SECONDS):
            self._look_ahead(not was_quick)

    async def close(self) -> None:
        """Admit no more jobs."""
        self._is_closed = True
        await self._tasks.stop()

    def _awaits_start(self, budget: Budget) -> bool:
        """Whether a job waits for a pool that is still starting, because enough jobs are away already."""
        if budget.has_pace or not budget.is_starting():
            return False
        return self._overflow.count >= STARTING_AWAY_MAX

    def _reserve(self, budgets: list[Budget], *, pauses: bool) -> None:
        """Wait in the background for places for the lane's next job, unless the gate does so already.
        `pauses`: the lane takes no messages until it has them.
        """
        if not self._is_closed and budgets[0] not in self._wanted:
            self._wanted.add(budgets[0])
            if pauses:
                self._pause(True)
            self._tasks.start(self._keep_places(budgets, resumes=pauses), "turn")

    async def _keep_places(self, budgets: list[Budget], *, resumes: bool) -> None:
        """Take a place in each budget, and keep them until a job uses them or `KEPT_SECONDS` have passed."""
        await budgets[0].take(math.inf)
        if len(budgets) > 1:
            # Do not hold a place of the queue during a long wait for the pool: a plain job could use it.
            is_pool_full = not self._pool.free
            if is_pool_full:
                self._queue.release()
            await self._pool.take(math.inf)
            if is_pool_full:
                await self._queue.take(math.inf)
        used = asyncio.Event()
        self._kept |= dict.fromkeys(budgets, used)
        if resumes:
            self._pause(False)
        with suppress(TimeoutError):
            async with asyncio.timeout(KEPT_SECONDS):
                await used.wait()
        self._wanted.remove(budgets[0])
        for budget in budgets:
            if self._kept.pop(budget, None):
                budget.release()
