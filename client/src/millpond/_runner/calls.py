"""The calls of a `Runner`, and the threads that run them. `process_calls` runs them in a pool.

`runner.py` adds the calls. Each ends once: with its result or exception, at its time limit, or when the
runner closes. The threads only run the function. All other state changes on the event loop.
"""

from __future__ import annotations

import asyncio
import math
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context, ContextVar, copy_context
from functools import partial
from queue import SimpleQueue
from typing import Any, Final

from millpond._core.worker.messages import Holder
from millpond._runner.handlers import ABANDONED_MAX
from millpond._runner.job import end_forked_child
from millpond._runtime import process
from millpond.wire.errors import ClientClosed, OperationTimeout

send_note: Final[ContextVar[Callable[[Any], object] | None]] = ContextVar("millpond_note", default=None)
"""Within a call whose caller wants notes: the function that sends one."""
callers_lease: Final[ContextVar[Holder | None]] = ContextVar("millpond_lease", default=None)
"""Set by the caller of a pool. If this lease may end before a process begins, the call raises LeaseLost."""


class RunnerCall:
    """One call of the function. `done` gets its result and its exception, one of which is None."""

    __slots__ = ("argument", "done", "limit_s", "on_note", "timer")

    def __init__(self, argument: Any, limit_s: float | None, on_note: Callable[[Any], object] | None) -> None:
        self.argument = argument
        self.limit_s = limit_s
        self.on_note = on_note
        self.done: asyncio.Future[tuple[Any, BaseException | None]] = asyncio.Future()
        self.timer: asyncio.TimerHandle | None = None

    def begin(self, on_overdue: Callable[[RunnerCall], None]) -> None:
        """Start the time limit, if there is one."""
        if self.limit_s is not None:
            self.timer = self.done.get_loop().call_later(self.limit_s, on_overdue, self)

    def end(self, result: Any, error: BaseException | None) -> None:
        """Give the caller the outcome, unless it has one or no longer waits."""
        if self.timer is not None:
            self.timer.cancel()
        if not self.done.done():
            self.done.set_result((result, error))

    def time_limit_error(self) -> TimeoutError:
        """Return the exception for a call that took too long."""
        return TimeoutError(f"the call took longer than its time limit of {self.limit_s:g} s")


class ThreadCalls:
    """Runs calls in daemon threads, which are started on demand. One that overruns its limit is replaced."""

    def __init__(self, function: Callable[[Any], Any], concurrency: int) -> None:
        self._function = function
        self._concurrency = concurrency
        self._loop = asyncio.get_running_loop()
        self._waiting: deque[tuple[RunnerCall, Context]] = deque()
        """Calls without a thread. Their callers wait, which bounds them."""
        self._running: dict[RunnerCall, float] = {}
        """The calls in threads, with the time at which each is overdue."""
        self._timer: asyncio.TimerHandle | None = None
        """Fires no later than the first running call is overdue. A timer for each call would slow short
        calls.
        """
        self._abandoned: dict[RunnerCall, None] = {}
        """The calls that have exceeded their time limit. Each still occupies a thread, until it returns."""
        self._inbox: SimpleQueue[tuple[RunnerCall, Context] | None] = SimpleQueue()
        """The calls that threads are to start. None tells one thread to exit."""
        self._threads = 0
        self._ended: deque[tuple[RunnerCall, Any, BaseException | None]] = deque()
        """The calls that threads have finished, with result and exception, until `_collect` takes them."""
        self._is_woken = False
        """Whether a call of `_collect` is scheduled."""

    @property
    def has_ready(self) -> bool:
        """Whether calls wait for a thread."""
        return bool(self._waiting)

    def add(self, call: RunnerCall) -> None:
        """Start a call, or let it wait for a thread."""
        self._waiting.append((call, copy_context()))
        self._start_waiting()

    async def cancel(self, call: RunnerCall) -> None:
        """Return at once. A running thread cannot be stopped, and no thread starts a call whose caller has
        gone.
        """

    async def close(self) -> None:
        """Fail the unfinished calls, and let each thread end after its call."""
        for call in (*self._running, *(call for call, _ in self._waiting)):
            call.end(None, ClientClosed(what="runner"))
        self._waiting.clear()
        if self._timer is not None:
            self._timer.cancel()
        for _ in range(self._threads):
            self._inbox.put(None)

    def _start_waiting(self) -> None:
        while self._waiting and len(self._running) < self._concurrency:
            item = self._waiting.popleft()
            call, _ = item
            if call.done.done():
                continue
            # Every thread is busy, so the call needs a new one.
            if self._threads == len(self._running) + len(self._abandoned):
                try:
                    self._start_thread(call)
                except (RuntimeError, OperationTimeout) as error:
                    call.end(None, error)
                    continue
            overdue_at = math.inf if call.limit_s is None else self._loop.time() + call.limit_s
            self._running[call] = overdue_at
            self._check_by(overdue_at)
            self._inbox.put(item)

    def _start_thread(self, call: RunnerCall) -> None:
        if len(self._abandoned) > self._concurrency + ABANDONED_MAX:
            what = f"each of {len(self._abandoned)} calls that cannot be stopped"
            raise OperationTimeout(what=what, timeout=call.limit_s or 0.0)
        threading.Thread(target=self._run, name=f"millpond-runner-{self._threads + 1}", daemon=True).start()
        self._threads += 1

    def _check_by(self, overdue_at: float) -> None:
        """Make sure that the timer fires no later than `overdue_at`."""
        timer = self._timer
        fires_at = math.inf if timer is None else timer.when()
        if overdue_at < fires_at:
            if timer is not None:
                timer.cancel()
            self._timer = self._loop.call_at(overdue_at, self._abandon_overdue, overdue_at, context=Context())

    def _abandon_overdue(self, timer_at: float) -> None:
        """Fail the calls that are overdue at `timer_at`, and give their places to waiting calls."""
        self._timer = None
        for call in [call for call, overdue_at in self._running.items() if overdue_at <= timer_at]:
            del self._running[call]
            self._abandoned[call] = None
            call.end(None, call.time_limit_error())
        self._check_by(min(self._running.values(), default=math.inf))
        self._start_waiting()

    def _collect(self) -> None:
        self._is_woken = False
        while self._ended:
            call, result, error = self._ended.popleft()
            if self._running.pop(call, None) is None:
                del self._abandoned[call]
            call.end(result, error)
        self._start_waiting()

    # --- in the threads ---------------------------------------------------------------------------------

    def _run(self) -> None:
        forks = process.forks
        while (item := self._inbox.get()) is not None:
            call, context = item
            result = error = None
            try:
                if not call.done.done():
                    result = context.run(self._call, call)
            except BaseException as failed:  # raised in the caller
                error = failed
            if process.forks != forks:
                end_forked_child(error)
            self._ended.append((call, result, error))
            del item, call, context, result, error  # an idle thread keeps nothing alive
            if not self._is_woken:  # one wake-up of the loop serves many calls
                self._is_woken = True
                self._call_on_loop(self._collect)

    def _call(self, call: RunnerCall) -> Any:
        if call.on_note is not None:
            send_note.set(partial(self._call_on_loop, _pass_note, call))
        return self._function(call.argument)

    def _call_on_loop(self, function: Callable[..., object], *arguments: object) -> None:
        with suppress(RuntimeError):  # the loop was closed without waiting for this thread
            self._loop.call_soon_threadsafe(function, *arguments)


def _pass_note(call: RunnerCall, value: Any) -> None:
    if call.on_note is not None and not call.done.done():
        call.on_note(value)
