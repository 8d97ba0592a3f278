"""The worker of an app: it opens one of the SDK's workers for each lane, and gives all the same handler.

A *lane* is a topic with its queue: that of a named queue of the app, or that of one task with a `rate`.

The worker lives on two event loops. Leases and statuses are handled in the session's thread. Lifespans,
services and coroutines run on the program's event loop, so a coroutine that blocks costs no lease.

`App.running` makes a `Worker`, and `cli/supervising.py` watches the workers of a command. The handler is in
`dispatch`.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import sys
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from concurrent.futures import Future, InvalidStateError
from contextlib import (
    AbstractAsyncContextManager,
    AsyncExitStack,
    ExitStack,
    asynccontextmanager,
    contextmanager,
    suppress,
)
from functools import cache, partial
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Self

from msgspec.structs import replace

from millpond._jobs.call import TaskInfo, check_queue_name, encode, lane_of, queue_of
from millpond._platform.background import Tasks, end
from millpond._platform.system import usable_cores
from millpond._runner import running as runner
from millpond._runner.termination import has_signal, on_sigterm
from millpond.tasks._rules.jobs import Jobs
from millpond.tasks._rules.owner_client import flush_messages
from millpond.tasks._rules.releases import DECLARE_INTERVAL_MS, Declarer
from millpond.tasks._steps.concurrency.timers import check_loop
from millpond.tasks._tracebacks import log_error
from millpond.tasks._working.banner import announce
from millpond.tasks._working.budgets import Budget, Gate
from millpond.tasks._working.executors import watch_executors
from millpond.tasks._working.logs import LogOptions, active_logging, process_logging
from millpond.tasks._working.metrics import Metrics, prometheus
from millpond.tasks._working.overruns import Overruns
from millpond.tasks.app import App
from millpond.tasks.backends.base import CONCURRENCY_MAX, Backend, LaneWorker
from millpond.tasks.backends.thread import ThreadSession
from millpond.tasks.dispatch import Dispatch, PoolOptions
from millpond.tasks.hooks import manager_of
from millpond.tasks.task import declaration_of
from millpond.wire.durations import Duration
from millpond.wire.errors import InvalidConfig, MillpondError
from millpond.wire.fair import BY_HEADER, FAIR
from millpond.wire.timestamps import seconds

CONCURRENCY: Final = 16
CONNECT_SECONDS: Final = 2.0
"""How long the start of an `async with` block waits for a connection to the cluster."""
DRAIN_SECONDS: Final = 60.0
"""More than a worker needs after `grace` to end its pool, store its outcomes and call its hooks."""
AGAIN_SECONDS: Final = 1.0
"""The pause before a worker that could not start tries again."""
SERVICE_SECONDS: Final = 5.0
"""The pause before a service that has failed is started again."""
LEAVE_SECONDS: Final = 2.0
"""How long a worker that stops tries to record that it has left."""
BURST_SECONDS: Final = 0.2
"""How often a worker with `burst` checks whether its queues are empty."""

_log: Final = logging.getLogger("millpond")


class Worker:
    """A worker that runs an app's jobs for the duration of its `async with` block.

    Create it with `App.running`.
    """

    def __init__(
        self,
        app: App,
        *,
        queues: Sequence[str] | None = None,
        concurrency: int | None = None,
        processes: int | None = None,
        max_jobs: int | None = None,
        max_memory: int | None = None,
        grace: Duration = 25.0,
        burst: bool = False,
        log_jobs: bool = False,
    ) -> None:
        if runner.is_importing_main:
            reason = (
                "each process imports the main module: start the worker under `if __name__ == '__main__':`"
            )
            raise InvalidConfig(key="run_in", reason=reason)
        numbers = {
            "processes": processes,
            "max_jobs": max_jobs,
            "max_memory": max_memory,
            "concurrency": concurrency,
        }
        for name, number in numbers.items():
            is_valid = number is None or (type(number) is int and number >= 1)
            if not is_valid:
                raise InvalidConfig(key=name, reason=f"must be a whole number of at least 1, not {number!r}")
        if max(concurrency or 0, processes or 0) > CONCURRENCY_MAX:
            raise InvalidConfig(key="concurrency", reason=f"must be at most {CONCURRENCY_MAX}")
        if isinstance(queues, str):
            queues = [queues]
        self._queues = None if queues is None else list(queues)
        """The queues to work on. None stands for all."""
        if self._queues == []:
            raise InvalidConfig(key="queues", reason="must not be empty")
        for queue in self._queues or ():
            check_queue_name(queue)
        self._app = app
        self.metrics = Metrics(app)
        self._concurrency = concurrency or CONCURRENCY
        self._pool = PoolOptions(processes or usable_cores(), max_jobs, max_memory)
        self._pool_concurrency = min(self._pool.processes, concurrency or CONCURRENCY_MAX)
        """The concurrency of a lane whose tasks all run in the pool. It is no more than the pool's size,
        since a job that waited here for a process could run in another worker.
        """
        self._grace = seconds(grace, "grace")
        self._is_burst = burst
        self._logs_jobs = log_jobs
        self._started: Future[None] = Future()
        """Done when the `async with` block may begin. It is a thread-safe future, since both loops use it."""
        self._stopping: Future[None] = Future()
        """Done once the worker has been asked to stop."""
        self._lane_workers: dict[str, LaneWorker] = {}
        self._drained = threading.Event()
        """Set when the worker has ended its jobs and left its lanes."""
        self.is_interrupted = False  # by SIGTERM or Ctrl-C
        # Whether such a signal has come. It also knows of one that a blocked event loop has not handled yet.
        self.has_signal: Callable[[], bool] = bool
        self._gates: dict[str, Gate] = {}
        self._dispatch: Dispatch | None = None
        """None until the backend is open, and again after a start that has failed."""
        self._obstacle = "it has not started"
        """Why the worker takes no jobs. Empty while it does."""
        # Whether the block begins although the cluster is away. A process that is only a worker fails
        # instead, which shows a wrong address to whoever starts it.
        self.waits_for_cluster = app.directory is None and not burst

    # --- on the program's event loop --------------------------------------------------------------------

    def run(self, *, log_level: str | None = None, log_format: str = "text") -> None:
        """Run jobs on a new event loop until SIGTERM or Ctrl-C.

        In the main thread, the worker lists its tasks at startup, and sets up logging unless the program has
        already done so.

        Args:
            log_level: The lowest level to log: `"debug"`, `"info"`, `"warning"` or `"error"`. `None` means
                `"info"` for your loggers and `"warning"` for millpond's.
            log_format: `"text"` or `"json"`.

        Raises:
            InvalidConfig: `log_level` or `log_format` is invalid, or is set outside the main thread.
        """
        options = LogOptions(log_level, log_format)
        is_main_thread = threading.current_thread() is threading.main_thread()
        if not is_main_thread and options != LogOptions():
            raise InvalidConfig(key="log_level", reason="only a worker in the main thread sets up logging")

        async def run() -> None:
            async with self:
                await self.wait()

        self.waits_for_cluster = False
        with suppress(KeyboardInterrupt), ExitStack() as stack:
            if is_main_thread:
                stack.enter_context(self._as_whole_process())
            if is_main_thread and active_logging() is None:  # a command has done this already
                stack.enter_context(speaking([self], options))
            asyncio.run(run())

    @contextmanager
    def _as_whole_process(self) -> Iterator[None]:
        """Mark the process as only a worker during the block. All jobs that it enqueues, also from hooks and
        threads, are then follow-ups, which may use a disk's reserve.
        """
        self._app._only_works = True  # noqa: SLF001 - it is not for programs
        try:
            yield
        finally:
            self._app._only_works = False  # noqa: SLF001 - as above

    async def __aenter__(self) -> Self:
        app = self._app
        session = self._app.session
        loop = asyncio.get_running_loop()
        self._infos = [task.info for task in app.tasks.values()]  # a wrong annotation raises here
        async with AsyncExitStack() as stack:
            if isinstance(session, ThreadSession):  # in tests, `drain` and `result` run the jobs
                watch_executors(loop)
                check_loop()
                session.workers += 1
                stack.callback(lambda: setattr(session, "workers", session.workers - 1))
                for hook in app.lifespans:
                    await _enter_lifespan(stack, hook, app)
                if (logs := active_logging()) is not None:
                    logs.take_root()
                stack.enter_context(on_sigterm(self._interrupt, loop))
                self.has_signal = partial(has_signal, loop)
            tasks = Tasks("worker")
            stack.push_async_callback(tasks.stop)
            self._serving = tasks.start(self._serve_or_fail(loop), "tasks")
            stack.push_async_callback(self._end)
            await self._wait_for_start()
            if self._serving.done() and (failure := self._serving.result()) is not None:
                raise failure
            services = Tasks("worker")
            stack.push_async_callback(services.stop)
            relays = [outbox.relay for outbox in app.outboxes]
            if isinstance(session, ThreadSession):
                for service in (*app.services, *relays):
                    services.start(_keep_running(service), "service")
            self._stack = stack.pop_all()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.is_interrupted |= kind is not None and not issubclass(kind, Exception)
        await self._stack.aclose()
        if kind is None:
            await self.wait()

    async def _wait_for_start(self) -> None:
        """Wait until the worker takes jobs, or has failed to. If it has no connection after `CONNECT_SECONDS`
        and `waits_for_cluster`, let the block begin without one.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(CONNECT_SECONDS):
                await _reached(self._started)
        if self._dispatch is not None or not self.waits_for_cluster:
            await _reached(self._started)
        _reach(self._started)

    async def _serve_or_fail(self, loop: asyncio.AbstractEventLoop) -> Exception | None:
        """Serve until the worker stops. Returns the error that has stopped it, for `wait` to raise."""
        try:
            session = self._app.session
            if isinstance(session, ThreadSession):
                await self._serve_until_stopped(session, loop)
            else:  # in tests, where the worker runs no jobs
                self._obstacle = ""
                _reach(self._started)
                await _reached(self._stopping)
        except Exception as error:  # `wait` raises it
            self._obstacle = str(error) or repr(error)
            if self._started.done():
                _log.error("the worker of app %s has stopped: %s", self._app.name, error)
            return error
        finally:
            # In the next turn, so that `__aenter__` finds this task done.
            loop.call_soon(_reach, self._started)
        return None

    async def _serve_until_stopped(self, session: ThreadSession, loop: asyncio.AbstractEventLoop) -> None:
        """Serve until the worker is asked to stop, or fails."""
        tasks = Tasks("worker")
        serving = tasks.start(self._serve_when_possible(session, loop), "start")
        try:
            stopping = tasks.start(_reached(self._stopping), "stop")
            await asyncio.wait([serving, stopping], return_when=asyncio.FIRST_COMPLETED)
            # A worker that has begun ends its jobs first. One that is still connecting is cancelled.
            if serving.done() or self._dispatch is not None:
                failure = await serving
                if failure is not None:
                    raise failure
        finally:
            await tasks.stop()

    async def _serve_when_possible(
        self, session: ThreadSession, loop: asyncio.AbstractEventLoop
    ) -> Exception | None:
        """Run `_serve` in the session's thread, and try again while its start fails for a transient reason.
        Returns any other error.
        """
        has_warned = False
        while not self._stopping.done():
            try:
                await session.acall(lambda jobs: self._serve(jobs, loop))
            except Exception as error:  # the caller raises it, unless the start is tried again
                may_start_again = self.waits_for_cluster and bool(self._obstacle)
                if not (may_start_again and _is_transient(error)):
                    return error
                if not has_warned:
                    _log.warning("the worker of app %s cannot start; trying again: %s", self._app.name, error)
                self._obstacle = str(error)
                self._dispatch = None
                self._lane_workers = {}
                has_warned = True
                _reach(self._started)
                await asyncio.sleep(AGAIN_SECONDS)
        return None

    async def _end(self) -> None:
        self.stop()
        await asyncio.wait([self._serving])
        self._drained.set()  # also if `_serve` has never run

    def _interrupt(self) -> None:
        self.is_interrupted = True
        self.stop()

    def stop(self) -> None:
        """Stop starting new jobs, and shut down once the running jobs have ended.

        This returns immediately, and can be called from any thread.
        """
        _reach(self._stopping)

    async def wait(self) -> None:
        """Wait until the worker has stopped.

        If an error stopped the worker, that error is raised here.
        """
        if (failure := await asyncio.shield(self._serving)) is not None:
            raise failure

    def troubles(self) -> list[str]:
        """Return the problems that are blocking the worker, for health checks.

        It can be called from any thread.

        Returns:
            A description of each problem. The list is empty if the worker is healthy.
        """
        if obstacle := self._obstacle:
            return [f"the worker of app {self._app.name} takes no jobs: {obstacle}"]
        of_lanes = [
            problem
            for lane_worker in list(self._lane_workers.values())
            for problem in lane_worker.health_problems()
        ]
        problems = list(dict.fromkeys(of_lanes))  # several lanes may have the same problem
        if self._dispatch is not None:
            problems += self._dispatch.health_problems()
        return problems

    def prometheus(self) -> str:
        """Return per-task metrics in the Prometheus text format.

        It can be called from any thread.
        """
        return prometheus([self.metrics])

    # --- for the command that owns the process, in any thread -------------------------------------------

    @property
    def is_stuck(self) -> bool:
        dispatch = self._dispatch
        # Whether a body seems never to end, and the worker is not stopping yet.
        if dispatch is None or not dispatch.overruns.stuck:
            return False
        return not self._stopping.done()

    def block_until_drained(self) -> None:
        self._drained.wait(min(self._grace + DRAIN_SECONDS, threading.TIMEOUT_MAX))

    # --- in the session's thread ------------------------------------------------------------------------

    async def _serve(self, jobs: Jobs, loop: asyncio.AbstractEventLoop) -> None:
        """Declare the app's tasks, open the lanes, and handle their messages until the worker stops."""
        backend: Backend = jobs.port  # type: ignore[assignment] # the port of a ThreadSession is a Backend
        dispatch = self._dispatch = Dispatch(
            self._app, jobs, loop, self.metrics, grace_s=self._grace, logs_jobs=self._logs_jobs
        )
        await backend.begin_work()
        async with AsyncExitStack() as stack:  # it ends in reverse order: lanes, bodies, statuses, leases
            stack.callback(self._drained.set)
            leases = await stack.enter_async_context(AsyncExitStack())
            leases.callback(backend.end_work)
            stack.push_async_callback(self._keep_leases, leases, dispatch.overruns)
            await stack.enter_async_context(dispatch.running(self._pool))
            lanes = Tasks("worker")
            stack.push_async_callback(lanes.stop)
            stack.push_async_callback(self._close_gates)
            stack.callback(dispatch.stop)
            failures: list[Exception] = []
            budget_of_queue = cache(self._budget_of)  # the lanes of a queue share one budget
            pool = Budget(self._pool.processes, dispatch.is_pool_starting)

            async def take(lane_worker: LaneWorker, gate: Gate) -> None:
                try:
                    await lane_worker.run(partial(dispatch.handle, gate), self._grace)
                except Exception as error:  # raised when all lanes have ended
                    failures.append(error)
                finally:
                    lane_worker.pause(True)
                self.stop()

            async def open_new_lanes() -> None:
                for lane in await self._lanes(backend):
                    if lane not in self._lane_workers:
                        opening = self._open_lane(backend, lane, budget_of_queue(queue_of(lane)), pool)
                        lane_worker, gate = await leases.enter_async_context(opening)
                        lanes.start(take(lane_worker, gate), "lane")

            # This comes after the lifespans, which may complete the models of arguments.
            declare = partial(declaration_of, has_outbox=bool(self._app.outboxes))
            declarations = [declare(self._app.tasks[info.name]) for info in self._infos]
            code = _release_of(self._app, encode(declarations))
            release = Declarer(
                backend, code, declarations, self._queues, _log.warning, on_skip=self.metrics.count_skip
            )
            await release.declare()
            if release.held_back and self._app.directory is None:  # a directory has only one worker
                dispatch.held_back = release.held_back
                names = ", ".join(sorted(release.held_back))
                _log.warning(
                    "holding back %s until the release with another queue or rate has stopped", names
                )
            await open_new_lanes()
            self._obstacle = ""
            _reach(self._started)
            periodic = [lanes.start(self._keep_declared(release, open_new_lanes), "release")]
            if self._is_burst:
                periodic.append(lanes.start(self._stop_when_empty(backend, dispatch), "burst"))
            await _reached(self._stopping)
            await end(*periodic)
            leases.push_async_callback(_leave, release)
        if failures:
            raise failures[0]

    async def _keep_leases(self, leases: AsyncExitStack, overruns: Overruns) -> None:
        """If bodies outlast the worker, hand `leases` to a task of the session. That keeps the lanes open,
        and so the leases of those jobs, until the bodies have ended or the app closes.
        """

        async def keep(kept: AsyncExitStack) -> None:
            async with kept:
                await overruns.release_when_ended()

        if not overruns.kept:
            return
        for lane_worker in self._lane_workers.values():
            await lane_worker.flush()
        session = self._app.session
        if isinstance(session, ThreadSession) and (tasks := session.tasks):
            tasks.start(keep(leases.pop_all()), "leases")

    def _takes(self, queue: str) -> bool:
        return self._queues is None or queue in self._queues

    async def _lanes(self, backend: Backend) -> list[str]:
        """Return the lanes to work on: those of the app's tasks, and all that exist in the backend, since
        jobs may still wait in a task's earlier queue.
        """
        known = [lane for info in self._infos for lane in (info.queue, lane_of(info))]
        lanes = dict.fromkeys([*(self._queues or ()), *known, *await backend.lanes()] or ["default"])
        return [lane for lane in lanes if self._takes(queue_of(lane))]

    def _budget_of(self, queue: str) -> Budget:
        """Make the budget of a queue. Without a `concurrency`, a queue whose tasks all run in the pool may
        use all processes.
        """
        own_tasks = [task for task in self._app.tasks.values() if task.info.queue == queue]
        if own_tasks and all(task.settings.is_in_process for task in own_tasks):
            return Budget(max(self._concurrency, self._pool_concurrency))
        return Budget(self._concurrency)

    async def _close_gates(self) -> None:
        for lane, lane_worker in list(self._lane_workers.items()):
            await self._gates[lane].close()
            lane_worker.pause(True)

    @asynccontextmanager
    async def _open_lane(
        self, backend: Backend, lane: str, queue: Budget, pool: Budget
    ) -> AsyncIterator[tuple[LaneWorker, Gate]]:
        """Open a lane's worker and its gate, with the concurrency, rate and fairness that its
        tasks ask for.
        """
        tasks = [task for task in self._app.tasks.values() if lane in _lanes_of(task.info, queue_of(lane))]
        rate = min((task.info.rate for task in tasks if task.info.rate is not None), default=None)
        # A queue that is no task's own gets its jobs by `using(queue=…)`, which may be those of any task.
        own_tasks = [task for task in tasks if task.info.queue == queue_of(lane)] or tasks
        is_mixed = not (own_tasks and all(task.settings.is_in_process for task in own_tasks))
        concurrency = self._concurrency if is_mixed else self._pool_concurrency
        fair = None
        if any(task.info.fair for task in own_tasks):
            fair = BY_HEADER + FAIR
        # Each gathered job has a handler. `hold` keeps the lane from using more of those than it needs.
        has_bulk = any(task.is_bulk for task in own_tasks)
        most = CONCURRENCY_MAX if has_bulk else concurrency
        async with backend.open_worker(
            lane, most, rate, fair, handlers=min(concurrency, most)
        ) as lane_worker:

            def hold(further: int) -> None:
                if has_bulk:
                    lane_worker.hold_at_most(min(concurrency + further, most))

            gate = Gate(queue, pool, lane_worker, is_mixed=is_mixed, has_rate=rate is not None)
            self._lane_workers[lane] = lane_worker
            self._gates[lane] = gate
            assert self._dispatch is not None, "it is made before the lanes"
            self._dispatch.add_lane(gate, queue, pool, hold)
            yield lane_worker, gate

    async def _keep_declared(self, release: Declarer, open_lanes: Callable[[], Awaitable[None]]) -> None:
        """Renew the declaration of this release at intervals, and open the lanes that have appeared since."""
        has_failed = False
        while True:
            await asyncio.sleep(DECLARE_INTERVAL_MS / 1000)
            try:
                await release.declare()
                await open_lanes()
            except MillpondError as error:
                if not has_failed:
                    _log.warning("app %s cannot declare its tasks; trying again: %s", self._app.name, error)
                has_failed = True
            else:
                has_failed = False

    async def _stop_when_empty(self, backend: Backend, dispatch: Dispatch) -> None:
        """For `burst`: stop the worker when two rounds in a row have found nothing to do."""
        empty_rounds = handled = 0
        while empty_rounds < 2:  # a job may enqueue another in a lane that was just counted
            await asyncio.sleep(BURST_SECONDS)
            with suppress(MillpondError):
                is_relaying = any(outbox.is_busy for outbox in self._app.outboxes)
                await flush_messages(backend)
                counts = [await backend.count(lane) for lane in list(self._lane_workers)]
                has_jobs_away = any(gate.has_jobs_away for gate in self._gates.values())
                has_messages = any(count["ready"] or count["leased"] for count in counts)
                # The next job of an order gets its message only a moment after the previous one has ended.
                has_worked = handled != dispatch.handled
                handled = dispatch.handled
                is_busy = is_relaying or has_jobs_away or has_messages or has_worked
                empty_rounds = 0 if is_busy else empty_rounds + 1
        self.stop()


@contextmanager
def speaking(workers: Sequence[Worker], options: LogOptions, *, is_quiet: bool = False) -> Iterator[None]:
    """In a process that only runs these workers: set up logging for the block, and say what they take."""
    with process_logging(options, logs_jobs=any(worker._logs_jobs for worker in workers)) as logs:  # noqa: SLF001 - of this module
        for worker in () if is_quiet else workers:
            announce(logs, worker._app, worker._queues, worker._concurrency)  # noqa: SLF001 - as above
        yield


async def _leave(release: Declarer) -> None:
    with suppress(MillpondError, TimeoutError):  # other workers then notice this worker's silence
        async with asyncio.timeout(LEAVE_SECONDS):
            await release.leave()


def _lanes_of(task: TaskInfo, queue: str) -> list[str]:
    """Return a task's lanes in a queue. Jobs from before its renaming wait in the lanes of its aliases."""
    return [lane_of(replace(task, name=name), queue) for name in (task.name, *task.aliases)]


def _is_transient(error: Exception) -> bool:
    """Whether the error of a start is transient: it is retriable, or a timeout without a known cause."""
    is_silence = isinstance(error, TimeoutError) and error.__cause__ is None
    return isinstance(error, MillpondError) and (error.retriable or is_silence)


def _reach(moment: Future[None]) -> None:
    """Mark a moment as reached, unless it is already. Any thread may call it."""
    with suppress(InvalidStateError):
        moment.set_result(None)


async def _reached(moment: Future[None]) -> None:
    """Wait for a moment. Cancelling this wait does not cancel the future, which others wait for too."""
    await asyncio.shield(asyncio.wrap_future(moment))


async def _enter_lifespan(stack: AsyncExitStack, hook: Callable[..., Any], app: App) -> None:
    """Begin a lifespan. A synchronous one runs in a thread, where it may block or use Django's ORM."""
    manager = await asyncio.to_thread(manager_of, hook, app)
    if isinstance(manager, AbstractAsyncContextManager):
        await stack.enter_async_context(manager)
    else:
        await asyncio.to_thread(manager.__enter__)
        stack.push_async_callback(asyncio.to_thread, manager.__exit__, None, None, None)


async def _keep_running(service: Callable[[], Awaitable[object]]) -> None:
    """Run a service until it returns, and start it again after each error."""
    while True:
        try:
            await service()
        except Exception as error:  # an error of the program, which must not end the worker
            log_error(_log, error, "a service has failed, and starts again in %g s", SERVICE_SECONDS)
            await asyncio.sleep(SERVICE_SECONDS)
        else:
            return


def _release_of(app: App, declared: bytes) -> str:
    """Return a digest of what the program declares, and of the files that define its tasks."""
    digest = hashlib.blake2b(declared, digest_size=8)
    for module in sorted({task.function.__module__ for task in app.tasks.values()}):
        with suppress(OSError):
            path = getattr(sys.modules.get(module), "__file__", None) or ""
            digest.update(Path(path).read_bytes())
    return digest.hexdigest()
