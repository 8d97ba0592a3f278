"""Gathers the jobs of a lane's bulk tasks, and makes their calls (rule J16).

Each job keeps its handler, which gets a *seat* here and passes three stages:

1. `enter` waits until the job's call has its places in the worker's budgets. Until then the job has not
   begun, so it can go back to its queue, and nothing says that it has started.
2. The handler asks whether the job is still to run, as for any job. It then calls `outcome_of`, or `leave`.
3. When all seats of the call have done either, the call runs. It keeps its places until its halves have run.

`tasks._rules.gathering` has the decisions. `dispatch` makes a `BulkLane` for each lane, and runs the
function.

An item that does not fit its type is left out, and waits for another release. A call continues unless all its
jobs are cancelled. If the worker dies, each job that it held can count a lost attempt; after two such deaths,
a job gets a call of its own. So it does after a call that was past its time limit when its worker ended.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from contextvars import Context, copy_context
from typing import Any, Final

from millpond._platform.background import Tasks
from millpond.tasks._bulk import BulkTask
from millpond.tasks._bulk_call import BulkCall
from millpond.tasks._rules.attempts import AttemptOutcome
from millpond.tasks._rules.gathering import SIZE_MAX, Gathering, Halving, further_jobs
from millpond.tasks._working.budgets import Budget
from millpond.tasks.context import Current

RunCall = Callable[[BulkTask[Any, Any], BulkCall], Awaitable[AttemptOutcome]]

_log: Final = logging.getLogger("millpond")


class Seat:
    """One job, from `enter` to `leave`."""

    def __init__(self, task: BulkTask[Any, Any], *, is_suspect: bool = False) -> None:
        loop = asyncio.get_running_loop()
        self.task = task
        self.is_suspect = is_suspect
        """Whether workers have died with the job. Its lane then begins no other until it ends (rule Q6)."""
        self.has_place: asyncio.Future[bool] = loop.create_future()
        self.is_decided: asyncio.Future[None] = loop.create_future()
        """Done once it is known whether the job is to run."""
        self.outcome: asyncio.Future[AttemptOutcome] = loop.create_future()
        """It is cancelled if the handler no longer waits for it."""
        self.job: Current | None = None
        self.runs_alone = False
        self.context = Context()
        """The variables of the job's handler, which have its trace."""


class BulkLane:
    """The bulk jobs of one lane. Call `close` when the worker stops."""

    def __init__(
        self, tasks: Tasks, queue: Budget, pool: Budget, run: RunCall, hold: Callable[[int], None]
    ) -> None:
        """`tasks` owns the calls. `hold` is told how many jobs the lane may hold beyond its `concurrency`."""
        self._tasks = tasks
        self._queue = queue
        self._pool = pool
        self._run = run
        self._hold = hold
        self._now = asyncio.get_running_loop().time
        self._gatherings: dict[BulkTask[Any, Any], Gathering[Seat]] = {}
        self._starters: dict[BulkTask[Any, Any], asyncio.Task[None]] = {}
        self._has_changed: dict[BulkTask[Any, Any], asyncio.Event] = {}
        """Wakes the starter of a task's calls."""
        self._in_calls: set[Seat] = set()
        self._ahead_max = SIZE_MAX
        """How many messages the lane may ask for in the hope that they are bulk jobs."""
        self._is_adjusting = False
        self._is_closed = False

    # --- for the handler of a job -----------------------------------------------------------------------

    async def enter(self, seat: Seat, group: str) -> bool:
        """Wait until the job's call has its places. Returns False if the worker stops first."""
        if self._is_closed:
            return False
        task = seat.task
        if task not in self._gatherings:
            self._gatherings[task] = Gathering(task.size, task.wait)
            self._has_changed[task] = asyncio.Event()
            # The starter outlives this job, so it must not inherit the job's variables.
            self._starters[task] = Context().run(self._tasks.start, self._start_calls(task), "gathering")
        if seat.is_suspect:
            self._gatherings[task].add_alone(seat, self._now())
        else:
            self._gatherings[task].add(seat, group, self._now())
        self._has_changed[task].set()
        self._ahead_max = min(self._ahead_max + 1, SIZE_MAX)
        self._hurry_if_full()
        self._adjust()
        return await seat.has_place

    async def outcome_of(self, seat: Seat, job: Current, *, runs_alone: bool) -> AttemptOutcome:
        """Let a job take part in its call. Raises TimeoutError if a call outlasts its worker."""
        seat.job = job
        seat.runs_alone = runs_alone
        seat.context = copy_context()
        seat.is_decided.set_result(None)
        return await seat.outcome

    def leave(self, seat: Seat) -> None:
        """Forget a job, at whatever stage it is."""
        if seat.task in self._gatherings:
            self._gatherings[seat.task].remove(seat)
        self._in_calls.discard(seat)
        seat.is_decided.cancel()
        seat.outcome.cancel()
        self._adjust()

    def note_surplus(self) -> None:
        """Note that a plain job has gone back for lack of a place. The lane then stops asking ahead, since it
        would lease a backlog of those again and again. Each bulk job that comes lets it ask for one more.
        """
        self._ahead_max = 0
        self._adjust()

    def close(self) -> None:
        """Begin no more calls, and turn away the jobs that wait for one. Calls that have begun continue."""
        self._is_closed = True
        for task, gathering in self._gatherings.items():
            self._starters[task].cancel()
            for seat in gathering.take_all():
                if not seat.has_place.done():
                    seat.has_place.set_result(False)

    def _hurry_if_full(self) -> None:
        """If all handlers of the lane wait for calls, no job can join them, and none can pass them. So one
        call need not wait any longer.
        """
        if sum(map(len, self._gatherings.values())) < SIZE_MAX:
            return
        task = max(self._gatherings, key=lambda each: len(self._gatherings[each]))
        self._gatherings[task].hurry(self._now())
        self._has_changed[task].set()

    def _adjust(self) -> None:
        """Tell the lane how many jobs to hold, once for all changes in this turn of the loop."""
        if not self._is_adjusting:
            self._is_adjusting = True
            asyncio.get_running_loop().call_soon(self._tell_lane)

    def _tell_lane(self) -> None:
        self._is_adjusting = False
        gatherings = list(self._gatherings.values())
        self._hold(further_jobs(gatherings, len(self._in_calls), self._ahead_max, self._now()))

    # --- calls ------------------------------------------------------------------------------------------

    async def _start_calls(self, task: BulkTask[Any, Any]) -> None:
        """Start a task's calls as they become due. The jobs of a call are chosen only when it has its places,
        so a call that has to wait continues filling.
        """
        gathering = self._gatherings[task]
        while True:
            await self._until_due(gathering, self._has_changed[task])
            places = await self._take_places(task)
            seats = [seat for seat in gathering.take(self._now()) if not seat.has_place.done()]
            if not seats:  # they were cancelled meanwhile
                for budget in places:
                    budget.release()
                continue
            for seat in seats:
                seat.has_place.set_result(True)
            self._in_calls.update(seats)
            self._adjust()
            self._tasks.start(self._make_calls(task, seats, places), "call")

    async def _until_due(self, gathering: Gathering[Seat], has_changed: asyncio.Event) -> None:
        while True:
            due_at = gathering.due_at(self._now())
            if due_at is not None and due_at <= self._now():
                return
            has_changed.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout_at(due_at):
                    await has_changed.wait()

    async def _take_places(self, task: BulkTask[Any, Any]) -> list[Budget]:
        """Wait for the places of a call. The pool comes first, so that plain jobs can use the queue's place
        during a long wait for a process.
        """
        if not task.settings.is_in_process:
            await self._queue.take(math.inf)
            return [self._queue]
        await self._pool.take(math.inf)
        try:
            await self._queue.take(math.inf)
        except asyncio.CancelledError:
            self._pool.release()
            raise
        return [self._pool, self._queue]

    async def _make_calls(self, task: BulkTask[Any, Any], seats: list[Seat], places: list[Budget]) -> None:
        """Call the function with these jobs, and then with parts of them, until each has an outcome."""
        since = self._now()
        try:
            await asyncio.wait([seat.is_decided for seat in seats])
            admitted = _still_waiting(seats)
            together = [seat for seat in admitted if not seat.runs_alone]
            alone = [seat for seat in admitted if seat.runs_alone]
            halving = Halving(together, alone, has_retry=_has_retry, may_repeat=_may_repeat)
            while planned := halving.next_call():
                part = _still_waiting(planned)
                outcome = await self._call(task, part) if part else None
                if outcome is None:
                    continue
                settled = halving.settle(part, outcome)
                log_halving(task, len(part) - len(settled), outcome)
                for seat, own in settled:
                    if not seat.outcome.done():
                        seat.outcome.set_result(own)
        except Exception as error:  # each handler raises it, as it would for a job of its own
            for seat in _still_waiting(seats):
                seat.outcome.set_exception(error)
        finally:
            for seat in seats:
                seat.outcome.cancel()
            for budget in places:
                budget.release(since)

    async def _call(self, task: BulkTask[Any, Any], seats: Sequence[Seat]) -> AttemptOutcome | None:
        """Make one call. It is stopped once no job waits for it, and the result is then None."""
        jobs = [seat.job for seat in seats if seat.job is not None]
        call = BulkCall.of(task.app, jobs)
        for job in jobs:
            job.shared_call = call

        async def run() -> AttemptOutcome | TimeoutError:
            try:
                return await self._run(task, call)
            except TimeoutError as error:
                return error

        running = seats[0].context.run(self._tasks.start, run(), "function")  # in the trace of its first job
        waiting = {seat.outcome for seat in seats}

        def note_leaving(outcome: asyncio.Future[AttemptOutcome]) -> None:
            waiting.discard(outcome)
            if not waiting:
                running.cancel()

        for seat in seats:
            seat.outcome.add_done_callback(note_leaving)
        await asyncio.wait([running])
        if running.cancelled():
            return None
        outcome = running.result()
        if isinstance(outcome, TimeoutError):  # the function still runs, and the worker has to end
            for seat in _still_waiting(seats):
                seat.outcome.set_exception(outcome)
            return None
        for job in jobs:  # a job that is cancelled later need not wait for the calls of others
            job.shared_call = None
        return outcome


def log_halving(task: BulkTask[Any, Any], count: int, outcome: AttemptOutcome) -> None:
    """Log the failure of a call whose jobs are tried again, since no job's status will have it."""
    if count > 0:
        error_type, message, _ = outcome.error
        template = "a call of %s has failed, so its %d jobs are tried in halves: %s: %s"
        _log.warning(template, task.name, count, error_type, message)


def _has_retry(seat: Seat) -> bool:
    return seat.job is not None and not seat.job.is_last_attempt


def _may_repeat(seat: Seat) -> bool:
    return seat.job is not None and bool(seat.task.settings.waits_of(seat.job.message))


def _still_waiting(seats: Sequence[Seat]) -> list[Seat]:
    return [seat for seat in seats if not seat.outcome.done()]
