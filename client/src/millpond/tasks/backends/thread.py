"""The session of an app with a cluster or a directory. It runs each call in the SDK's loop thread, which the
synchronous clients use too.

One connection serves all threads and event loops of a process, and its worker. A forked child opens its own.

Two kinds of session close before a fork, unless a worker runs in the process. One with a directory does, so
that the child does not share its files. So does one that is still opening, since its thread may hold the lock
of a module that the child has to import.

`App.session` makes a `ThreadSession`. `session.AppSession` describes its methods.
"""

from __future__ import annotations

import asyncio
import atexit
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeVar

from millpond._jobs.call import TaskCall
from millpond._platform.background import Tasks
from millpond._platform.system import at_fork
from millpond._runtime import at_exit  # noqa: F401 - its exit handler has to run after the one below
from millpond._runtime.loop_thread import LoopThread
from millpond.tasks._raised import sending
from millpond.tasks._rules.jobs import Enqueued, Jobs
from millpond.tasks.backends.base import Backend
from millpond.tasks.session import AppSession, Work
from millpond.wire.durations import Duration
from millpond.wire.errors import ClientClosed, MillpondError, OperationTimeout, Outcome

if TYPE_CHECKING:
    from millpond._transport.producer.fast_path import FastSend
    from millpond.tasks.app import App
    from millpond.tasks.backends._fast_path import FastPath

T = TypeVar("T")

LAST_READ_SECONDS: Final = 0.5
"""How long after its timeout a wait may take to read the job for the last time."""

_open: Final[dict[ThreadSession, None]] = {}
"""The sessions that have a connection, as an ordered set."""
_forking = threading.RLock()
"""Held from before a fork until after it, and while a call begins or a session closes."""


class _Interrupted(Exception):
    """The connection was closed during a call."""


class _Connection:
    """One opening of the backend, and the calls that use it. Its coroutines run in `thread`."""

    def __init__(self, app: App) -> None:
        self.thread = LoopThread.acquire()
        self.users = 0
        """How many calls are under way that cannot be repeated. `ThreadSession.close` waits for them."""
        self.counting = threading.RLock()
        """Guards `users`."""
        self.is_idle = threading.Condition(self.counting)
        self._app = app
        self.tasks = Tasks("app")
        self._opening: asyncio.Task[Jobs | Exception] | None = None
        self._jobs: Jobs | None = None
        self._backend: Backend | None = None
        self.fast_path: FastPath | None = None
        self._running: set[asyncio.Task[Any]] = set()
        """The asyncio task of each call that is under way."""
        self.is_closed = False

    @property
    def survives_fork(self) -> bool:
        """Whether this is an open connection to a cluster. All others close before a fork."""
        return self._app.directory is None and self._jobs is not None

    def free_fast_path(self, workers: int) -> FastPath | None:
        """In a caller's thread: return the fast path (rule N6), or None if other calls are under way.

        Calls that run together share messages on the normal path, which is cheaper. Each of the `workers` is
        one lasting call, and does not count.
        """
        is_alone = len(self._running) <= workers
        return self.fast_path if is_alone and not self.thread.is_current else None

    async def run(self, work: Work[T]) -> T:
        """Run a work, after opening the backend if necessary. Raises _Interrupted if the
        connection closes.
        """
        task = asyncio.current_task()
        assert task is not None, "the thread runs it as one"
        self._running.add(task)
        try:
            if self.is_closed:
                raise _Interrupted
            return await work(self._jobs or await self._opened())
        except asyncio.CancelledError:
            if self.is_closed:
                raise _Interrupted from None
            raise
        finally:
            self._running.discard(task)

    def leave(self) -> None:
        """Note the end of a call that counts in `users`."""
        with self.counting:
            self.users -= 1
            if not self.users:
                self.is_idle.notify_all()

    async def run_and_leave(self, work: Work[T]) -> T:
        try:
            return await self.run(work)
        except _Interrupted:
            raise ClientClosed(what="app", outcome=Outcome.UNKNOWN) from None
        finally:
            self.leave()

    async def run_within(self, work: Work[T], seconds: float | None, spent_s: float) -> T:
        """Run a work that waits for `seconds`, of which `spent_s` have passed, and end it if it overruns
        that. A wait of 0 seconds is a plain read, which the app's timeout bounds.
        """
        limit_s = None
        if seconds:
            limit_s = seconds - spent_s + LAST_READ_SECONDS
        limit = asyncio.timeout(limit_s)
        try:
            async with limit:
                return await self.run(work)
        except TimeoutError:
            if not limit.expired():
                raise
            raise OperationTimeout(what="waiting for jobs", timeout=seconds or 0.0) from None

    async def _opened(self) -> Jobs:
        """Open the backend. Callers that come meanwhile share the attempt, and so its timeout."""
        if self._opening is None or self._opening.done():
            self._opening = self.tasks.start(self._open(), "connect")
        opened = await asyncio.shield(self._opening)
        if isinstance(opened, Exception):
            raise opened
        return opened

    async def _open(self) -> Jobs | Exception:
        app = self._app
        try:
            if app.directory is not None:
                from millpond.tasks.backends.sharing import SharedDirectory  # noqa: PLC0415 - loads the server

                self._backend = SharedDirectory(app.directory, app.timeout)
            else:
                from millpond.client import connect  # noqa: PLC0415 - loads gRPC
                from millpond.tasks.backends.cluster import ClusterPort  # noqa: PLC0415 - as above

                options: dict[str, Any] = {"client_id": f"tasks-{app.name}", "timeout": app.timeout}
                client = await connect(**options | app.connect_options)
                self._backend = port = ClusterPort(
                    client, app.name, app.timeout, value_bytes_max=app.value_bytes_max
                )
                self.fast_path = port.fast_path
        except Exception as error:  # each caller that shares this attempt raises it
            return error
        self._jobs = Jobs(self._backend)
        return self._jobs

    async def close(self) -> None:
        self.is_closed = True
        if running := list(self._running):
            for task in running:
                task.cancel()
            await asyncio.wait(running)
        await self.tasks.stop()
        if self._backend is not None:
            with suppress(MillpondError):  # each send was awaited, so its caller has its error
                await self._backend.close()


def _rest_of(call: TaskCall, fast: FastSend, normal_path: Work[Enqueued]) -> Work[Enqueued]:
    """Return what is left to do for a job that the fast path has sent without an acknowledgement."""
    from millpond.tasks.backends._fast_path import finish_enqueueing  # noqa: PLC0415 - it loads gRPC

    if fast.is_in_doubt:
        return partial(finish_enqueueing, call, fast)
    return normal_path


class ThreadSession(AppSession):
    """A session that opens its backend at the first call, and again at the next call after `close`."""

    def __init__(self, app: App) -> None:
        self._app = app
        self._connection: _Connection | None = None
        self.workers = 0
        """How many workers use the session. While any session has one, none closes before a fork."""

    @contextmanager
    def _used(self, *, repeats: bool) -> Iterator[_Connection]:
        """Surround one try of a call, and yield the connection for it.

        If the connection closes during a call that `repeats`, this swallows the error, so the caller's `while
        True` tries again on a new connection.
        """
        connection = self._use(users=0 if repeats else 1)
        try:
            yield connection
        except (_Interrupted, MillpondError) as error:
            if repeats and connection.is_closed:
                return
            if isinstance(error, _Interrupted):
                raise ClientClosed(what="app", outcome=Outcome.UNKNOWN) from None
            raise
        finally:
            if not repeats:
                connection.leave()

    def _use(self, *, users: int) -> _Connection:
        with _forking:
            if self._connection is None:
                self._connection = _Connection(self._app)
                _open[self] = None
            connection = self._connection
            with connection.counting:
                connection.users += users
        return connection

    def call(self, work: Work[T], *, repeats: bool = False) -> T:
        while True:
            with self._used(repeats=repeats) as connection:
                return connection.thread.run(lambda: connection.run(work))

    async def acall(self, work: Work[T], *, repeats: bool = False) -> T:
        while True:
            with self._used(repeats=repeats) as connection:
                return await connection.thread.run_async(lambda: connection.run(work))

    def submit(self, work: Work[T], tasks: Tasks) -> asyncio.Future[T]:
        connection = self._use(users=1)
        try:
            return connection.thread.start_async(partial(connection.run_and_leave, work))
        except BaseException:  # the work has not begun; all are raised again
            connection.leave()
            raise

    def start(self, work: Work[None], on_interrupt: Callable[[], None]) -> None:
        async def run() -> None:
            try:
                await connection.run(work)
            except (_Interrupted, MillpondError):  # the backend has closed, or could not be opened
                on_interrupt()

        with self._used(repeats=True) as connection:
            connection.thread.start(run)
            return
        on_interrupt()

    def enqueue(self, call: TaskCall, work: Work[Enqueued]) -> Enqueued:
        with self._used(repeats=False) as connection:
            if (fast := self._fast_send(connection, call)) is not None:
                fast.run()
                if fast.finish() is not None:
                    return Enqueued(call.id, is_new=True)
                work = _rest_of(call, fast, work)
            return connection.thread.run(lambda: connection.run(work))

    async def aenqueue(self, call: TaskCall, work: Work[Enqueued]) -> Enqueued:
        with self._used(repeats=False) as connection:
            if (fast := self._fast_send(connection, call)) is not None:
                with sending():
                    await fast.arun()
                if fast.finish() is not None:
                    return Enqueued(call.id, is_new=True)
                work = _rest_of(call, fast, work)
            return await connection.thread.run_async(lambda: connection.run(work))

    def wait(self, work: Work[T], timeout: Duration | None, spent_s: float = 0.0) -> T:
        seconds = self.seconds_of(timeout)
        while True:
            with self._used(repeats=True) as connection:
                return connection.thread.run(lambda: connection.run_within(work, seconds, spent_s))

    async def await_(self, work: Work[T], timeout: Duration | None, spent_s: float = 0.0) -> T:
        seconds = self.seconds_of(timeout)
        while True:
            with self._used(repeats=True) as connection:
                return await connection.thread.run_async(
                    lambda: connection.run_within(work, seconds, spent_s)
                )

    @property
    def fast_path(self) -> FastPath | None:
        connection = self._connection
        return None if connection is None else connection.free_fast_path(self.workers)

    def _fast_send(self, connection: _Connection, call: TaskCall) -> FastSend | None:
        fast_path = connection.free_fast_path(self.workers)
        return None if fast_path is None else fast_path.enqueueing(call)

    @property
    def tasks(self) -> Tasks | None:
        """In the session's thread: the tasks that end when it closes. None if it is closing."""
        connection = self._connection
        return None if connection is None else connection.tasks

    def prepare_fork(self) -> None:
        """Close the connection, unless it can stay open during a fork."""
        if self._connection is not None and not self._connection.survives_fork:
            self.close()

    def close(self) -> None:
        with _forking:
            connection = self._connection
            self._connection = None
            _open.pop(self, None)
            if connection is not None:
                with connection.is_idle:
                    connection.is_idle.wait_for(lambda: not connection.users, self._app.timeout)
                connection.thread.finish(connection.close)
                connection.thread.release()


def _close_all() -> None:
    for session in list(_open):
        session.close()


def _before_fork() -> None:
    _forking.acquire()
    if not any(session.workers for session in _open):
        for session in list(_open):
            session.prepare_fork()


def _after_fork_in_child() -> None:
    global _forking  # noqa: PLW0603 - one per process
    _forking = threading.RLock()
    _open.clear()


atexit.register(_close_all)
at_fork(before=_before_fork, after_in_parent=lambda: _forking.release(), after_in_child=_after_fork_in_child)  # noqa: PLW0108 - a child has another lock
