"""The `millpond_tasks` pytest fixture, which keeps jobs in memory and runs them on demand.

Jobs follow the same logic as on a cluster, with a `MemoryPort` as the backend.

`make docs` copies the docstring of each coroutine here from its blocking method. Edit that one.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, ExitStack, closing
from contextvars import Context, ContextVar, copy_context
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from functools import partial
from itertools import count
from types import TracebackType
from typing import Any, Final, Self, TypeVar
from weakref import WeakSet

from millpond._jobs.backend_types import Put
from millpond._jobs.call import TaskCall, decode_call, encode
from millpond._jobs.status import JOB, JobInfo, Progress, Status, status_in, time_of
from millpond.tasks import body, session
from millpond.tasks._bulk import BulkTask
from millpond.tasks._databases import django_transactions
from millpond.tasks._failure import FailedAttempt
from millpond.tasks._including import import_all
from millpond.tasks._raised import running_job
from millpond.tasks._rules.attempts import AttemptOutcome, Attempts, Ended
from millpond.tasks._rules.describing import progress_key
from millpond.tasks._rules.jobs import Jobs
from millpond.tasks._rules.owner_client import call_in
from millpond.tasks._rules.passes import Admission
from millpond.tasks._rules.releases import declare_alone
from millpond.tasks._steps.stepper import REPLAY
from millpond.tasks._working.bulk_in_memory import companions_of, run_together
from millpond.tasks._working.failures import (
    call_async,
    call_plain,
    failure_of_batch,
    failures_of,
    log_failure,
)
from millpond.tasks._working.last_lines import watch_logging
from millpond.tasks._working.metrics import Metrics
from millpond.tasks.app import App, apps
from millpond.tasks.backends._memory_owner import driven
from millpond.tasks.backends.memory import Clock, MemoryMessage, MemoryPort
from millpond.tasks.context import Current
from millpond.tasks.handling import RunBody, attempt, drops_unread
from millpond.tasks.hooks import LoopUser, enter_lifespans, manager_of
from millpond.tasks.outbox import ROWS_MAX, Outbox, send_rows, settle_rows
from millpond.tasks.session import AppSession, Work
from millpond.tasks.task import Task, declaration_of
from millpond.wire.durations import Duration, delay_ms, in_seconds
from millpond.wire.errors import InvalidRequest, OperationTimeout

T = TypeVar("T")

SKIPS_MAX: Final = 10_000
"""The most times that `result()` moves the clock for one job. A run cannot have more sleeps than this."""
WAIT_SECONDS: Final = 3600.0
"""How far `result()` without a timeout moves the clock before it raises."""
ATTEMPTS_MAX: Final = 1_000_000
"""A drain ends with an error after this many attempts, since jobs then seem to enqueue jobs for ever."""
_REPLAY_ADVICE: Final = """\
millpond has replayed the body of {tasks} after each step, as it does after a wait or a crash.
Code outside steps ran again, and finished steps only returned their stored results.
So put effects and anything that varies in steps, and return what a step changes.
To see whether that is the cause, set millpond_tasks.replay = False, or use TasksInMemory(replay=False)."""

_replayed: Final[set[str]] = set()
"""The tasks that have been replayed in this test. The pytest plugin clears it."""
_is_awaited: Final = ContextVar("millpond_is_awaited", default=False)
"""Whether the test has awaited this call. If so, `async` tasks run on the test's own event loop."""
_spent: Final[WeakSet[App]] = WeakSet()
"""The apps that were defined inside earlier tests, and may not have been garbage collected yet. Their
periodic tasks must not run in later tests.
"""


@dataclass
class Drained:
    """The jobs that a `drain` call ran, grouped by their state afterward."""

    done: list[JobInfo] = field(default_factory=list)
    """The jobs that finished with a result."""
    failed: list[JobInfo] = field(default_factory=list)
    """The jobs whose latest attempt failed, whether they are now `failed` or `retrying`."""


class EnqueuedCall:
    """The arguments of an enqueued job, as its task will receive them.

    It compares equal to the `unittest.mock.call` that would create the same job, whether the arguments are
    passed by position or by name.
    """

    __hash__ = None  # type: ignore[assignment] # as for any class that compares by value

    def __init__(self, task: Task[Any, Any], call: TaskCall) -> None:
        self._task = task
        bound = task.signature.bound(*task.signature.decode(call.arguments, call.shape))
        self.id = call.id
        self.args = bound.args
        self.kwargs = bound.kwargs

    def __eq__(self, other: object) -> bool:
        try:
            pairs = [(each.args, each.kwargs) for each in (self, other)]  # type: ignore[attr-defined] # caught
            mine, theirs = (self._task.signature.bound(*pair) for pair in pairs)
        except (AttributeError, TypeError):
            return False
        mine.apply_defaults()
        theirs.apply_defaults()
        return mine.arguments == theirs.arguments

    def __repr__(self) -> str:
        return f"call({', '.join([*map(repr, self.args), *(f'{k}={v!r}' for k, v in self.kwargs.items())])})"


class TasksInMemory:
    """An in-memory backend for testing tasks, provided by the `millpond_tasks` pytest fixture.

    During the test, or inside this object's `with` block, all apps keep their jobs in memory and no worker
    runs them. Call `drain` to run the jobs that are due. `job.result()` also runs jobs, and advances the
    clock as far as necessary, including past sleeps in steps.

    `run_in`, `rate` and the time limit of a plain function have no effect. A bulk task's due jobs share calls
    without any `wait`.

    Args:
        replay: Whether to replay a job's body after each step, as a wait or a crash would. Step functions and
            sends still run once. You can also set the attribute of this name.
    """

    def __init__(self, *, replay: bool = True) -> None:
        self.replay = replay
        self._clock = Clock(session.now_ms())
        self._sessions: dict[App, _MemorySession] = {}
        self._stack = ExitStack()
        self._user: LoopUser | None = None

    def __enter__(self) -> Self:
        self._stack.callback(setattr, session, "in_tests", session.in_tests)
        session.in_tests = self._session_of
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        _spent.update(
            app for app in apps if any("<locals>" in it.function.__qualname__ for it in app.tasks.values())
        )
        self._stack.close()

    @property
    def now(self) -> datetime:
        """The simulated time that delays, retries and schedules follow. Only the test advances it."""
        return time_of(self._clock.now_ms)

    def enqueued(self, task: Task[Any, Any]) -> list[EnqueuedCall]:
        """Return the arguments of a task's unfinished jobs, oldest first.

        Args:
            task: The task whose jobs to return.

        Returns:
            One object per job, which can be compared with `mock.call(…)`.
        """
        return [EnqueuedCall(task, call) for call in _driven(self._session_of(task.app).unfinished(task))]

    def advance(self, by: Duration = 0.0, **parts: float) -> None:
        """Move the clock forward.

        Delayed jobs become due and periodic tasks are enqueued. Call `drain` to run them.

        Args:
            by: Seconds or a `timedelta`.
            **parts: Keyword arguments for `timedelta`, such as `hours=1`. They are added to `by`.
        """
        step_ms = delay_ms(in_seconds(by) + timedelta(**parts).total_seconds())
        for app in [each for each in apps if each not in _spent]:
            import_all(app._include)  # noqa: SLF001 - it is not for programs
            if any(it.settings.info.cron or it.settings.info.every for it in app.tasks.values()):
                self._session_of(app)
        for each in list(self._sessions.values()):
            _driven(each.declare())
        self._clock.now_ms += step_ms
        for each in list(self._sessions.values()):
            _driven(each.tick())

    def drain(self) -> Drained:
        """Run all due jobs, and any jobs they enqueue, one at a time in this thread.

        An exception in a task is not raised here, so check the result's `failed` list. In a coroutine,
        `await adrain()` runs `async` tasks on the test's event loop.

        Returns:
            The jobs that ran, grouped into `done` and `failed`.
        """
        return _driven(self._drain())

    async def adrain(self) -> Drained:
        """Run all due jobs, and any jobs they enqueue, one at a time in this thread.

        An exception in a task is not raised here, so check the result's `failed` list. In a coroutine,
        `await adrain()` runs `async` tasks on the test's event loop.

        Returns:
            The jobs that ran, grouped into `done` and `failed`.
        """
        return await _awaited(self._drain())

    async def _drain(self) -> Drained:
        drained = Drained()
        for each, job in await self._work(lambda: False):
            info = await each.jobs.info(job)
            if info.state == "done":
                drained.done.append(info)
            elif info.state in ("failed", "retrying"):
                drained.failed.append(info)
        return drained

    async def _work(self, is_enough: Callable[[], bool]) -> list[tuple[_MemorySession, str]]:
        """Run due jobs one by one until none is left or `is_enough()`. Return the session and id of each job
        that has ended an attempt.
        """
        ran: dict[tuple[_MemorySession, str], None] = {}
        async with AsyncExitStack() as lifespans:
            for _ in range(ATTEMPTS_MAX):
                if is_enough() or (taken := await self._take()) is None:
                    return list(ran)
                each, message = taken
                await self._begin_lifespans(each, lifespans)
                for job in await each.handle(message):
                    ran[each, job] = None
        raise InvalidRequest(reason=f"jobs were still due after {ATTEMPTS_MAX} attempts")

    async def _take(self) -> tuple[_MemorySession, MemoryMessage] | None:
        for each in list(self._sessions.values()):
            await each.tick()
            await each.relay()
            if (message := each.port.take()) is not None:
                return each, message
        return None

    async def _begin_lifespans(self, of: _MemorySession, of_this_call: AsyncExitStack) -> None:
        """Enter an app's lifespans unless they are entered. They last until the end of the test, or, on the
        test's event loop, until the end of this call.
        """
        if of.is_alive:
            return
        of.is_alive = True
        import_all(of.app._include)  # noqa: SLF001 - it is not for programs
        if not _is_awaited.get():
            self._stack.enter_context(enter_lifespans(of.app, self.loop()))
            return
        of_this_call.callback(setattr, of, "is_alive", False)
        for hook in of.app.lifespans:
            if isinstance(manager := manager_of(hook, of.app), AbstractAsyncContextManager):
                await of_this_call.enter_async_context(manager)
            else:
                of_this_call.enter_context(manager)

    def loop(self) -> LoopUser:
        """Return an event loop that is not running. A job that waits for another needs a second one."""
        if self._user is not None and not self._user.loop.is_running():
            return self._user
        user = LoopUser(self._stack.enter_context(closing(asyncio.new_event_loop())))
        self._user = self._user or user
        return user

    def _session_of(self, app: App) -> _MemorySession:
        if app not in self._sessions:
            port = MemoryPort(self._clock, self._work, app.value_bytes_max)
            self._sessions[app] = _MemorySession(app, port, self)
        return self._sessions[app]


class _BlockingLock:
    """A thread lock for `async with`. Blocking is safe, since in memory the rules run in their caller's
    thread and never suspend.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()

    async def __aenter__(self) -> None:
        self._lock.acquire()

    async def __aexit__(self, *_: object) -> None:
        self._lock.release()


class _MemorySession(AppSession):
    """The session of one app in memory. It also plays the app's worker."""

    has_real_time = False

    def __init__(self, app: App, port: MemoryPort, fixture: TasksInMemory) -> None:
        self.app = app
        self.port = port
        self.jobs = Jobs(port, on_skip=Metrics(app).count_skip)
        self.is_alive = False
        """Whether its lifespans have begun."""
        self._expired: list[Status] = []
        self._attempts = Attempts(
            self.jobs,
            "test",
            find=app.find_info,
            tell=self._expired.append,
            drops_unread=partial(drops_unread, app),
        )
        self._fixture = fixture
        self._loop = fixture.loop
        self._outboxes: dict[Outbox, None] = {}
        self._awaits_commit = False

    @property
    def replays_steps(self) -> bool:  # type: ignore[override] # nobody assigns it
        return self._fixture.replay

    def call(self, work: Work[T], *, repeats: bool = False) -> T:
        _driven(self._relay_after_commit())
        return _driven(work(self.jobs))

    async def acall(self, work: Work[T], *, repeats: bool = False) -> T:
        await self.declare()  # for the calls of `TaskAdmin`
        await _awaited(self._relay_after_commit())
        return await _awaited(work(self.jobs))

    def new_lock(self) -> AbstractAsyncContextManager[object]:
        return _BlockingLock()

    def now_ms(self) -> int:
        return self.port.now_ms()

    def seconds_of(self, timeout: Duration | None) -> float:
        seconds = super().seconds_of(timeout)
        return WAIT_SECONDS if seconds is None else seconds

    async def skip_sleeps(self, jobs: Sequence[str]) -> int | None:
        """Run the jobs, and move the clock from timer to timer, until they have ended or seem to be stuck.

        Returns the time until which the caller may continue waiting: `WAIT_SECONDS` after the start, or after
        the end of the latest sleep.
        """
        patience_ms = round(1000 * WAIT_SECONDS)
        began_ms = self.now_ms()
        until_ms = began_ms + patience_ms
        for job in jobs:
            for skips in count():
                if skips > SKIPS_MAX:
                    what = f"job {job}, which has waited {SKIPS_MAX:,} times and may go on for ever,"
                    raise OperationTimeout(what=what, timeout=(self.now_ms() - began_ms) / 1000)
                await self.port.work(partial(self._has_ended, job))
                status = status_in(self.port.stored(JOB + job))
                next_ms = self.port.next_timer_ms()
                if next_ms is None or (status.is_final if status else not self._has_message(job)):
                    break
                if status is not None and self._is_asleep(status):
                    until_ms = next_ms + patience_ms
                elif next_ms > until_ms:
                    break
                self.port.clock.now_ms = max(self.now_ms(), next_ms)
        return until_ms

    def _has_message(self, job: str) -> bool:
        return any(key == job and it.place != "settled" for (_, key), it in self.port.messages.items())

    def _has_ended(self, job: str) -> bool:
        status = status_in(self.port.stored(JOB + job))
        return status is not None and status.is_final

    def _is_asleep(self, status: Status) -> bool:
        """Whether a job waits for a time. A job that waits for its children does so if any child does,
        and one that waits for its turn does so if the job before it does.
        """
        if status.awaited_fifo:
            order = status.call.order
            return any(
                self._is_asleep(it) for it in self._held() if it.call.order == order and not it.awaited_fifo
            )
        pause = status.call.pause if status.is_suspended else None
        if pause is None:  # the next run may have a delay
            return status.phase == "held" and status.call.is_resumed and status.call.due_ms is not None
        if pause.kind == "jobs" and pause.until_ms is None:
            return any(it.call.member and it.call.pause and it.call.pause.until_ms for it in self._held())
        return pause.until_ms is not None

    def _held(self) -> list[Status]:
        """Return the unfinished jobs that have no message."""
        return [status for status in self.port.statuses() if status.phase == "held"]

    async def declare(self) -> None:
        await declare_alone(self.port, [declaration_of(task) for task in self.app.tasks.values()])

    async def tick(self) -> None:
        for message, due_ms in self.port.ticks():
            await self._attempts.handle_other(decode_call(message.sent.value), message, due_ms)

    def expect(self, outboxes: Sequence[Outbox], *, at_commit: bool = False) -> None:
        self._outboxes |= dict.fromkeys(outboxes)
        self._awaits_commit |= at_commit

    async def _relay_after_commit(self) -> None:
        if self._awaits_commit and running_job.get() is None and not django_transactions():
            self._awaits_commit = False
            await self.relay()

    async def relay(self) -> None:
        """Send the jobs in the outboxes that the test has used. An asynchronous outbox is relayed only in an
        awaited call, since it needs the test's event loop.
        """

        async def called(outbox: Outbox, work: Callable[[], T]) -> T:
            return await outbox.acall(work) if _is_awaited.get() else work()

        for outbox in [each for each in self._outboxes if _is_awaited.get() or not each.is_async]:
            while rows := await called(outbox, partial(outbox.take, 0, self.now_ms(), ROWS_MAX)):
                failures = await send_rows(self.app, rows, self.jobs)
                await called(outbox, partial(settle_rows, outbox, rows, failures))

    async def unfinished(self, task: Task[Any, Any]) -> list[TaskCall]:
        await self.relay()
        calls = []
        for message in self.port.messages.values():
            call = None if message.place in ("dead", "settled") else call_in(message.found)
            if call is not None and self.app.find_task(call.task) is task:
                status = await self.jobs.read(call.id) or Status(call)
                calls += [call] if status.call.token == call.token and not status.is_final else []
        held = [
            it.call for it in self._held() if not it.awaits_batch and self.app.find_task(it.call.task) is task
        ]
        return sorted([*calls, *held], key=lambda call: call.enqueued_ms) if held else calls

    async def handle(self, message: MemoryMessage) -> list[str]:
        """Handle a message as a worker does, and with a bulk task's job all that share its call. Returns the
        ids of the jobs that have ended an attempt.
        """
        call = decode_call(message.sent.value)
        attempts: list[Ended | None] = []
        if call.kind != "job":
            await self._attempts.handle_other(call, message, 0)
        elif isinstance(task := self.app.find_task(call.task), BulkTask):
            messages = [message, *companions_of(task, call, self.port)]
            attempts = await run_together(task, messages, self._attempt, partial(self._run_body, task))
        else:
            attempts = [await self._attempt(message, self._run)]
        while self._expired:
            await self._tell(*failure_of_batch(self.app.name, self._expired.pop()))
        ids = []
        for ended in filter(None, attempts):
            number = ended.lease.attempt
            await self._attempts.finish([ended])
            for failure, context in failures_of(self.app.name, ended, number):
                await self._tell(failure, context)
            ids.append(ended.call.id)
        return ids

    async def _attempt(self, message: MemoryMessage, run: RunBody) -> Ended | None:
        """Run a pass, and immediately the replays that follow it, so that no other job comes in between."""
        call = decode_call(message.sent.value)
        replays = 0
        progress = None

        async def run_pass(task: Task[Any, Any], job: Current, admission: Admission) -> AttemptOutcome:
            nonlocal replays, progress
            job.last_progress = progress  # a finished step does not report it again
            outcome = await run(task, job, admission)
            progress = job.last_progress
            if job.stepper is not None and job.stepper.stop is REPLAY and outcome.kind == "snooze":
                replays += 1
                _replayed.add(task.name)
            return outcome

        while True:
            replays_before = replays
            ended = await attempt(
                self.app, self._attempts, call, message, run=run_pass, report=self._report, now_ms=self.now_ms
            )
            if replays == replays_before or message.place != "waiting":
                return _with_advice(ended) if ended and replays else ended
            message.lease()

    async def _tell(self, failure: FailedAttempt, context: Context) -> None:
        context.run(log_failure, failure)
        for hook in self.app.failure_hooks:
            if _is_awaited.get():
                await call_async(hook, failure)
            else:
                call_plain(hook, failure, self._loop())

    async def _run(self, task: Task[Any, Any], job: Current, _admission: Admission) -> AttemptOutcome:
        return await self._run_body(task, job)

    async def _run_body(self, task: Task[Any, Any], job: Current) -> AttemptOutcome:
        call = job.message
        watch_logging()
        if not task.is_async:
            return copy_context().run(body.run_plain, task, job, call.arguments, self._loop())

        async def run() -> AttemptOutcome:
            running = asyncio.Task(body.run_async(task, job, call.arguments))
            if (await asyncio.wait([running], timeout=task.settings.time_limit))[0]:
                return running.result()
            job.is_stopped = True
            running.cancel()
            return body.time_limit_outcome(task)._replace(started_ms=(await running).started_ms)

        return await run() if _is_awaited.get() else self._loop().run(run())

    def _report(self, job: Current, progress: Progress) -> None:
        _driven(self.port.put([Put(progress_key(job.id, job.attempt), encode(progress), None)]))


def _replay_advice(tasks: Iterable[str]) -> str:
    return _REPLAY_ADVICE.format(tasks=", ".join(sorted(tasks)))


def _with_advice(ended: Ended) -> Ended:
    """Explain the replays in the traceback of an attempt that has failed after some."""
    name, message, trace = ended.outcome.error
    if not name:
        return ended
    trace = f"{trace}\n{_replay_advice([ended.call.task])}"
    return ended._replace(outcome=ended.outcome._replace(error=(name, message, trace)))


def _driven(work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that never suspends to its end, in this thread and without an event loop."""
    token = _is_awaited.set(False)
    try:
        return driven(work)
    finally:
        _is_awaited.reset(token)


async def _awaited(work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine on the test's event loop, and note that in `_is_awaited`."""
    token = _is_awaited.set(True)
    try:
        return await work
    finally:
        _is_awaited.reset(token)
