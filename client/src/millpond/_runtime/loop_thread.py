"""The daemon thread that runs the event loop of all synchronous clients in a process.

There is only one because grpc.aio has a single completion queue per process, and every further loop wakes the
others for events that are not theirs. The thread starts with the first client and is joined when the last one
is closed.

The classes in `sync/`, and `tasks/backends/thread.py`, run their calls in it. Ctrl-C can interrupt a caller
between any two statements, so their order matters.
"""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, Final, TypeVar

from millpond._platform import system
from millpond._platform.background import Tasks
from millpond._runtime import grpc_noise, process
from millpond._runtime.crossing import Crossing
from millpond._runtime.locks import reentrant_lock
from millpond._runtime.own_loop import OwnLoop
from millpond._runtime.thread_logs import ThreadLogs, fill_level_caches
from millpond.wire.errors import ClientClosed, ForkedClient, InvalidRequest, Outcome

T = TypeVar("T")

POLL_SECONDS: Final = 1.0
"""How often a waiting caller checks that the thread is still running."""
CANCEL_SECONDS: Final = 5.0
"""How long an interrupted call may take to end in the loop's thread."""
CALLS_END_SECONDS: Final = 1.0
"""How long gRPC's own tasks may take to learn that their calls were cancelled. If the loop is closed before
that, gRPC prints an error and keeps every later loop of the process alive.
"""

_guard = reentrant_lock()
"""Guards `_shared` and its count of users."""
_shared: LoopThread | None = None
"""This process's thread; None while no synchronous client is open."""


class _BlockingCall:
    """One call from another thread. `done` is locked until the call has ended."""

    def __init__(self) -> None:
        self.result: Any = None
        self.error: BaseException | None = None
        self.task: asyncio.Task[None] | None = None
        self.cancelled = False
        """Whether the caller was interrupted. If the call has not started yet, it never does."""
        self.is_over = False
        """Whether the call has ended. It is set before `done` is released."""
        self.done = threading.Lock()
        self.done.acquire()


class LoopThread:
    """A thread that runs an event loop. Each `acquire` needs a `release`."""

    def __init__(self) -> None:
        self.forked = False
        """Whether this is a forked child process, in which the thread does not exist."""
        self._users = 0
        # Used instead of `Thread.is_alive`, which can return False for a running thread if it is interrupted.
        self._ended = False
        self._loop = OwnLoop()
        self._loop.set_exception_handler(_handle_loop_exception)
        self._tasks = Tasks("client")
        self._crossing = Crossing(self._loop)
        self._logs = ThreadLogs(self._loop)
        self._ident: int | None = None
        if self._loop.green:
            self._thread: threading.Thread = self._loop.green.spawn(self._main)
        else:
            self._thread = threading.Thread(target=self._main, name="millpond-sync", daemon=True)
            self._thread.start()

    @staticmethod
    def acquire() -> LoopThread:
        """Return this process's thread, started if needed. Raises InvalidRequest if no client can work."""
        global _shared  # noqa: PLW0603 - one per process
        process.check()
        with _guard:
            if _shared is None:
                _shared = LoopThread()
            elif process.is_green() and not _shared._loop.green:
                raise InvalidRequest(reason="gevent has patched threads while a client was open; patch first")
            _shared._users += 1
            return _shared

    def release(self) -> None:
        """Undo one `acquire`. The last user stops the thread and joins it."""
        global _shared  # noqa: PLW0603 - one per process
        if self.forked or sys.is_finalizing():
            return
        with _guard:
            self._users -= 1
            if self._users:
                return
            assert _shared is self, "there is one thread per process"
            _shared = None
        with suppress(ClientClosed):
            self._call_soon(self._loop.stop)
        self._thread.join(CANCEL_SECONDS)

    def check(self) -> None:
        """Raise ForkedClient in a forked child process, and ClientClosed after the end of the thread.

        When Python exits, it stops daemon threads before it deletes the program's objects.
        """
        if self.forked:
            raise ForkedClient(what="client")
        if self._ended or sys.is_finalizing():
            raise ClientClosed(what="client")

    def _main(self) -> None:
        self._ident = threading.get_ident()
        if not self._loop.green:  # under gevent, other greenlets might get this loop too
            asyncio.set_event_loop(self._loop)
        self._logs.start()
        try:
            while True:
                # asyncio lets these escape from a task, such as a handler's. That task has the exception as
                # its result, and the loop goes on.
                with suppress(SystemExit, KeyboardInterrupt):
                    self._loop.run_forever()
                    break
        finally:
            self._ended = True
            self._loop.run_until_complete(self._tasks.stop())
            self._loop.run_until_complete(self._loop.shutdown_asyncgens())
            if left := asyncio.all_tasks(self._loop):
                self._loop.run_until_complete(asyncio.wait(left, timeout=CALLS_END_SECONDS))
            self._logs.stop()
            self._loop.close()

    # --- calls ------------------------------------------------------------------------------------------

    def run(self, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run the coroutine of `work` in the thread, and return its result or raise its error.

        An interrupt of the caller, such as Ctrl-C, cancels the coroutine, and is raised once that has ended.
        """
        self.check()
        self.refuse_itself()
        fill_level_caches()
        call = _BlockingCall()
        try:
            self._call_soon(self._start_call, call, work)
            self.wait(call.done)
        except (ForkedClient, ClientClosed):
            raise
        except BaseException:  # an interrupt: the call must not continue without its caller
            call.cancelled = True
            with suppress(ClientClosed):  # a signal handler may have closed the client
                self._call_soon(_cancel, call)
                # If the call is over, the interrupted wait may have taken the lock already.
                if not call.is_over:
                    call.done.acquire(timeout=CANCEL_SECONDS)
            raise
        if self._ended and isinstance(call.error, asyncio.CancelledError):
            raise ClientClosed(what="client", outcome=Outcome.UNKNOWN)  # by another thread, during the call
        if call.error is not None:
            raise call.error
        result: T = call.result
        return result

    def start(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run the coroutine of `work` in the thread, without waiting for it. The thread's end cancels it."""
        self.check()
        fill_level_caches()
        self._call_soon(self._start_task, work)

    def _start_task(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        with suppress(ClientClosed):
            self._tasks.start(work(), "background")

    def _call_soon(self, function: Callable[..., object], *given: object) -> None:
        try:
            self._loop.call_soon_threadsafe(function, *given)
        except RuntimeError:  # another thread has closed the last client meanwhile, and so the loop
            raise ClientClosed(what="client") from None

    async def run_async(self, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """The same as `run`, for a coroutine of any other event loop. Cancelling it cancels the work."""
        self.check()
        fill_level_caches()
        return await self._crossing.run(work())

    def start_async(self, work: Callable[[], Coroutine[Any, Any, T]]) -> asyncio.Future[T]:
        """As `run_async`, for a work that its caller never cancels."""
        self.check()
        return self._crossing.start(work())

    def finish(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run a coroutine that closes something. Does nothing if the thread has ended."""
        with suppress(ForkedClient, ClientClosed):
            self.run(work)

    def call(self, function: Callable[[], T]) -> T:
        """Run a function in the thread and return its result."""

        async def once() -> T:
            return function()

        return self.run(once)

    def wait(self, done: threading.Lock, timeout: float | None = None) -> bool:
        """Wait until the thread releases a lock. Returns False after `timeout` seconds.

        Raises ForkedClient or ClientClosed if the thread no longer exists, and InvalidRequest in the thread
        itself.
        """
        if done.acquire(blocking=False):
            return True
        self.refuse_itself()
        left = timeout
        while left is None or left > POLL_SECONDS:
            if done.acquire(timeout=POLL_SECONDS):
                return True
            self.check()
            left = None if left is None else left - POLL_SECONDS
        return done.acquire(timeout=max(0.0, left))

    @property
    def is_current(self) -> bool:
        """Whether this is called in the thread itself."""
        return threading.get_ident() == self._ident

    def refuse_itself(self, outcome: Outcome = Outcome.NOT_WRITTEN) -> None:
        """Raise InvalidRequest in the thread itself, where a call would wait for its own end."""
        if threading.get_ident() == self._ident:
            raise InvalidRequest(
                reason="on_change, a deserializer, a partitioner or a log handler cannot wait for the client",
                outcome=outcome,
            )

    def _start_call(self, call: _BlockingCall, work: Callable[[], Coroutine[Any, Any, Any]]) -> None:
        if call.cancelled:
            call.is_over = True
            call.done.release()
            return
        call.task = self._tasks.start(_run(call, work), "sync-call")

    @property
    def name(self) -> str:
        """Name of the thread."""
        return self._thread.name


async def _run(call: _BlockingCall, work: Callable[[], Coroutine[Any, Any, Any]]) -> None:
    try:
        call.result = await work()
    except asyncio.CancelledError as error:
        call.error = error
        raise
    except BaseException as error:  # raised in the caller's thread
        call.error = error
    finally:
        call.is_over = True
        call.done.release()


def _cancel(call: _BlockingCall) -> None:
    if call.task is not None:
        call.task.cancel()


def _handle_loop_exception(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    # Drop the noise before it reaches `logging`, whose lock a waiting caller may hold.
    if not grpc_noise.is_noise(context.get("message", ""), context.get("exception")):
        loop.default_exception_handler(context)


def _after_fork() -> None:
    global _shared, _guard
    if _shared is not None:
        _shared.forked = True
        _shared._logs.thread = None  # noqa: SLF001 - a thread of the child may get the same id
    _shared, _guard = None, reentrant_lock()  # another thread may have held the lock


system.at_fork(after_in_child=_after_fork)
