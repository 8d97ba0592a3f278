"""Lets a worker keep only the jobs that it can start soon, and leave the others to other workers.

A running job has a *place* in the `Budget` of its queue, and another in the pool's budget if it needs a
process. Several lanes share a budget, and each lane has a `Gate` that takes the places for its jobs.

A job that would wait for long goes back to its queue. Its gate then waits for a place instead, and keeps that
for the lane's next job. So a busy lane cannot keep a budget to itself.

`worker` makes the budgets and gates, and `dispatch` calls `Gate.enter` and `Gate.leave` for each job.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from millpond._core.tasks.call import TaskCall
from millpond._core.worker.messages import SLOTS_MAX, Limit, Message
from millpond._runtime.tasks import Tasks
from millpond.tasks._working.overflow import Overflow
from millpond.tasks.backends.base import LaneWorker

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
        """`is_starting`, for the pool: whether a job with a place waits for its process to start."""
        self.free = self._size = size
        self.is_starting = is_starting or bool
        self._loop = asyncio.get_running_loop()
        self._waiting: deque[tuple[asyncio.Future[bool], float]] = deque()
        """Each wait and its deadline. Empty while a place is free."""
        self._waiting_max = math.inf if is_starting is None else 0  # a pool has to show its pace first
        """How many jobs can expect a place soon. It falls only when one has waited in vain."""
        self._has_timer = False
        self._gap_s, self._freed_at = 0.0, self._loop.time()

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
        given: asyncio.Future[bool] = self._loop.create_future()
        self._waiting.append((given, self._loop.time() + seconds))
        if not self._has_timer:
            self._end_late_waits()
        try:
            return await given
        except asyncio.CancelledError:
            if not given.cancelled() and given.result():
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
            if not (given := self._waiting.popleft()[0]).done():
                given.set_result(True)
                return
        self.free += 1
        assert self.free <= self._size, "each place is freed once"

    def _end_late_waits(self) -> None:
        now = self._loop.time()
        for given, deadline in self._waiting:
            if deadline <= now and not given.done():
                given.set_result(False)
                self._waiting_max = 0
        self._waiting = deque(each for each in self._waiting if not each[0].done())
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

    @property
    def has_jobs_away(self) -> bool:
        """Whether jobs that were sent away for a full pool are still to return. Their queue does not count
        them as ready.
        """
        return self._now() < self._overflow.until + KEPT_SECONDS

    async def enter(self, message: Message[Any, Any], call: TaskCall, needs_process: bool) -> bool:
        """Take the places of a job until `leave`, or else give its message back and return False."""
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
            budgets.reverse()  # so that it does not use up its lane's turn in the queue
        try:
            for budget in budgets:
                if budget in self._kept:
                    self._kept.pop(budget).set()
                elif (
                    budget.is_hopeless and not (has_rare_token or self._awaits_start(budget))
                ) or not await budget.take(SOON_SECONDS):
                    steps_aside = budget is self._pool and self._is_mixed
                    self._reserve(
                        [budget] if self._is_mixed else [self._queue, self._pool], pauses=not steps_aside
                    )
                    if steps_aside and not has_rare_token:
                        delay_s = self._overflow.delay(call.priority, call.fair, budget.gap_s, self._now())
                        message.put_back(delay=delay_s)
                    return False
                taken.append(budget)
            if not self._is_closed:
                self._inside[id(message)] = taken, self._now()
            return not self._is_closed
        finally:
            if id(message) not in self._inside:
                # Parking returns the token of a rate, and keeps the job first among those of its key.
                message.put_back(limit or (_UNLIMITED if self._has_rate else None))
                for budget in taken:
                    budget.release()

    def leave(self, message: Message[Any, Any], *, has_run: bool) -> None:
        """Free the places of a job, if it has any, and let the lane prefetch only while its jobs
        are quick.
        """
        taken, since = self._inside.pop(id(message), ((), 0.0))
        for budget in taken:
            budget.release(since if has_run else None)
        # One that went back was quick: a backlog that cannot begin has to be passed at full speed.
        if not (has_run if taken else message.is_unstarted):
            return
        was_quick = self._mean_s < QUICK_SECONDS
        self._mean_s += ((self._now() - since if taken else 0.0) - self._mean_s) / 16
        if was_quick != (self._mean_s < QUICK_SECONDS):
            self._look_ahead(not was_quick)

    async def close(self) -> None:
        """Admit no more jobs."""
        self._is_closed = True
        await self._tasks.stop()

    def _awaits_start(self, budget: Budget) -> bool:
        return not budget.has_pace and budget.is_starting() and self._overflow.count >= STARTING_AWAY_MAX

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
        await budgets[0].take(math.inf)
        if len(budgets) > 1:
            # Nobody waits long for the pool with a place of a queue, which a plain job could use.
            if is_full := not self._pool.free:
                self._queue.release()
            await self._pool.take(math.inf)
            if is_full:
                await self._queue.take(math.inf)
        self._kept |= dict.fromkeys(budgets, used := asyncio.Event())
        if resumes:
            self._pause(False)
        with suppress(TimeoutError):
            async with asyncio.timeout(KEPT_SECONDS):
                await used.wait()
        self._wanted.remove(budgets[0])
        for budget in budgets:
            if self._kept.pop(budget, None):
                budget.release()
