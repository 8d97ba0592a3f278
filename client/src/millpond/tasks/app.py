"""An app: a name, its tasks and hooks, and where its jobs are kept.

An `App` is only a registry until its first use in a process. It then opens a `session`, through which all its
calls reach the backend. A forked child opens its own session.

Programs make apps. `worker` runs an app's jobs.
"""

from __future__ import annotations

import inspect
import os
import threading
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, ParamSpec, Protocol, TypedDict, TypeVar, Unpack, overload
from weakref import WeakSet

from millpond._jobs.call import TaskInfo, checked_ms
from millpond._jobs.sizes import VALUE_BYTES_MAX, checked_value_bytes_max
from millpond._jobs.status import JobInfo, State
from millpond._system import at_fork
from millpond.tasks import session as sessions
from millpond.tasks._advice import check_options, missing_attribute
from millpond.tasks._bulk import BulkTask
from millpond.tasks._failure import FailedAttempt
from millpond.tasks._including import checked_names, import_all
from millpond.tasks._rules.jobs import Jobs
from millpond.tasks._rules.listing import list_jobs
from millpond.tasks._schedules import Schedules
from millpond.tasks._stored import send_prepared
from millpond.tasks.admin import JobCalls
from millpond.tasks.backends.names import check_app_name
from millpond.tasks.job import Batch, Job, job_of, look_up_batch, with_warnings
from millpond.tasks.options import BulkOptions, TaskOptions
from millpond.tasks.session import AppSession, Work
from millpond.tasks.task import AsyncTask, Prepared, Task, default_name
from millpond.wire.durations import Duration
from millpond.wire.errors import InvalidConfig

if TYPE_CHECKING:
    from millpond.tasks.outbox import Outbox
    from millpond.tasks.worker import Worker

P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T")
F = TypeVar("F", bound=Callable[..., Any])

TIMEOUT_SECONDS: Final = 4.0
"""The default `timeout`. With the time for loading gRPC, a call to a cluster that is away raises within five
seconds.
"""
CONNECT_OPTIONS: Final = frozenset(
    "bootstrap client_id timeout token token_file user tls ca certificate key".split()
    + "tracing on_stats stats_interval direct".split()
)
"""The parameters of `millpond.connect`. Importing that would load gRPC."""

apps: Final[WeakSet[App]] = WeakSet()
"""All apps of this process, for the processes of a pool and for the fixture `millpond_tasks`."""
_opening = threading.Lock()
"""Held while an app's session is made, so that two threads do not make one each."""


class WorkerOptions(TypedDict, total=False):
    """The options of `app.run` and `app.running`; `App.running` describes them."""

    queues: Sequence[str] | None
    concurrency: int | None
    processes: int | None
    max_jobs: int | None
    max_memory: int | None
    grace: Duration
    burst: bool
    log_jobs: bool


class _Decorator(Protocol):
    """For type checkers: what `@app.task(…)` returns."""

    @overload
    def __call__(self, function: Callable[P, Coroutine[Any, Any, R]], /) -> AsyncTask[P, R]: ...
    @overload
    def __call__(self, function: Callable[P, R], /) -> Task[P, R]: ...


class _BulkDecorator(Protocol):
    """For type checkers: what `@app.bulk_task(…)` returns."""

    @overload
    def __call__(
        self, function: Callable[[list[T]], Coroutine[Any, Any, None] | None], /
    ) -> BulkTask[T, None]: ...
    @overload
    def __call__(
        self, function: Callable[[list[T]], Coroutine[Any, Any, Sequence[R | BaseException]]], /
    ) -> BulkTask[T, R]: ...
    @overload
    def __call__(self, function: Callable[[list[T]], Sequence[R | BaseException]], /) -> BulkTask[T, R]: ...


class App:
    """The tasks of one program. It connects at its first use in each process.

    name: the app's topics begin with `tasks.NAME.`.
    include: the modules that define its tasks and hooks, which each worker imports. A package stands for all
        modules in it.
    directory: keep jobs in this directory, without a server.
    bootstrap: the cluster; by default MILLPOND_BOOTSTRAP.
    timeout: how long a call waits for a cluster that does not answer.
    value_bytes_max: the most JSON of arguments, a result, a signal, a message or an emitted item. A higher
        bound also raises `record_bytes_max` of the app's topics.
    options: more arguments of `millpond.connect`, such as `token`.

    A worker raises `record_bytes_max` at its start, and any other process before it sends a large value. That
    fails with InvalidConfig if the brokers' `limits.batch_bytes_max` is too low. If the app has no right to
    change topics, set it to `value_bytes_max` plus 148,576 yourself. Do not lower it while large jobs exist.
    """

    def __init__(
        self,
        name: str,
        *,
        include: str | Iterable[str] = (),
        directory: str | os.PathLike[str] | None = None,
        bootstrap: str | None = None,
        timeout: Duration = TIMEOUT_SECONDS,
        value_bytes_max: int = VALUE_BYTES_MAX,
        **options: Any,
    ) -> None:
        check_app_name(name)
        _check_connect_options(options, "include", "directory", "value_bytes_max")
        self.name = name
        self._include = checked_names(include)
        self.directory = None if directory is None else Path(directory).absolute()
        self.timeout = checked_ms(timeout, "timeout") / 1000
        self.value_bytes_max = checked_value_bytes_max(value_bytes_max)
        self.connect_options: dict[str, Any] = {}
        self.tasks: dict[str, Task[Any, Any]] = {}
        """The tasks by name."""
        self.lifespans: list[Callable[..., Any]] = []
        self.arounds: list[Callable[..., Any]] = []
        self._only_works = False
        """Whether this process is a worker and nothing else. All that it enqueues is then a follow-up."""
        self._step_hooks: list[Callable[[], AbstractContextManager[object]]] = []
        """Context managers that surround a step's plain function, in the thread that `astep` gives it.
        Adapters, such as the one for Django, add them.
        """
        self.failure_hooks: list[Callable[[FailedAttempt], Any]] = []
        self.services: list[Callable[[], Awaitable[object]]] = []
        self.outboxes: list[Outbox] = []  # each worker relays them
        # Functions of modules, which each process of the pool calls before it imports the tasks.
        self.initializers: list[Callable[[], object]] = []
        # Functions that are called with the name of an unknown task, and may define it.
        self.finders: list[Callable[[str], object]] = []
        self._by_any_name: dict[str, Task[Any, Any]] = {}
        """The tasks by their names and aliases."""
        self._session: AppSession | None = None
        self.configure(bootstrap=bootstrap, **options)
        apps.add(self)

    if not TYPE_CHECKING:  # so that type checkers still find wrong names
        __getattr__ = missing_attribute

    def __repr__(self) -> str:
        return f"<App {self.name}>"

    def configure(self, **options: Any) -> None:
        """Set arguments of `millpond.connect`, which count from the next connection on. None sets nothing."""
        _check_connect_options(options)
        given = {name: value for name, value in options.items() if value is not None}
        if given and self.directory is not None:
            raise InvalidConfig(key=min(given), reason="is for a cluster, and this app has a directory")
        self.connect_options |= given

    @property
    def session(self) -> AppSession:
        if sessions.in_tests is not None:
            return sessions.in_tests(self)
        if self._session is None:
            from millpond.tasks.backends.thread import ThreadSession  # noqa: PLC0415 - it loads asyncio

            with _opening:
                self._session = self._session or ThreadSession(self)
        return self._session

    def close(self) -> None:
        """Close the connection or the directory. The next use opens it again. It also closes at exit."""
        if self._session is not None:
            self._session.close()

    # --- declaring --------------------------------------------------------------------------------------

    @overload
    def task(self, function: Callable[P, Coroutine[Any, Any, R]], /) -> AsyncTask[P, R]: ...
    @overload
    def task(self, function: Callable[P, R], /) -> Task[P, R]: ...
    @overload
    def task(self, /, **options: Unpack[TaskOptions]) -> _Decorator: ...
    def task(self, function: Callable[..., Any] | None = None, /, **options: Unpack[TaskOptions]) -> Any:
        """Make a function a task, as `@app.task` or `@app.task(…)`.

        name, aliases: the task's name, by default `module.function`, and its earlier names.
        queue, priority: where its jobs wait; by default "default" and "normal".
        run_in: "process" runs it in the worker's pool. Otherwise a coroutine runs on the event loop, and a
            function in a thread.
        time_limit: how long an attempt may take; by default an hour.
        retries: the waits before further attempts, or their number. By default they span half a day.
        fail_on: the exceptions that fail the job without retries.
        graceful_cancel: with "explicit", a job that is cancelled after its start goes on, so that it can undo
            its steps. Each call outside `current().undoing()` then raises JobCancelled. True guesses which
            calls undo steps; when you change it to "explicit", put those into `undoing()` in the same deploy.
        on_unread: with "run_again", a job that would end as done with unread messages begins a new run
            instead, if this run has taken a message. Otherwise its worker logs a warning.
        keep: how long a job is known after its end; by default a day.
        unknown_fields: "ignore" drops the fields of arguments that their models do not have. With "refuse",
            the default, a worker leaves such a job for another release.
        unique: a template such as "{user}", or True for all arguments. While a job with the same values is
            unfinished, `enqueue` returns that one. A caller that dies during `enqueue` blocks no key.
        limit: how many jobs may run at once in all workers: `2`, or `(2, "{tenant}")` for each tenant.
        rate: how many jobs may begin each second in all workers; `(5, "{tenant}")`: for each key.
        fair: a template such as `"{tenant}"`. Waiting jobs take turns by it, in the task's whole queue.
        cron, timezone, every: run it periodically, without arguments.
        overlap: "skip" leaves out a run that is due while the last one is unfinished. The default is "allow".
        """

        def register(function: Callable[..., Any]) -> Task[Any, Any]:
            return self._register(Task(self, function, options))

        if function is None:  # called with options, so the function comes next
            return register
        return register(function)

    @overload
    def bulk_task(
        self, function: Callable[[list[T]], Coroutine[Any, Any, None] | None], /
    ) -> BulkTask[T, None]: ...
    @overload
    def bulk_task(
        self, function: Callable[[list[T]], Coroutine[Any, Any, Sequence[R | BaseException]]], /
    ) -> BulkTask[T, R]: ...
    @overload
    def bulk_task(self, function: Callable[[list[T]], Sequence[R | BaseException]], /) -> BulkTask[T, R]: ...
    @overload
    def bulk_task(self, /, **options: Unpack[BulkOptions]) -> _BulkDecorator: ...
    def bulk_task(self, function: Callable[..., Any] | None = None, /, **options: Unpack[BulkOptions]) -> Any:
        """Make a task of a function that takes a list of items, and returns a list with a result or an
        exception for each. Callers enqueue one item, and get one result.

        size: the most items in a call; by default 100, and at most 1000.
        wait: how long a job waits in a worker for others; by default 0.05 seconds.
        by: a template such as "{tenant}", over the item's fields. Only items with the same values share a
            call.

        It also takes the options of `task`, except for those of jobs with steps and of periodic tasks. If a
        call fails, its items are tried in halves, so an item can run again even with `retries=0`.
        """

        def register(function: Callable[..., Any]) -> Task[Any, Any]:
            return self._register(BulkTask[Any, Any](self, function, options))

        if function is None:  # called with options, so the function comes next
            return register
        return register(function)

    def _register(self, task: Task[Any, Any]) -> Task[Any, Any]:
        names = (task.name, *task.settings.info.aliases)
        for name in names:
            other = self._by_any_name.get(name)
            if other is not None and _origin(other) != _origin(task):
                raise InvalidConfig(key="name", reason=f"app {self.name} already has a task {name!r}")
        self.tasks[task.name] = task
        self._by_any_name |= dict.fromkeys(names, task)
        return task

    def find_task(self, name: str) -> Task[Any, Any] | None:
        """Return the task with this name or alias, or None."""
        if name not in self._by_any_name:
            for find in self.finders:
                find(name)
        return self._by_any_name.get(name)

    def find_info(self, name: str) -> TaskInfo | None:
        # For the rules in `_core`, which know tasks only by their descriptions.
        task = self.find_task(name)
        return None if task is None else task.info

    def lifespan(self, hook: F) -> F:
        """Run a hook in each process that runs jobs: up to its `yield` before the first job, and the rest at
        the end. It may be `async`, and may take the app.
        """
        self.lifespans.append(_checked_hook(hook))
        return hook

    def around(self, hook: F) -> F:
        """Run each attempt at the `yield` of a hook, which may be `async`, and may take `current()`. It sees
        the attempt's exception, and cannot suppress it. To the hook, a job that begins to wait has returned.
        """
        self.arounds.append(_checked_hook(hook))
        return hook

    def on_failure(self, hook: F) -> F:
        """Call a hook with a `FailedAttempt` for each attempt that fails, in the worker's main process. It
        may be `async`; otherwise it runs in a thread. It has 30 seconds, and what it raises is logged.

        It is called once the failure is stored, and by only one worker. No job waits for it, and up to four
        calls run at once. Up to 10,000 failures can wait for a slow hook; from 1,000 on, only final ones are
        added. A worker that stops gives them five seconds. It logs a warning for each job that a hook misses.
        """
        if inspect.isgeneratorfunction(_checked_hook(hook)) or inspect.isasyncgenfunction(hook):
            raise TypeError("a hook for failures cannot be a generator; remove its `yield`")
        try:
            with suppress(ValueError):  # a built-in may have no signature
                inspect.signature(hook, follow_wrapped=False).bind(None)
        except TypeError as error:
            raise TypeError(f"a hook for failures takes one argument: {error}") from None
        self.failure_hooks.append(hook)
        return hook

    def service(self, run: F) -> F:
        """Run a coroutine function once in each worker, beside the jobs. It is started again after an error,
        and cancelled when the worker stops.
        """
        self.services.append(_checked_hook(run))
        return run

    # --- jobs -------------------------------------------------------------------------------------------

    def job(self, id: str) -> Job[Any]:  # noqa: A002 - as jobs call it
        """Return the handle of the job with this id. Its methods raise UnknownJob if there is none."""
        if not isinstance(id, str):
            raise TypeError(f"the id of a job is a str, not {type(id).__name__}")
        return Job(self, id)

    def batch(self, id: str) -> Batch[Any]:  # noqa: A002 - as batches call it
        """Look up the batch with this id. Raises UnknownJob. `abatch` is the twin for coroutines.

        A generated id is known for a day longer than the task's `keep`, or for two months if the batch has
        `then`.
        """
        return self.session.call(partial(look_up_batch, self, id), repeats=True)

    async def abatch(self, id: str) -> Batch[Any]:  # noqa: A002 - as above
        return await self.session.acall(partial(look_up_batch, self, id), repeats=True)

    @property
    def schedules(self) -> Schedules:
        """The schedules that are made at run time."""
        return Schedules(self)

    def jobs(
        self,
        *,
        task: Task[Any, Any] | str | None = None,
        state: State | None = None,
        queue: str | None = None,
        limit: int = 100,
        before: str | None = None,
        waiting: bool | None = None,
    ) -> list[JobInfo]:
        """List jobs, the newest first. For the next page, pass the id of the last one as `before`.

        `waiting=True` lists only the scheduled jobs that wait in a step or for their batch, and False only
        the others. Unless the `state` is done, cancelled, failed or running, this reads all jobs that
        wait in the queues.

        A list is no snapshot. The next page begins at the current position of `before`, and a debounced call
        moves its job to the front. An unknown task or queue has no jobs.

        The first list or count after a broker's start or a fail-over takes longer, since the broker builds an
        index in memory, and lets writes go first. If the call times out, the broker goes on, so ask again.
        """
        known = self.find_task(task) if isinstance(task, str) else task
        if known is not None:
            names = (known.name, *known.settings.info.aliases)
        elif isinstance(task, str):  # a task that this program lacks
            names = (task,)
        else:
            names = ()
        return self.session.call(
            lambda jobs: list_jobs(jobs, names, state, queue, limit=limit, before=before, waiting=waiting),
            repeats=True,
        )

    async def call_admin(self, work: Callable[[JobCalls], Coroutine[Any, Any, R]]) -> R:
        """Run the calls of `TaskAdmin` on this app's backend, as in `lambda tasks: tasks.counts()`."""
        return await self.session.acall(lambda jobs: work(JobCalls(jobs)))

    def send(self, prepared: Prepared) -> Job[Any]:
        """Enqueue what `task.prepare` has made. Sending it again returns the same job, for as long as that is
        kept. `send_many` takes several, and `asend` and `asend_many` are the twins for coroutines.
        """
        return self.send_many([prepared])[0]

    async def asend(self, prepared: Prepared) -> Job[Any]:
        return (await self.asend_many([prepared]))[0]

    def send_many(self, prepared: Iterable[Prepared]) -> list[Job[Any]]:
        return with_warnings(self.session.call(self.sending(list(prepared))))

    async def asend_many(self, prepared: Iterable[Prepared]) -> list[Job[Any]]:
        return with_warnings(await self.session.acall(self.sending(list(prepared))))

    def sending(
        self, prepared: Sequence[Prepared], *, is_stored: bool = True, is_named: bool = True
    ) -> Work[list[Job[Any]]]:
        # The work of `send_many`. With `is_stored=False` it is faster, but does not recognise a job that was
        # sent before. `is_named=False` means the same: released versions have both names.
        for job in prepared:
            if job.app_name != self.name:
                raise InvalidConfig(key="app", reason=f"job {job.id} is for {job.app_name}, not {self.name}")

        async def send(jobs: Jobs) -> list[Job[Any]]:
            answers = await send_prepared(jobs, prepared, is_stored=is_stored and is_named)
            pairs = zip(answers, prepared, strict=True)
            return [job_of(self, sent.call, enqueued) for enqueued, sent in pairs]

        return send

    # --- working ----------------------------------------------------------------------------------------

    def running(self, **options: Unpack[WorkerOptions]) -> Worker:
        """Return a worker, which runs jobs during its `async with` block. Coroutines run on that event loop.

        queues: the queues to work on; by default all.
        concurrency: how many jobs of each queue run at once; by default 16.
        processes: the size of the pool for `run_in="process"`; by default the cores that it may use.
        max_jobs, max_memory: a process of the pool is replaced after this many jobs, or above these bytes.
        grace: how long running jobs get at the end, by default 25 seconds. Then they go back to their queue.
        burst: stop when no job is ready or running.
        log_jobs: log a line for each attempt, at level INFO of the logger `millpond.jobs`.

        If the cluster is unreachable, the block begins after two seconds, or after the app's `timeout` if it
        had connected before. A permanent error, such as a wrong token, is raised. If it appears during the
        block, it is logged, kept in `worker.troubles()`, and raised at the block's end.

        After `grace`, a job in a thread that has a `limit` or a unique key goes back only when its function
        ends, the app closes or the process exits. If the process is killed first, the job counts an attempt.
        """
        from millpond.tasks.worker import Worker  # noqa: PLC0415 - only workers need it

        import_all(self._include)
        return Worker(self, **options)

    def run(
        self, *, log_level: str | None = None, log_format: str = "text", **options: Unpack[WorkerOptions]
    ) -> None:
        """Run jobs until SIGTERM or Ctrl-C. Unless the program has set up logging, it logs from `log_level`
        on, as "text" or "json". The other options are those of `running`.
        """
        self.running(**options).run(log_level=log_level, log_format=log_format)


def _check_connect_options(options: Mapping[str, Any], *others: str) -> None:
    given = [name for name, value in options.items() if value is not None]
    for name in TaskOptions.__annotations__.keys() & given:
        raise TypeError(f"an app has no option {name!r}; give it to each task, in `@app.task({name}=…)`")
    check_options("an app", given, CONNECT_OPTIONS.union(others))


def _origin(task: Task[Any, Any]) -> object:
    """Return what identifies a task's definition. A script that is also imported defines its tasks twice, and
    that is no clash of names.
    """
    function = task.function
    if function.__name__ == "<lambda>":  # different lambdas have the same name
        return function
    return default_name(function), function.__qualname__


def _checked_hook(hook: F) -> F:
    if not callable(hook):
        raise TypeError(f"a hook must be a function, not {type(hook).__name__}")
    return hook


def _after_fork() -> None:
    global _opening  # noqa: PLW0603 - another thread may have held it
    _opening = threading.Lock()
    for app in apps:
        app._session = None  # noqa: SLF001 - the child opens its own


at_fork(after_in_child=_after_fork)
