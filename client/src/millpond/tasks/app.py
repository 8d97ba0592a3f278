"""An app: a name, its tasks and hooks, and where its jobs are kept.

An `App` is only a registry until its first use in a process. It then opens a `session`, through which all its
calls reach the backend. A forked child opens its own session.

Programs make apps. `worker` runs an app's jobs.

`make docs` copies the docstring of each coroutine here from its blocking method. Edit that one.
"""

from __future__ import annotations

import inspect
import os
import threading
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, ParamSpec, Protocol, TypedDict, TypeVar, Unpack, overload
from weakref import WeakSet

from millpond._jobs.call import TaskInfo, checked_ms
from millpond._jobs.sizes import VALUE_BYTES_MAX, checked_value_bytes_max
from millpond._jobs.status import JobInfo, State
from millpond._platform.deferred_imports import importing
from millpond._platform.system import at_fork
from millpond.tasks import session as sessions
from millpond.tasks._advice import check_options, missing_attribute
from millpond.tasks._bulk import BulkTask
from millpond.tasks._including import checked_names, import_all
from millpond.tasks._rules.jobs import Jobs
from millpond.tasks._rules.listing import list_jobs
from millpond.tasks._rules.pauses import PausedOrder, pause_order, resume_order, skip_failure
from millpond.tasks._stored import Sending, abegin_sends, begin_sends, send_prepared, tasks_of
from millpond.tasks.backends.names import check_app_name
from millpond.tasks.deferral import adefault_deferral, default_deferral
from millpond.tasks.job import Batch, Job, job_of, look_up_batch
from millpond.tasks.options import BulkOptions, TaskOptions
from millpond.tasks.session import AppSession, Work
from millpond.tasks.task import AsyncTask, Prepared, Task, default_name
from millpond.wire.durations import Duration
from millpond.wire.erasures import ERASURE_SECONDS_MAX
from millpond.wire.errors import InvalidConfig

if TYPE_CHECKING:
    from millpond.admin._erasures import Erasure
    from millpond.tasks._failure import FailedAttempt
    from millpond.tasks._rules.erasing import JobErasure
    from millpond.tasks._schedules import Schedules
    from millpond.tasks.admin import JobCalls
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
    """A named set of tasks, with their queues and results.

    Define tasks with `App.task`, and run their jobs with `millpond tasks run`, `App.run` or `App.running`.
    The app connects on first use in each process.

    A `value_bytes_max` above the default also increases `record_bytes_max` on the app's topics. A worker
    makes that change at startup, and any other process before it sends a large value. The change fails with
    `InvalidConfig` if the brokers' `limits.batch_bytes_max` is too low. If the app has no permission to alter
    topics, set `record_bytes_max` to `value_bytes_max` plus 148,576 yourself. Do not lower it while large
    jobs exist.

    Args:
        name: The app's name: 1 to 50 letters, digits, `_`, `.` or `-`. Its topic names start with
            `tasks.NAME.`.
        include: The modules that define the app's tasks and hooks. Each worker imports them. A package
            includes all of its modules.
        directory: A directory that stores the jobs, so that no server is needed. `None` uses a cluster.
        bootstrap: Comma-separated `host:port` broker addresses. `None` uses `MILLPOND_BOOTSTRAP`, or else
            `localhost:7070`.
        timeout: Seconds that a call waits for a cluster that is not responding.
        value_bytes_max: Maximum JSON size, in bytes, of a job's arguments, a result, a signal, a message or
            an emitted item. From 900,000 to 15,000,000.
        **options: Other arguments for `millpond.connect`, such as `token` or `ca`. `App.configure` lists
            them.

    Raises:
        InvalidConfig: An argument is invalid, or `directory` is combined with `bootstrap` or `options`.

    Example:
        ```python
        from millpond.tasks import App

        app = App("shop")

        @app.task
        def greet(name: str) -> str:
            return f"Hello, {name}"

        print(greet.enqueue("Ann").result(timeout=30))  # needs a running worker
        ```

        ```text
        Hello, Ann
        ```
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
        """The app's tasks, by name."""
        self.lifespans: list[Callable[..., Any]] = []
        self.arounds: list[Callable[..., Any]] = []
        self._timezone = "UTC"
        """The time zone of a `cron` that names none."""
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
        """Set the arguments that the app passes to `millpond.connect`.

        They take effect the next time the app connects. A value of `None` leaves its option unchanged.

        Args:
            **options: Any of the following keyword arguments.
            bootstrap: Comma-separated `host:port` broker addresses.
            client_id: The client's name in broker logs and metrics.
            timeout: The client's timeout for connecting and for requests, in seconds.
            token: The access token, for brokers that require authentication.
            token_file: Path to a file that contains the token. A renewed token is picked up automatically.
            user: A `(name, password)` pair, to use instead of a token.
            tls: Whether to encrypt connections.
            ca: Path to the CA certificate used to verify the brokers.
            certificate: Path to the client certificate, for brokers that require one.
            key: Path to the client certificate's private key.
            tracing: A `Tracing` configuration, or `True` to trace every message.
            on_stats: A function that is called periodically with the `ClientStats`.
            stats_interval: Seconds between calls to `on_stats`.
            direct: `False` keeps all traffic on gRPC instead of moving busy streams to a faster connection.

        Raises:
            InvalidConfig: The app uses a directory instead of a cluster.
        """
        _check_connect_options(options)
        given = {name: value for name, value in options.items() if value is not None}
        if given and self.directory is not None:
            raise InvalidConfig(key=min(given), reason="is for a cluster, and this app has a directory")
        self.connect_options |= given

    @property
    def session(self) -> AppSession:
        if sessions.in_tests is not None:
            return sessions.in_tests(self)
        if sessions.of_adapter is not None and (session := sessions.of_adapter(self)) is not None:
            return session
        if self._session is None:
            from millpond.tasks.backends.thread import ThreadSession  # noqa: PLC0415 - it loads asyncio

            with _opening:
                self._session = self._session or ThreadSession(self)
        return self._session

    def close(self) -> None:
        """Close the app's connection or directory.

        The next use reopens it. The app also closes automatically when the process exits.
        """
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
        """Register a function as a task, with `@app.task` or `@app.task(…)`.

        Arguments and results are serialized as JSON, according to the function's type annotations. A job can
        run more than once, for example if its worker dies, so make the function idempotent.

        Durations are seconds or a `timedelta`. A key template, such as `"{user}"` or `"{order.customer}"`,
        names parameters or their fields. Jobs with equal values for them have the same key.

        Args:
            function: The function, plain or `async`. It cannot be a generator.
            name: The name that identifies the task to workers, up to 120 characters. Defaults to
                `module.function`.
            aliases: The task's previous names, oldest first, so that jobs enqueued under them still run.
            queue: The queue in which the task's jobs wait. Defaults to `"default"`.
            priority: The jobs' priority within their queue: `"critical"`, `"high"`, `"normal"` (the default),
                `"low"` or `"background"`.
            run_in: `"process"` runs the function in the worker's process pool. By default, an `async`
                function runs on the event loop and a plain function in a thread.
            time_limit: Maximum duration of one attempt, or `None` for no limit. Defaults to one hour. A
                thread cannot be interrupted, so it should check `Current.cancelled`.
            retries: The number of retries, or the delay before each one, as a sequence or a `Backoff`. The
                default is 16 retries, which span half a day.
            fail_on: An exception class, or a tuple of them, that fails the job without retries.
            graceful_cancel: With the default, `"explicit"`, a job that is cancelled after its first step has
                begun keeps running, so that it can undo its steps. Every step or wait outside
                `current().undoing()` then raises `JobCancelled`. `False` ends the job without any clean-up.
            on_unread: What happens to the messages that a job has not read when it is `done`. The default,
                `"keep"`, keeps each as a failed job of the task `millpond.unread_message`. `"warn"` drops
                them, and logs a warning. `"run_again"` starts a new run if this run has consumed a message,
                and otherwise keeps them.
            keep: How long a finished job and its result are retained. Defaults to one day.
            unknown_fields: What happens when an argument has a field that its model does not define. With
                `"refuse"`, the default, the worker leaves the job for another release of your code.
                `"ignore"` drops the field.
            unique: A key template such as `"{user}"`, or `True` to compare all arguments. While a job with
                the same key is unfinished, `enqueue` returns that job. A caller that dies during `enqueue`
                does not leave the key locked.
            limit: Maximum number of jobs that run concurrently across all workers: `2` in total, or
                `(2, "{tenant}")` per key. A limit of 1 is a lock, which a job keeps from its first
                sleep or wait until its run ends.
            rate: Maximum job starts per second across all workers: `5` in total, or `(5, "{tenant}")` per
                key. A per-key rate and a `limit` must use the same key.
            fair: A key template such as `"{tenant}"`. Waiting jobs take turns by key. This applies to the
                task's entire queue.
            order: A key template such as `"{customer}"`. Jobs with the same value run one at a time, in the
                order of their enqueues, including their retries and waits. The value is the filled-in
                template, and all tasks of the app share it.
            on_failed: What happens to the later jobs with its `order` value when a job fails or expires. With
                `"continue"`, the default, they run. With `"pause"`, they wait until the job is retried, which
                runs it first, or until you pass its failure to `App.skip`.
            cron: A five-field cron expression that runs the task periodically, without arguments.
            timezone: The time zone for `cron`, as a name or a `ZoneInfo`. Defaults to UTC, and to
                `TIME_ZONE` for the app of a Django project.
            every: An interval of at least one second at which to run the task, without arguments. It cannot
                be combined with `cron`.
            overlap: What happens to a periodic run while another is in progress. With `"wait"`, the default,
                it starts when no other is running, unless the task has a `limit` or a per-key `rate`, which
                then decides. `"allow"` starts it immediately. `"skip"` skips it if the previous one was
                unfinished when it was due.

        Returns:
            The `Task`, or a decorator that creates it if only options are given. Calling the task still runs
            the function directly. Its `enqueue` method creates a job.

        Raises:
            InvalidConfig: An option is invalid, or another task of the app has the same name or alias.
            TypeError: `function` is not a function, or is a generator.

        Example:
            ```python
            @app.task(queue="mail", retries=[5, 60], time_limit=30)
            def welcome(name: str) -> str:
                return f"Welcome, {name}"

            job = welcome.enqueue("Ann")
            print(job.result(timeout=30))
            ```

            ```text
            Welcome, Ann
            ```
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
        """Register a function that processes many jobs in one call.

        Use it as `@app.bulk_task` or `@app.bulk_task(…)`. The function takes a list of items, and returns a
        list with a result or an exception for each. Callers enqueue one item and get one result.

        If a call fails, its items are split in half and tried again. With `retries=0`, all jobs of the call
        fail instead. Bulk tasks cannot use steps or be periodic.

        Durations are seconds or a `timedelta`. Key templates, such as `"{tenant}"`, name fields of the item.

        Args:
            function: The function, plain or `async`, with one positional parameter for the list of items.
            size: Maximum items per call, up to 1000. Defaults to 100.
            wait: How long a worker holds a job while it collects more, up to one hour. Defaults to 0.05
                seconds.
            by: A key template such as `"{tenant}"`. Only items with the same key share a call.
            name: The name that identifies the task to workers. Defaults to `module.function`.
            aliases: The task's previous names, oldest first.
            queue: The queue in which the task's jobs wait. Defaults to `"default"`.
            priority: The jobs' priority within their queue. Defaults to `"normal"`.
            run_in: `"process"` runs the function in the worker's process pool.
            time_limit: Maximum duration of one call, or `None` for no limit. Defaults to one hour.
            retries: The number of retries for each job, or the delay before each one. The default retries
                span half a day.
            fail_on: An exception class, or a tuple of them, that fails a job without retries.
            keep: How long a finished job and its result are retained. Defaults to one day.
            unknown_fields: `"ignore"` drops item fields that the model does not define. With `"refuse"`, the
                default, the worker leaves such a job for another release of your code.
            unique: A key template, or `True` to compare the whole item. While a job with the same key is
                unfinished, `enqueue` returns that job.
            limit: Maximum number of jobs, not calls, that run concurrently across all workers: `2` in total,
                or `(2, "{tenant}")` per key.
            rate: Maximum job starts per second across all workers: `5` in total, or `(5, "{tenant}")` per
                key.
            fair: A key template. Waiting jobs take turns by key, in the task's entire queue.
            order: A key template. Jobs with the same value run one at a time, in the order of their enqueues.
            on_failed: `"pause"` makes the later jobs with its `order` value wait when a job fails or expires.

        Returns:
            The `BulkTask`, or a decorator that creates it if only options are given.

        Raises:
            InvalidConfig: An option is invalid, or another task of the app has the same name or alias.
            TypeError: The function does not have exactly one parameter, positional and without a default.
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
        """Look up one of the app's tasks.

        Args:
            name: The task's name, or one of its aliases.

        Returns:
            The task, or `None` if the app has no such task.
        """
        if name not in self._by_any_name:
            for find in self.finders:
                find(name)
        return self._by_any_name.get(name)

    def find_info(self, name: str) -> TaskInfo | None:
        # For the rules in `_core`, which know tasks only by their descriptions.
        task = self.find_task(name)
        return None if task is None else task.info

    def lifespan(self, hook: F) -> F:
        """Register a startup and shutdown hook for each process that runs jobs.

        The code before the hook's `yield` runs before the first job, and the rest runs at shutdown. Use it as
        a decorator.

        Args:
            hook: A generator function, plain or `async`. It may take the app as its argument.
        """
        self.lifespans.append(_checked_hook(hook))
        return hook

    def around(self, hook: F) -> F:
        """Register a hook that wraps every attempt.

        The attempt runs at the hook's `yield`. Its exception is raised there, and the hook cannot suppress
        it. When a job starts to wait in a step, the hook sees a normal return. Use it as a decorator.

        Args:
            hook: A generator function, plain or `async`. It may take the job's `current()` as its argument.
        """
        self.arounds.append(_checked_hook(hook))
        return hook

    def on_failure(self, hook: F) -> F:
        """Register a hook that is called for every failed attempt.

        Only one worker calls the hook, in its main process, after the failure has been stored. Jobs never
        wait for the hook. Up to four calls run concurrently, each for at most 30 seconds, and their
        exceptions are logged.

        If the hook is slow, up to 10,000 failures are queued for it. Once 1,000 are queued, only final
        failures are added. At shutdown, queued failures get five seconds. The worker logs a warning for each
        job that a hook misses.

        Args:
            hook: A function that takes a `FailedAttempt`. It may be `async`; a plain function runs in a
                thread.

        Raises:
            TypeError: The hook is a generator, or cannot be called with one argument.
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
        """Register a background coroutine that each worker runs alongside its jobs.

        Each worker runs one instance. It is restarted after an error, and cancelled when the worker stops.
        Use it as a decorator.

        Args:
            run: An `async` function without arguments.
        """
        self.services.append(_checked_hook(run))
        return run

    # --- jobs -------------------------------------------------------------------------------------------

    def job(self, id: str) -> Job[Any]:  # noqa: A002 - as jobs call it
        """Return a handle for an existing job.

        This does not check that the job exists. If it does not, the handle's methods raise `UnknownJob`.

        Args:
            id: The job's ID, from `Job.id`.
        """
        if not isinstance(id, str):
            raise TypeError(f"the id of a job is a str, not {type(id).__name__}")
        return Job(self, id)

    def batch(self, id: str) -> Batch[Any]:  # noqa: A002 - as batches call it
        """Look up a batch by its ID.

        A generated ID can be looked up for one day longer than the task's `keep`, or for two months if the
        batch has a `then` job. In a coroutine, use `abatch`.

        Args:
            id: The batch's ID, from `Batch.id`.

        Raises:
            UnknownJob: The batch does not exist, or is no longer retained.
        """
        return self.session.call(partial(look_up_batch, self, id), repeats=True)

    async def abatch(self, id: str) -> Batch[Any]:  # noqa: A002 - as above
        """Look up a batch by its ID.

        A generated ID can be looked up for one day longer than the task's `keep`, or for two months if the
        batch has a `then` job.

        Args:
            id: The batch's ID, from `Batch.id`.

        Raises:
            UnknownJob: The batch does not exist, or is no longer retained.
        """
        return await self.session.acall(partial(look_up_batch, self, id), repeats=True)

    @property
    def schedules(self) -> Schedules:
        """The app's dynamic `Schedules`, which are created and changed at runtime."""
        with importing:
            from millpond.tasks._schedules import Schedules  # noqa: PLC0415 - few callers need it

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
        field: str | None = None,
    ) -> list[JobInfo]:
        """List jobs, newest first.

        Unless `state` is `"done"`, `"cancelled"`, `"failed"` or `"running"`, this reads every job that is
        waiting in the queues. An unknown task or queue matches no jobs.

        The list is not a snapshot. The next page starts at the current position of `before`, and a debounced
        call moves its job to the front.

        The first list or count after a broker restart or failover is slower, because the broker builds an
        in-memory index and gives priority to writes. It keeps building if the call times out, so try again.

        Args:
            task: List only this task's jobs. Pass the task or its name.
            state: List only jobs in this state.
            queue: List only jobs in this queue.
            limit: Maximum number of jobs to return, up to 10,000.
            before: The ID of the last job on the previous page. `None` returns the first page.
            waiting: `True` lists only scheduled jobs that are waiting in a step or for their batch or
                order, and `False` only the other jobs. `None` lists both.
            field: List only jobs with this argument, as `NAME=VALUE`, or `NAME.PART=VALUE` for a nested one.

        Raises:
            InvalidConfig: `state` or `limit` is invalid, or `waiting=True` is combined with a state other
                than `"scheduled"`.
            UnknownJob: The job given as `before` does not exist, or is no longer retained.
        """
        known = self.find_task(task) if isinstance(task, str) else task
        if known is not None:
            names = (known.name, *known.settings.info.aliases)
        elif isinstance(task, str):  # a task that this program lacks
            names = (task,)
        else:
            names = ()
        return self.session.call(
            lambda jobs: list_jobs(
                jobs, names, state, queue, limit=limit, before=before, waiting=waiting, field=field
            ),
            repeats=True,
        )

    def pause(self, *, order: str) -> None:
        """Pause an order value, so that its jobs wait until it is resumed.

        No attempt starts after this returns. A running attempt continues, and so do the children that run
        within its turn. The value need not have any jobs yet. Waiting jobs occupy no worker.

        Args:
            order: The filled-in template, such as `"acme"` for `order="{customer}"`.

        Raises:
            InvalidConfig: `order` is not a string.
        """
        self.session.call(lambda jobs: pause_order(jobs.port, order), repeats=True)

    async def apause(self, *, order: str) -> None:
        """Pause an order value, so that its jobs wait until it is resumed.

        No attempt starts after this returns. A running attempt continues, and so do the children that run
        within its turn. The value need not have any jobs yet. Waiting jobs occupy no worker.

        Args:
            order: The filled-in template, such as `"acme"` for `order="{customer}"`.

        Raises:
            InvalidConfig: `order` is not a string.
        """
        await self.session.acall(lambda jobs: pause_order(jobs.port, order), repeats=True)

    def resume(self, *, order: str) -> PausedOrder | None:
        """Undo `pause` for an order value. Repeating the call has no effect.

        Args:
            order: The filled-in template, such as `"acme"` for `order="{customer}"`.

        Returns:
            Why the value was paused, or `None` if it was not. If that has a `failed_job`, the job still holds
            the value until you retry it or call `skip`.

        Raises:
            InvalidConfig: `order` is not a string.
        """
        return self.session.call(lambda jobs: resume_order(jobs.port, order))

    async def aresume(self, *, order: str) -> PausedOrder | None:
        """Undo `pause` for an order value. Repeating the call has no effect.

        Args:
            order: The filled-in template, such as `"acme"` for `order="{customer}"`.

        Returns:
            Why the value was paused, or `None` if it was not. If that has a `failed_job`, the job still holds
            the value until you retry it or call `skip`.

        Raises:
            InvalidConfig: `order` is not a string.
        """
        return await self.session.acall(lambda jobs: resume_order(jobs.port, order))

    def skip(self, failure_id: str) -> bool:
        """Skip a failed job that holds its order value, so that the later jobs run.

        The job stays failed, and a later retry puts it at the end of its order. A requested pause stays.

        Args:
            failure_id: The `failure_id` of the job's `JobInfo`, or of its `PausedOrder`.

        Returns:
            `False` if the job was already skipped or retried. Nothing changes then.
        """
        return self.session.call(lambda jobs: skip_failure(jobs.port, failure_id))

    async def askip(self, failure_id: str) -> bool:
        """Skip a failed job that holds its order value, so that the later jobs run.

        The job stays failed, and a later retry puts it at the end of its order. A requested pause stays.

        Args:
            failure_id: The `failure_id` of the job's `JobInfo`, or of its `PausedOrder`.

        Returns:
            `False` if the job was already skipped or retried. Nothing changes then.
        """
        return await self.session.acall(lambda jobs: skip_failure(jobs.port, failure_id))

    def erase(
        self,
        ids: Collection[str] = (),
        *,
        field: str | Collection[str] | None = None,
        dry_run: bool = False,
        progress: Callable[[Erasure], object] | None = None,
        timeout: Duration = ERASURE_SECONDS_MAX,
    ) -> JobErasure:
        """Permanently erase jobs from every disk of the cluster, with their children and unread messages.

        Unfinished jobs are cancelled first, and undo their steps. The call also waits for a parent or a
        `then` job that needs their outcomes. Dynamic schedules with the argument are removed. Jobs that are
        enqueued later are kept, and so is every job whose argument has another value. An interrupted call
        can be repeated.

        Args:
            ids: The IDs of jobs to erase. Unknown IDs are returned in `unmatched`.
            field: Erase the jobs with this argument, as `NAME=VALUE`, or `NAME.PART=VALUE` for a nested one.
                Case matters, and any item of a list can match. For several customers, pass a list.
            dry_run: Find the jobs without changing anything.
            progress: A function that is called regularly with what remains. It must not block.
            timeout: Seconds to wait. All of the app's topics are read once for each `NAME`.

        Raises:
            ErasureIncomplete: Some of the data remains, as when no worker undoes a job's steps in time, or a
                broker is down.
            InvalidConfig: Neither `ids` nor `field` is given.
            InvalidRequest: The app is in a directory or in memory.
            UnknownTopic: The app has never used the cluster.
        """
        return self.session.call(
            lambda jobs: _admin_of(jobs).erase(
                ids, field=field, dry_run=dry_run, progress=progress, timeout=timeout
            )
        )

    async def aerase(
        self,
        ids: Collection[str] = (),
        *,
        field: str | Collection[str] | None = None,
        dry_run: bool = False,
        progress: Callable[[Erasure], object] | None = None,
        timeout: Duration = ERASURE_SECONDS_MAX,
    ) -> JobErasure:
        """Permanently erase jobs from every disk of the cluster, with their children and unread messages.

        Unfinished jobs are cancelled first, and undo their steps. The call also waits for a parent or a
        `then` job that needs their outcomes. Dynamic schedules with the argument are removed. Jobs that are
        enqueued later are kept, and so is every job whose argument has another value. An interrupted call
        can be repeated.

        Args:
            ids: The IDs of jobs to erase. Unknown IDs are returned in `unmatched`.
            field: Erase the jobs with this argument, as `NAME=VALUE`, or `NAME.PART=VALUE` for a nested one.
                Case matters, and any item of a list can match. For several customers, pass a list.
            dry_run: Find the jobs without changing anything.
            progress: A function that is called regularly with what remains. It must not block.
            timeout: Seconds to wait. All of the app's topics are read once for each `NAME`.

        Raises:
            ErasureIncomplete: Some of the data remains, as when no worker undoes a job's steps in time, or a
                broker is down.
            InvalidConfig: Neither `ids` nor `field` is given.
            InvalidRequest: The app is in a directory or in memory.
            UnknownTopic: The app has never used the cluster.
        """
        return await self.call_admin(
            lambda tasks: tasks.erase(ids, field=field, dry_run=dry_run, progress=progress, timeout=timeout)
        )

    async def call_admin(self, work: Callable[[JobCalls], Coroutine[Any, Any, R]]) -> R:
        """Run `TaskAdmin` methods on this app's own cluster or directory.

        Args:
            work: A function that takes the admin object and returns a coroutine, such as
                `lambda tasks: tasks.counts()`. The object lacks the methods that need a cluster: `demand`,
                `scan`, `locate` and `change`.

        Returns:
            The coroutine's result.
        """
        return await self.session.acall(lambda jobs: work(_admin_of(jobs)))

    def send(self, prepared: Prepared) -> Job[Any]:
        """Enqueue a prepared job.

        Sending it again returns the same job, for as long as that job is retained. In a coroutine, use
        `asend`.

        In a Django transaction, the job waits for the commit, as with `enqueue`. One from
        `Prepared.from_bytes` is sent immediately.

        To send several jobs, use `send_many` or its coroutine version, `asend_many`.

        Args:
            prepared: The return value of `task.prepare(…)`.

        Raises:
            InvalidConfig: The job was prepared for another app.
            InvalidRequest: The job's `id` was used for other work.
        """
        return self.send_many([prepared])[0]

    async def asend(self, prepared: Prepared) -> Job[Any]:
        """Enqueue a prepared job.

        Sending it again returns the same job, for as long as that job is retained.

        In a Django transaction, the job waits for the commit, as with `enqueue`. One from
        `Prepared.from_bytes` is sent immediately.

        To send several jobs, use `send_many` or its coroutine version, `asend_many`.

        Args:
            prepared: The return value of `task.prepare(…)`.

        Raises:
            InvalidConfig: The job was prepared for another app.
            InvalidRequest: The job's `id` was used for other work.
        """
        return (await self.asend_many([prepared]))[0]

    def send_many(self, prepared: Iterable[Prepared]) -> list[Job[Any]]:
        jobs = self._own(list(prepared))
        deferrals = [it for task in tasks_of(jobs) if (it := default_deferral(task))]
        sending = Sending(self, jobs, begin_sends(jobs), deferrals[0] if deferrals else None)
        for deferred in sending.deferred:
            deferrals[0].add(deferred)
        return sending.handles(self.session.call(self.sending(sending.direct)) if sending.direct else [])

    async def asend_many(self, prepared: Iterable[Prepared]) -> list[Job[Any]]:
        jobs = self._own(list(prepared))
        deferrals = [it for task in tasks_of(jobs) if (it := await adefault_deferral(task))]
        sending = Sending(self, jobs, await abegin_sends(jobs), deferrals[0] if deferrals else None)
        for deferred in sending.deferred:
            await deferrals[0].aadd(deferred)
        direct = sending.direct
        return sending.handles(await self.session.acall(self.sending(direct)) if direct else [])

    def _own(self, prepared: Sequence[Prepared]) -> Sequence[Prepared]:
        for job in prepared:
            if job.app_name != self.name:
                raise InvalidConfig(key="app", reason=f"job {job.id} is for {job.app_name}, not {self.name}")
        return prepared

    def sending(self, prepared: Sequence[Prepared], *, is_stored: bool = True) -> Work[list[Job[Any]]]:
        # The work of `send_many`. With `is_stored=False` it is faster, but does not recognise a job that was
        # sent before.
        self._own(prepared)

        async def send(jobs: Jobs) -> list[Job[Any]]:
            answers = await send_prepared(jobs, prepared, is_stored=is_stored)
            pairs = zip(answers, prepared, strict=True)
            return [job_of(self, sent.call, enqueued) for enqueued, sent in pairs]

        return send

    # --- working ----------------------------------------------------------------------------------------

    def running(self, **options: Unpack[WorkerOptions]) -> Worker:
        """Create a worker that runs jobs for the duration of an `async with` block.

        `async` tasks run on the block's event loop.

        If the cluster is unreachable, the block is still entered: after two seconds, or after the app's
        `timeout` if the app had connected before. A permanent error, such as an invalid token, is raised on
        entry. If one occurs during the block, it is logged, reported by `worker.troubles()`, and raised when
        the block exits.

        After `grace`, a job that runs in a thread and has a `limit` or a unique key is requeued only when its
        function ends, the app closes or the process exits. If the process is killed first, the job is charged
        an attempt.

        Args:
            queues: The queues to consume. Defaults to all of them.
            concurrency: Maximum concurrent jobs per queue, up to 1000. Defaults to 16.
            processes: The size of the process pool for `run_in="process"`. Defaults to the number of usable
                CPU cores.
            max_jobs: Replace a pool process after this many jobs. By default, there is no limit.
            max_memory: Replace a pool process that uses more than this many bytes after a job. By default,
                there is no limit.
            grace: Seconds that running jobs get to finish at shutdown before they are requeued, or fail if
                they have no retries. Defaults to 25.
            burst: Whether to stop as soon as no job is ready or running.
            log_jobs: Whether to log a line for each attempt, at `INFO` level on the `millpond.jobs` logger.

        Raises:
            InvalidConfig: An option is invalid.
        """
        from millpond.tasks.worker import Worker  # noqa: PLC0415 - only workers need it

        check_options("a worker", options, WorkerOptions.__annotations__)
        import_all(self._include)
        return Worker(self, **options)

    def run(
        self, *, log_level: str | None = None, log_format: str = "text", **options: Unpack[WorkerOptions]
    ) -> None:
        """Run a worker until SIGTERM or Ctrl-C.

        This blocks, and raises an error if the cluster is unreachable at startup. To run a worker on an
        existing event loop, use `App.running`. The worker sets up logging unless the program has already done
        so.

        Args:
            log_level: The lowest level to log: `"debug"`, `"info"`, `"warning"` or `"error"`. `None` means
                `"info"` for your loggers and `"warning"` for millpond's.
            log_format: `"text"` or `"json"`.
            queues: The queues to consume. Defaults to all of them.
            concurrency: Maximum concurrent jobs per queue, up to 1000. Defaults to 16.
            processes: The size of the process pool for `run_in="process"`. Defaults to the number of usable
                CPU cores.
            max_jobs: Replace a pool process after this many jobs. By default, there is no limit.
            max_memory: Replace a pool process that uses more than this many bytes after a job. By default,
                there is no limit.
            grace: Seconds that running jobs get to finish at shutdown before they are requeued, or fail if
                they have no retries. Defaults to 25.
            burst: Whether to stop as soon as no job is ready or running.
            log_jobs: Whether to log a line for each attempt, at `INFO` level on the `millpond.jobs` logger.

        Raises:
            InvalidConfig: An option is invalid, or `log_level` or `log_format` is set outside the main
                thread.
        """
        self.running(**options).run(log_level=log_level, log_format=log_format)


def _admin_of(jobs: Jobs) -> JobCalls:
    with importing:
        from millpond.tasks.admin import JobCalls  # noqa: PLC0415 - few callers need it

    return JobCalls(jobs)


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
