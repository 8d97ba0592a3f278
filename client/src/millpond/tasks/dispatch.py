"""The one message handler of a worker: it runs each job's body, and stores the outcomes in batches.

A body runs in a thread, in a process of the pool, or on the program's event loop, as its task asks. The
handler returns as soon as the body has ended, and leaves the outcome to background writers. So a job gives up
its place without waiting for a write, and the outcomes of many jobs share one write.

Invariants:

- The message of an attempt that has ended is settled only after the outcome is stored.
- No error of the backend makes a writer drop an outcome. Instead, handlers wait while too many outcomes are
  unstored.

`worker` makes one `Dispatch` in the session's thread, and passes it the messages of all lanes.
`handling.attempt` decides whether a message's job runs.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Container
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from contextvars import Context
from functools import partial
from typing import Any, Final, NamedTuple

from millpond._core.worker.lease import Lease
from millpond._core.worker.messages import Message
from millpond._jobs.backend_types import Put
from millpond._jobs.call import TaskCall, decode_call, encode
from millpond._jobs.status import FAILED_MS, Progress, Status, first_wait
from millpond._platform import system
from millpond._platform.background import Tasks
from millpond._runner.calls import callers_lease
from millpond._runner.failures import DescribedError, Failures
from millpond._runner.job import JOBS_LOG
from millpond._runtime.crossing import Crossing
from millpond.runner import Runner
from millpond.tasks import body
from millpond.tasks._bulk import BulkTask
from millpond.tasks._bulk_call import BulkCall
from millpond.tasks._failure import FailedAttempt
from millpond.tasks._rules.attempts import AttemptOutcome, Attempts, DetachedLease, Ended
from millpond.tasks._rules.describing import progress_key, start_key
from millpond.tasks._rules.jobs import Jobs
from millpond.tasks._rules.passes import Admission
from millpond.tasks._steps.sending import emitting
from millpond.tasks._working.abandoned import REMARK, was_abandoned
from millpond.tasks._working.budgets import Budget, Gate
from millpond.tasks._working.bulk import BulkLane, Seat
from millpond.tasks._working.executors import is_at_work
from millpond.tasks._working.failures import claim_report, failure_of_batch, failures_of, final_failures
from millpond.tasks._working.fast_results import FastJob, FastResults
from millpond.tasks._working.last_lines import Line, keep, watch_logging
from millpond.tasks._working.listeners import Listeners
from millpond.tasks._working.metrics import Metrics
from millpond.tasks._working.overruns import Overruns
from millpond.tasks._working.spans import in_span, trace_of
from millpond.tasks._working.stopping import Stopping
from millpond.tasks._working.time_limits import TimeLimits
from millpond.tasks._working.unreported import Unreported
from millpond.tasks.app import App
from millpond.tasks.context import Current
from millpond.tasks.handling import attempt, drops_unread
from millpond.tasks.hooks import LoopUser
from millpond.tasks.session import worker_name
from millpond.tasks.task import Task
from millpond.wire.companions import DUE
from millpond.wire.errors import InvalidArguments, InvalidConfig, LeaseLost, MillpondError, StorageFull

THREADS_MAX: Final = 10_000
"""Threads start on demand, and the lanes' concurrency bounds how many are in use."""
WRITERS: Final = 4
"""How many batches of statuses are written at once."""
BATCH_MAX: Final = 1000
"""The most outcomes that a writer stores together."""
UNSTORED_MAX: Final = 4000
"""With this many outcomes that are not stored yet, no further job begins."""
UNSTORED_BYTES_MAX: Final = 4 << 20
"""The same bound in bytes. The unstored outcomes have to fit the reserve of a small disk, which gets no space
back before all of them are stored (rule 73).
"""
STORE_SECONDS: Final = 10.0
"""How long a worker that stops tries to store the last outcomes. Otherwise their jobs run again."""
AGAIN_SECONDS: Final = 1.0
"""The pause after an error of the backend."""
OVERRUN_SECONDS: Final = 60.0
"""The key with an attempt's start expires this long after the attempt's time limit would be over."""
PROGRESS_SECONDS: Final = 0.1
"""The least time between two writes of progress."""
PROGRESS_MS: Final = 86_400_000
"""The time to live of the key with an attempt's progress."""
START_MS: Final = 400
"""The start of an attempt is stored once it has run this long, so that quick jobs cost no further write."""
QUICK_BODY_MS: Final = 20
"""Only after a body as quick as this do early messages save enough to be worth the places that they take."""
JITTER: Final = 0.2
"""The wait before a retry grows by up to this share, so that jobs that fail together retry apart."""

_random: Final = random.SystemRandom()  # not the shared generator of `random`, which a job may seed
_log: Final = logging.getLogger("millpond")


class PoolOptions(NamedTuple):
    """The size of the pool, and when one of its processes is replaced."""

    processes: int
    max_jobs: int | None
    max_memory: int | None


class _StillRunning(Exception):
    """A body is still running when its worker stops, and there is no outcome to store for it."""


class Dispatch:
    """Handles the messages of all lanes of one worker, in the session's thread."""

    def __init__(
        self,
        app: App,
        jobs: Jobs,
        loop: asyncio.AbstractEventLoop,
        metrics: Metrics,
        *,
        grace_s: float,
        logs_jobs: bool,
    ) -> None:
        """`loop` is the program's event loop, for coroutines. `grace_s` is how long running jobs get when the
        worker stops.
        """
        self._app = app
        self.overruns = Overruns(grace_s)
        self._time_limits = TimeLimits()
        self.handled = 0
        """How many jobs with an order have left their handlers."""
        self._streak = "", 0
        """The latest order value, and how many of its jobs in a row were quick. If values take turns, their
        jobs share writes anyway.
        """
        self.held_back: Container[str] = ()
        """The worker's `Declarer.held_back`."""
        self._metrics = metrics
        self._port = jobs.port
        self._attempts = Attempts(
            Jobs(jobs.port, on_skip=metrics.count_skip),
            worker_name(),
            find=app.find_info,
            tell=lambda then: self._report_failure(*failure_of_batch(app.name, then)),
            failing=self._failing,
            drops_unread=partial(drops_unread, app),
        )
        self._fast_results = FastResults(getattr(jobs.port, "fast_path", None), self._attempts)
        self._program_loop = LoopUser(loop)
        self._to_program = Crossing(loop, uses_task_factory=True)
        self._loop = asyncio.get_running_loop()
        """The event loop of the session's thread."""
        self._logs_jobs = logs_jobs
        self._unrunnable = Failures()
        """Logs the jobs that this release cannot run."""
        self._unreported = Unreported()
        self._listeners = Listeners(app, self._program_loop, self._unreported)
        self._threads: Runner[Any, AttemptOutcome]
        self._pool: Runner[Any, AttemptOutcome] | None = None
        self._to_store: deque[Ended] = deque()
        """The attempts whose outcomes no writer has taken yet."""
        self._unstored = 0
        """How many outcomes wait for a writer, or are being written."""
        self._unstored_bytes = 0
        self._has_outcomes = asyncio.Event()
        """Wakes the writers of outcomes."""
        self._has_stored = asyncio.Event()
        """Wakes those who wait for `_unstored` to fall."""
        self._progress: dict[str, Progress] = {}
        """The latest unstored progress of each attempt, by its key. The threads of bodies add to it."""
        self._has_progress = asyncio.Event()
        self._unstored_starts: dict[Current, tuple[int, float | None]] = {}
        """The start and the time limit of each running attempt whose start is not stored."""
        self._has_starts = asyncio.Event()
        self._last_error = ""
        """The backend's latest error, as text. Empty once a batch of outcomes has been stored after it."""
        self._lacks_space = False
        """Whether a write has found the disk full. It stays set until all outcomes are stored."""
        self._output_problem = "", 0.0
        """Why a job has last gone back for lack of space, and until when health checks say so."""
        self._stopping = Stopping()
        self._step_threads = ThreadPoolExecutor(THREADS_MAX, "millpond-step")
        """Runs the plain functions that coroutines give to `astep`."""
        self._bulk_calls = Tasks("worker")
        self._bulk_lanes: dict[Gate, BulkLane] = {}
        self._seats: dict[int, tuple[BulkLane, Seat]] = {}
        """The jobs of bulk tasks that have a handler, by the `id` of their messages."""

    @asynccontextmanager
    async def running(self, pool: PoolOptions) -> AsyncIterator[None]:
        """Run the threads, processes and writers during the block. Leaving it stores the last outcomes."""
        watch_logging()
        writers = Tasks("worker")
        async with AsyncExitStack() as stack:  # it ends in reverse order: bodies, writers, listeners
            stack.callback(self._unrunnable.log_counts)
            stack.callback(self._stopping.close)
            stack.callback(self._step_threads.shutdown, wait=False)
            stack.push_async_callback(self._listeners.close)
            stack.push_async_callback(writers.stop)
            stack.push_async_callback(self._store_remaining)
            for _ in range(WRITERS):
                writers.start(self._write_outcomes(), "statuses")
            writers.start(self._write_progress(), "progress")
            writers.start(self._write_starts(), "starts")
            threads = Runner(self._run_in_thread, concurrency=THREADS_MAX, run_in="thread")
            self._threads = await stack.enter_async_context(threads)
            in_process = [task for task in self._app.tasks.values() if task.settings.is_in_process]
            if in_process:
                processes = Runner(
                    body.run_in_process,
                    concurrency=pool.processes,
                    run_in="process",
                    on_start=body.starter_of(self._app, in_process),
                    max_jobs=pool.max_jobs,
                    max_memory=pool.max_memory,
                )
                self._pool = await stack.enter_async_context(processes)
            stack.push_async_callback(self._bulk_calls.stop)
            yield

    def add_lane(self, gate: Gate, queue: Budget, pool: Budget, hold: Callable[[int], None]) -> None:
        """Prepare for the bulk jobs of a lane. The other arguments are those of `BulkLane`."""
        lane = BulkLane(self._bulk_calls, queue, pool, self._run_call, hold)
        self._bulk_lanes[gate] = lane
        gate.on_surplus = lane.note_surplus

    def stop(self) -> None:
        """Note that the grace period has begun. A job with steps then goes back at its next step."""
        self.overruns.stop()
        self._stopping.set(has_pool=self._pool is not None)
        for lane in self._bulk_lanes.values():
            lane.close()

    def is_pool_starting(self) -> bool:
        """Whether a job waits for a process to start. The pool gets no more jobs than it has processes, so a
        job can wait there for nothing else.
        """
        return self._pool is not None and self._pool.has_waiting

    def health_problems(self) -> list[str]:
        """Return what blocks the worker: a backend that stores no statuses or output, and stuck bodies. Any
        thread may call it.
        """
        problems = []
        if self._last_error:
            problems.append(f"the statuses of jobs cannot be stored: {self._last_error}")
        reason, told_until = self._output_problem
        if self._loop.time() < told_until:
            problems.append(f"jobs go back to their queue, since their output cannot be stored: {reason}")
        return [*problems, *(why for job, why in self.overruns.stuck.copy().items() if is_at_work(job))]

    # --- messages ---------------------------------------------------------------------------------------

    async def handle(self, gate: Gate, message: Message[Any, Any]) -> None:
        """Run the job of one message, and pass its outcome to the writers. `gate` is that of its lane."""
        try:
            call = decode_call(message.value or b"")
        except ValueError as error:
            message.reject(f"the message is not a job: {error}")
            return
        ended = None
        try:
            if call.kind != "job":  # such as a schedule's tick
                await self._attempts.handle_other(call, message, int(message.headers.get(DUE) or 0))
                return
            if call.task in self.held_back:
                message.put_back(delay=AGAIN_SECONDS)
                return
            ended = await attempt(
                self._app,
                self._attempts,
                call,
                message,
                run=partial(self._run_in_span, message),
                report=self._report_progress,
                now_ms=self._port.now_ms,
                enter=partial(self._enter, gate, message, call),
                trace=trace_of(message),
            )
        except MillpondError as error:  # the backend has failed, and a release counts no attempt
            self._note_error(error)
            message.release(AGAIN_SECONDS)
            return
        except _StillRunning:  # `overruns` keeps the message until the body has ended
            return
        finally:
            self.handled += bool(call.order or call.schedule)
            gate.leave(message, has_run=ended is not None)
            if self._seats and id(message) in self._seats:
                lane, seat = self._seats.pop(id(message))
                lane.leave(seat)
        if ended is None:  # the message is settled already
            return

        self._metrics.count_attempt(ended)
        ended = self._with_early_messages(ended, message, gate) if call.order else ended
        if ended.wait_s and ended.outcome.kind == "error":
            ended = ended._replace(wait_s=ended.wait_s * _random.uniform(1, 1 + JITTER))
        if self._logs_jobs or ended.outcome.kind == "unfit":
            self._log_outcome(ended)
        self._unreported.add(ended.outcome.exception)
        if message.is_cancelled:
            # The caller of `cancel` waits for this handler, and then reads the status. So store it now.
            try:
                with suppress(MillpondError):  # the job's owner then ends the job
                    await self._finish([ended])
            finally:
                self._unreported.release(ended.outcome.exception)
            return
        if ended.outcome.stored_ms is not None:  # the body's thread has stored it, on the fast path
            message.ack()
            return
        if message.is_deferred:  # the body still runs, so its message must stay unsettled: see `abandoned`
            ended = ended._replace(lease=DetachedLease.of(message))
        message.defer()  # a writer settles it
        self._to_store.append(ended)
        self._unstored += 1
        self._unstored_bytes += _size_of(ended)
        self._has_outcomes.set()
        while self._must_wait_for_stores:
            self._has_stored.clear()
            await self._has_stored.wait()

    def _with_early_messages(self, ended: Ended, message: Message[Any, Any], gate: Gate) -> Ended:
        """Add how many of the next jobs with this order value may wait here for their turn (rule J30)."""
        call = ended.call
        outcome = ended.outcome
        is_quick = outcome.kind == "done" and ended.now_ms - (outcome.started_ms or 0) <= QUICK_BODY_MS
        order, count = self._streak
        count = count + 1 if is_quick and order == call.order else 0
        self._streak = call.order, count
        task = self._app.find_task(call.task)
        if task is None or task.is_bulk or not task.settings.waits_of(call):
            return ended
        # A job that waits for its turn must not hold a slot, a token or a process that the first job needs.
        if message.granted is not None or task.settings.is_in_process:
            return ended
        return ended._replace(early_messages=min(count, gate.free_places // 2))

    def _enter(
        self, gate: Gate, message: Message[Any, Any], call: TaskCall, task: Task[Any, Any]
    ) -> Awaitable[bool]:
        """Wait for the places of a job. The result is False if its message has gone back instead."""
        if isinstance(task, BulkTask):
            with suppress(InvalidArguments):  # such a job is unrunnable, and joins no call
                seat = Seat(task, is_suspect=_is_suspect(message))
                return self._gather(gate, message, seat, task.group_of(call))
        return gate.enter(message, call, task.settings.is_in_process)

    async def _gather(self, gate: Gate, message: Message[Any, Any], seat: Seat, group: str) -> bool:
        lane = self._bulk_lanes[gate]
        self._seats[id(message)] = lane, seat
        has_place = False
        try:
            has_place = await lane.enter(seat, group) and system.boottime() < message.lease.held_until()
        finally:
            if not has_place:
                gate.put_back(message)
        return has_place

    @property
    def _must_wait_for_stores(self) -> bool:
        """Whether handlers have to wait, so that no further job begins. On a full disk, later jobs must not
        take the space that the results of earlier jobs wait for.
        """
        has_too_many = self._unstored >= UNSTORED_MAX or self._unstored_bytes >= UNSTORED_BYTES_MAX
        return has_too_many or self._lacks_space

    def _log_outcome(self, ended: Ended) -> None:
        """Log the attempt if `log_jobs` is on, and in any case a job that this release cannot run."""
        call, lease, outcome, now_ms = ended.call, ended.lease, ended.outcome, ended.now_ms
        if self._logs_jobs:
            seconds = (now_ms - (outcome.started_ms or now_ms)) / 1000
            template = "job %s of %s: %s after %.3f s, at attempt %d"
            JOBS_LOG.info(template, call.id, call.task, outcome.kind, seconds, lease.attempt)
        error_type, message, trace = outcome.error
        if outcome.kind != "unfit":  # an unrunnable job has not failed yet, and comes again and again
            return
        if error_type != "UnknownTask":
            error = DescribedError((error_type, call.task, 0), trace or f"{error_type}: {message}")
            self._unrunnable.log_remote_failure(f"{call.id} of {call.task}", lease.attempt, error)
        elif self._unrunnable.is_news((error_type, call.task, 0)):
            template = (
                "this worker does not know the task %s, and leaves job %s for another; "
                "add the task's module to the app's `include`, or restart the worker with the new code"
            )
            _log.warning(template, call.task, call.id)

    # --- bodies -----------------------------------------------------------------------------------------

    async def _run_in_span(
        self, message: Message[Any, Any], task: Task[Any, Any], job: Current, admission: Admission
    ) -> AttemptOutcome:
        outcome = await in_span(message, job, self._run(message, task, job, admission))
        if outcome.lack_of_space:
            self._note_lack_of_space(outcome)
        return outcome

    async def _run(
        self, message: Message[Any, Any], task: Task[Any, Any], job: Current, admission: Admission
    ) -> AttemptOutcome:
        """Run a job's body where its task asks for, within its time limit, and return the outcome.

        A body that is told to stop may keep running, so this waits for its real end. Raises CancelledError if
        the job goes back to its queue because the worker stops, and _StillRunning if the job has to keep its
        message beyond that.
        """
        call = admission.delivery.call
        # A job without retries has begun with its admission, and no other worker runs it (rule J26).
        may_go_back = bool(task.settings.waits_of(call))
        if may_go_back and system.boottime() >= message.lease.held_until():  # rule Q2
            return AttemptOutcome("snooze")
        limit_s = task.settings.time_limit
        started_ms = self._port.now_ms()
        job.limit_at = self._loop.time() + (limit_s or math.inf)
        job._place(self._stopping.is_set, self._step_threads)  # noqa: SLF001 - not for users
        figures = self._metrics.tasks[task.name]
        figures.running += 1
        waited_s = first_wait(call, started_ms, job.attempt, is_repeat=admission.is_repeat)
        if waited_s is not None:
            figures.waits.add(waited_s)
        outcome: AttemptOutcome | None
        self._unstored_starts[job] = started_ms, limit_s
        self._has_starts.set()
        is_alone = self._fast_results.begin() and not self._unstored
        try:
            if task.is_bulk:
                lane, seat = self._seats[id(message)]
                return await lane.outcome_of(seat, job, runs_alone=was_abandoned(admission.status))
            if task.settings.is_in_process:
                if self._pool is None:
                    return _without_pool(task)
                request = body.InProcess(
                    encode(admission.delivery),
                    job.attempt,
                    job.is_last_attempt,
                    job.delivery,
                    self._stopping.flag,
                    admission.has_output,
                    admission.notes_renames,
                )
                token = callers_lease.set(message.lease if may_go_back else None)
                try:
                    return await self._pool.call(
                        request, time_limit=limit_s, on_note=partial(self._take_note, job)
                    )
                except LeaseLost:  # while the job waited for a process
                    return AttemptOutcome("snooze")
                finally:
                    callers_lease.reset(token)
            if not task.is_async:
                fast = FastJob(message, admission) if is_alone else None
                return await self._threads.call((task, job, call, fast), time_limit=limit_s)
            with self._time_limits.of(limit_s):
                outcome = await self._run_on_loop(task, job)
            error_type, _, _ = outcome.error
            if not error_type:
                return outcome
            # A coroutine that has failed may have left a thread running, as `wait_for(to_thread(…))` does. If
            # the job has a slot or a key, its retry must not run beside that thread.
            if not (_is_exclusive(message, call) and is_at_work(job)):
                return outcome
        except TimeoutError:
            outcome = body.time_limit_outcome(task)
        except ChildProcessError as error:
            outcome = body.outcome_of_error("error", error)._replace(cause="crash")
        except asyncio.CancelledError:  # somebody has cancelled the job, or else the grace period is over
            outcome = AttemptOutcome("cancelled") if message.is_cancelled else None
        finally:
            self._unstored_starts.pop(job, None)
            self._fast_results.end()
            figures.running -= 1
        outcome = await self._stop_body(message, task, job, outcome)
        has_steps = outcome.has_steps or job.stepper is not None
        return outcome._replace(started_ms=started_ms, progress=job.last_progress, has_steps=has_steps)

    async def _stop_body(
        self, message: Message[Any, Any], task: Task[Any, Any], job: Current, outcome: AttemptOutcome | None
    ) -> AttemptOutcome:
        """Tell a body that may still run to stop, and wait until it has, or until the worker must end.
        `outcome` is None if the grace period is over. Raises as `_run` does.
        """
        call = job.message
        figures = self._metrics.tasks[task.name]
        is_between_steps = job._stops_between_steps()  # noqa: SLF001 - not for users
        is_lost = outcome is None and not (task.settings.waits_of(call) or is_between_steps)
        job.is_stopped = True
        if task.is_bulk:  # only a job's latest call can be late
            job.limit_at = (job.shared_call or job).limit_at
        figures.running += 1
        holds_up_runs = bool(call.schedule) and task.settings.limit is None and not call.order
        is_given_up = await self.overruns.wait(job, message, is_last=outcome is None, gives_up=holds_up_runs)
        figures.running -= 1
        if is_given_up:  # later runs may start, but no retry may run beside the body (rule J27)
            return body.time_limit_outcome(task, ", and never ended")._replace(kind="fail")
        has_failed = outcome is not None and not message.is_cancelled
        if has_failed and is_at_work(job):
            self.overruns.keep(job, message)
            outcome = body.time_limit_outcome(task, REMARK)
        elif _is_exclusive(message, call) and is_at_work(job):
            self.overruns.keep(job, message)
            if not is_lost:
                raise _StillRunning
        if is_lost:  # rule J26
            why = "the worker stopped during the job, whose function may still have finished its work"
            outcome = AttemptOutcome("lost", error=("WorkerLost", why, ""))
        if outcome is None:  # the worker stops, and the job goes back to its queue
            raise asyncio.CancelledError
        return outcome

    async def _run_call(self, task: BulkTask[Any, Any], call: BulkCall) -> AttemptOutcome:
        """Run one call of a bulk task, and return its outcome when the function has really ended. Raises
        TimeoutError if the worker has to end before that.
        """
        limit_s = task.settings.time_limit
        started_ms = self._port.now_ms()
        call.limit_at = self._loop.time() + (limit_s or math.inf)
        try:
            if task.settings.is_in_process:
                outcome = await self._run_call_in_pool(task, call)
            elif task.is_async:
                with self._time_limits.of(limit_s):
                    outcome = await self._run_on_loop(task, call)
            else:
                outcome = await self._threads.call((task, call, call.message, None), time_limit=limit_s)
        except TimeoutError:
            outcome = body.time_limit_outcome(task)._replace(started_ms=started_ms)
        except ChildProcessError as error:
            outcome = body.outcome_of_error("error", error)._replace(cause="crash", started_ms=started_ms)
        except asyncio.CancelledError:  # no job waits for the call any more, but it keeps its place
            outcome = AttemptOutcome("cancelled")
        if outcome.kind == "done":
            return outcome
        call.is_stopped = True
        await self.overruns.wait(call, None, is_last=False)  # the halves must not run beside the function
        if is_at_work(call):
            raise TimeoutError
        return outcome

    async def _run_call_in_pool(self, task: BulkTask[Any, Any], call: BulkCall) -> AttemptOutcome:
        if self._pool is None:
            return _without_pool(task)
        request = body.BulkInProcess(encode(call.calls), call.attempt, call.is_last_attempt)
        call.is_running = True  # a cancelled job keeps its slot and its key until the process has ended
        try:
            return await self._pool.call(
                request, time_limit=task.settings.time_limit, on_note=partial(self._take_note, call)
            )
        finally:
            call.is_running = False

    def _run_on_loop(self, task: Task[Any, Any], job: Current) -> Awaitable[AttemptOutcome]:
        work = body.run_async(task, job, job.message.arguments)
        return self._to_program.run(work, job._stops_between_steps)  # noqa: SLF001 - not for users

    def _run_in_thread(
        self, request: tuple[Task[Any, Any], Current, TaskCall, FastJob | None]
    ) -> AttemptOutcome:
        task, job, call, fast = request
        outcome = body.run_plain(task, job, call.arguments, self._program_loop)
        if fast is None:
            return outcome
        return self._fast_results.store(fast, job, outcome)

    # --- statuses ---------------------------------------------------------------------------------------

    async def _write_outcomes(self) -> None:
        """One writer: store the outcomes that have gathered, batch after batch."""
        while True:
            while not self._to_store:
                self._has_outcomes.clear()
                await self._has_outcomes.wait()
            size = min(len(self._to_store), BATCH_MAX)
            await self._store([self._to_store.popleft() for _ in range(size)])

    async def _store(self, batch: list[Ended]) -> None:
        """Store outcomes and settle their messages, trying again until that has worked for all of them."""
        unsettled = batch
        while unsettled:
            try:
                await self._finish(unsettled)
            except Exception as error:  # the results exist only here, so no error may drop them
                self._note_error(error)
                if isinstance(error, StorageFull) or isinstance(error.__cause__, StorageFull):
                    self._lacks_space = True
                await asyncio.sleep(AGAIN_SECONDS)
                unsettled = [ended for ended in unsettled if ended.lease.outcome is None]
            else:
                unsettled = []
                self._last_error = ""
        for ended in batch:
            self._unreported.release(ended.outcome.exception)
        self._unstored -= len(batch)
        self._unstored_bytes -= sum(map(_size_of, batch))
        if not self._unstored:
            self._lacks_space = False
        self._has_stored.set()

    async def _finish(self, batch: list[Ended]) -> None:
        """Try once to store outcomes and settle their messages, and report the failures of settled ones."""
        try:
            await self._attempts.finish(batch)
        finally:  # some messages may be settled even after an error
            for ended in batch:
                lease = ended.lease
                # Either this attempt has an error, or an earlier one may have been lost with its worker.
                may_have_failures = ended.outcome.error[0] or lease.attempt > 1
                # An unsettled message comes here again, and `_failing` reports a rejected one.
                if may_have_failures and lease.outcome not in (None, "reject"):
                    for failure, context in failures_of(self._app.name, ended, lease.attempt):
                        self._report_failure(failure, context)

    @asynccontextmanager
    async def _failing(self, status: Status, ended: Ended | None) -> AsyncIterator[None]:
        """Surround the last step of a job that has failed for good, and report that failure afterwards.

        Several workers may take this step for one job. Only the first reports the failure.
        """
        is_first = True  # if the backend cannot say, two reports are better than none
        try:
            with suppress(MillpondError):
                is_first = await claim_report(self._port, status)
            yield
        finally:
            if is_first:
                for failure, context in final_failures(self._app.name, status, ended):
                    self._report_failure(failure, context)

    def _report_failure(self, failure: FailedAttempt, context: Context) -> None:
        self._metrics.count_failure(failure)
        self._listeners.report(failure, context)

    async def _store_remaining(self) -> None:
        """When the worker stops, give the writers a last chance to store the remaining outcomes."""
        with suppress(TimeoutError):
            async with asyncio.timeout(STORE_SECONDS):
                while self._unstored:
                    self._has_stored.clear()
                    await self._has_stored.wait()

    def _note_lack_of_space(self, outcome: AttemptOutcome) -> None:
        """Tell health checks of a job that goes back, until its next try can have failed too."""
        _, told_until = self._output_problem
        next_failure_at = self._loop.time() + outcome.seconds + 2 * emitting.SPACE_WAIT_MS / 1000
        self._output_problem = outcome.lack_of_space, max(told_until, next_failure_at)

    def _note_error(self, error: Exception) -> None:
        """Remember an error of the backend for health checks. Only the first of a series is logged."""
        if not self._last_error:
            unexpected = None if isinstance(error, MillpondError) else error
            template = "app %s cannot reach the statuses of its jobs; trying again: %s"
            _log.warning(template, self._app.name, error, exc_info=unexpected)
        self._last_error = str(error)

    # --- progress and starts ----------------------------------------------------------------------------

    def _take_note(self, job: Current, note: Progress | Line) -> None:
        """Take the progress or the log line that a process of the pool has sent for its job."""
        if isinstance(note, Line):
            keep(job, note)
            return
        job.last_progress = note
        self._report_progress(job, note)

    def _report_progress(self, job: Current, progress: Progress) -> None:
        """Pass a job's progress to its writer, in place of an earlier report. Any thread may call it."""
        key = progress_key(job.id, job.attempt)
        is_first = key not in self._progress
        self._progress[key] = progress
        if is_first:  # otherwise the earlier report has woken the writer
            with suppress(RuntimeError):  # a thread has outlived its worker
                self._loop.call_soon_threadsafe(self._has_progress.set)

    async def _write_starts(self) -> None:
        """Store when each attempt began, once it has run for `START_MS`."""
        while True:
            if not self._unstored_starts:
                self._has_starts.clear()
                await self._has_starts.wait()
            await asyncio.sleep(START_MS / 1000)
            before_ms = self._port.now_ms() - START_MS
            writes = {
                job: Put(start_key(job.id, job.attempt), encode(at_ms), None, _start_ttl_ms(limit_s))
                for job, (at_ms, limit_s) in self._unstored_starts.items()
                if at_ms <= before_ms
            }
            if writes:
                with suppress(MillpondError):  # the next round repeats it
                    await self._port.put(list(writes.values()))
                    for job in writes:
                        self._unstored_starts.pop(job, None)

    async def _write_progress(self) -> None:
        """Store the latest progress of all attempts together, at most once in `PROGRESS_SECONDS`."""
        while True:
            if not self._progress:
                await self._has_progress.wait()
            self._has_progress.clear()
            # Threads add reports meanwhile, so each is taken out by itself.
            latest = {key: self._progress.pop(key) for key in list(self._progress)}
            with suppress(MillpondError):  # the next report replaces it, and the status has the last one
                writes = [Put(key, encode(progress), None, PROGRESS_MS) for key, progress in latest.items()]
                await self._port.put(writes)
            await asyncio.sleep(PROGRESS_SECONDS)


def _without_pool(task: Task[Any, Any]) -> AttemptOutcome:
    reason = f"{task.name} was defined after the worker's start, so there is no pool for it"
    return body.outcome_of_error("unfit", InvalidConfig(key="run_in", reason=reason))


def _is_suspect(message: Message[Any, Any]) -> bool:
    """Whether a message is handled alone, since workers have died with it. Only brokers know suspects."""
    return isinstance(message.lease, Lease) and message.lease.is_suspect


def _is_exclusive(message: Message[Any, Any], call: TaskCall) -> bool:
    """Whether a job keeps others from running: it has a slot or token of a limit, a unique or debounce
    key, or an order.
    """
    return message.granted is not None or call.needs_owner


def _start_ttl_ms(limit_s: float | None) -> int:
    """Return the time to live of the key with an attempt's start, given the task's time limit."""
    if limit_s is None:
        return FAILED_MS
    return round(1000 * (limit_s + OVERRUN_SECONDS))


def _size_of(ended: Ended) -> int:
    """Return about how many bytes it takes to store an outcome."""
    outcome = ended.outcome
    return len(ended.call.arguments) + len(outcome.result) + sum(map(len, outcome.error)) + len(outcome.log)
