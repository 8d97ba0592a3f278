"""Runs coroutines on one event loop for callers on other loops, in other threads.

Waking a loop from another thread costs a system call, and a switch between the threads. So the calls that
begin together share one wake-up, and so do the calls that end in the same turn of the loop.

`LoopThread.run_async` (`loop_thread.py`) uses it, and so does a worker for the bodies of `async` tasks.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from typing import Any, TypeVar

from millpond.wire.errors import ClientClosed

T = TypeVar("T")


class _CrossingCall:
    """One coroutine on its way. `future` belongs to the caller's loop, and `task` to the loop that
    runs it.
    """

    __slots__ = ("context", "future", "task", "work")

    def __init__(self, work: Coroutine[Any, Any, Any]) -> None:
        self.work = work
        self.context = copy_context()
        self.future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self.task: asyncio.Task[Any] | None = None


class Crossing:
    """Passes coroutines to one event loop. They begin there in the order in which they were passed."""

    def __init__(self, loop: asyncio.AbstractEventLoop, *, uses_task_factory: bool = False) -> None:
        """`uses_task_factory`: the loop is the program's, and makes its tasks in its own way."""
        self._uses_task_factory = uses_task_factory
        self._loop = loop
        self._inbox: deque[tuple[Callable[[_CrossingCall], None], _CrossingCall]] = deque()
        self._is_woken = False
        """Whether a call of `_read_inbox` is scheduled."""
        self._ended: dict[asyncio.AbstractEventLoop, list[_CrossingCall]] = {}
        """The calls that have ended in this turn, by the loops of their callers."""

    async def run(self, work: Coroutine[Any, Any, T], before_cancel: Callable[[], object] = bool) -> T:
        """Run a coroutine on the other loop, and return its result. Cancelling this call calls
        `before_cancel`, and then cancels the coroutine.
        """
        call = _CrossingCall(work)
        self._hand_to_loop(self._begin, call)
        try:
            result: T = await call.future
        except asyncio.CancelledError:
            before_cancel()
            with suppress(ClientClosed):
                self._hand_to_loop(_cancel, call)
            raise
        finally:
            del call  # avoids a cycle: an error's traceback has this frame, and `call` has the error
        return result

    def start(self, work: Coroutine[Any, Any, T]) -> asyncio.Future[T]:
        """As `run`, for a coroutine that its caller never cancels."""
        call = _CrossingCall(work)
        self._hand_to_loop(self._begin, call)
        return call.future

    def _hand_to_loop(self, function: Callable[[_CrossingCall], None], call: _CrossingCall) -> None:
        self._inbox.append((function, call))
        if self._is_woken and not self._loop.is_closed():
            return
        try:
            self._is_woken = True
            self._loop.call_soon_threadsafe(self._read_inbox)
        except BaseException as error:  # also Ctrl-C, after which the next call has to wake the loop
            self._is_woken = False
            if isinstance(error, RuntimeError):  # another thread has closed the loop meanwhile
                raise ClientClosed(what="client") from None
            raise

    # --- on the loop that runs the coroutines -----------------------------------------------------------

    def _read_inbox(self) -> None:
        self._is_woken = False
        for _ in range(len(self._inbox)):
            function, call = self._inbox.popleft()
            function(call)

    def _begin(self, call: _CrossingCall) -> None:
        if self._uses_task_factory:
            try:
                call.task = call.context.run(self._loop.create_task, call.work)
            except Exception as error:  # the program's factory has failed, which only this caller must learn
                call.work.close()
                call.work = _raise(error)
        if call.task is None:
            call.task = asyncio.Task(call.work, loop=self._loop, context=call.context)  # owned by its caller
        call.task.add_done_callback(partial(self._note_end, call))

    def _note_end(self, call: _CrossingCall, task: asyncio.Task[Any]) -> None:
        if not task.cancelled():
            task.exception()  # so that the loop does not log it if the caller is gone
        if not self._ended:
            self._loop.call_soon(self._tell_callers)
        self._ended.setdefault(call.future.get_loop(), []).append(call)

    def _tell_callers(self) -> None:
        ended = self._ended
        self._ended = {}
        for loop, calls in ended.items():
            with suppress(RuntimeError):  # that loop is closed, so nobody waits
                loop.call_soon_threadsafe(_settle, calls)


async def _raise(error: Exception) -> None:
    raise error


def _cancel(call: _CrossingCall) -> None:
    if call.task is not None:
        call.task.cancel()


def _settle(calls: list[_CrossingCall]) -> None:
    """On the callers' loop: copy the outcome of each call's task to its future."""
    for call in calls:
        future = call.future
        task = call.task
        assert task is not None, "it has ended"
        if future.done():
            continue
        if task.cancelled():
            future.cancel()
        elif (error := task.exception()) is not None:
            future.set_exception(error)
        else:
            future.set_result(task.result())
