"""Protects calls from the main thread against interrupts by signal handlers.

Python runs signal handlers in the main thread, between any two instructions. Ctrl-C could therefore leave a
log in an inconsistent state, or a lock that is never released. So the calls of the main thread run in another
thread, and the main thread only waits for a lock. If it is interrupted there, the call still completes, and
the record may be written.

`queue` and `producing` run their calls through a `Shield`. This module also has `Arrivals`, on which threads
wait for news in a way that is safe to interrupt.
"""

from __future__ import annotations

import itertools
import os
import threading
import weakref
from collections.abc import Callable
from contextlib import suppress
from queue import SimpleQueue
from typing import Any, Final, ParamSpec, TypeVar

from millpond.wire.errors import ForkedClient

P = ParamSpec("P")
T = TypeVar("T")

_POLL_SECONDS: Final = 1.0
"""How often a waiting main thread checks that the helper thread still runs. `stop` may end the helper before
it has reached the call.
"""


class _PendingCall:
    """A function call for the shield's thread, and its result. `done` is locked until the call has ended."""

    def __init__(self, function: Callable[[], Any]) -> None:
        self.function = function
        self.result: Any = None
        self.error: BaseException | None = None
        self.done = threading.Lock()
        self.done.acquire()


class Shield:
    """Runs the main thread's calls in a helper thread, where signal handlers cannot interrupt them. The
    thread ends on `stop`, or when this object is garbage-collected.
    """

    def __init__(self, what: str) -> None:
        self._what = what
        self._pid = os.getpid()
        self._jobs: SimpleQueue[_PendingCall | None] = SimpleQueue()
        self._thread = threading.Thread(
            target=_run_calls, args=(self._jobs,), name="millpond-calls", daemon=True
        )
        self._is_stopped = False
        # If the program does not close the queue, the thread must still end.
        weakref.finalize(self, self._jobs.put, None)
        # Started here and not by the first call, because a signal handler could interrupt that call.
        self._thread.start()

    def run(self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Run `function`, and return its result or raise its error. Raises ForkedClient after a fork."""
        if os.getpid() != self._pid:
            raise ForkedClient(what=self._what)
        if self._is_stopped or threading.current_thread() is not threading.main_thread():
            return function(*args, **kwargs)
        job = _PendingCall(lambda: function(*args, **kwargs))
        self._jobs.put(job)
        while not job.done.acquire(timeout=_POLL_SECONDS):
            if not self._thread.is_alive():
                if job.done.acquire(blocking=False):
                    break  # the thread completed the call just before it ended
                return function(*args, **kwargs)
        if job.error is not None:
            raise job.error
        result: T = job.result
        return result

    def stop(self) -> None:
        """End the thread once the queued calls have run. Later calls run in the calling thread."""
        self._is_stopped = True
        self._jobs.put(None)

    def join(self, timeout: float) -> None:
        """Wait for the thread to end, unless this is called in the thread itself."""
        if self._thread is not threading.current_thread():
            self._thread.join(timeout)


def _run_calls(jobs: SimpleQueue[_PendingCall | None]) -> None:
    while (job := jobs.get()) is not None:
        try:
            job.result = job.function()
        except BaseException as error:  # raised again in the calling thread
            job.error = error
        job.done.release()
        del job  # otherwise the last call would keep its queue alive


class Arrivals:
    """A counter of notifications, such as of new records, on which threads can wait.

    A thread reads `count`, checks for what it needs, and then passes the count to `wait`. So it misses no
    notification in between. Unlike with `threading.Condition`, an interrupted wait leaves no shared lock
    held.
    """

    def __init__(self) -> None:
        self._numbers = itertools.count(1)
        self._waiters: list[threading.Lock] = []
        self.count = 0

    def notify(self) -> None:
        """Advance `count` and wake all waiting threads."""
        self.count = next(self._numbers)
        waiters = self._waiters
        self._waiters = []
        for waiter in waiters:
            waiter.release()

    def wait(self, seen: int, timeout: float | None) -> bool:
        """Wait until `count` differs from `seen`. Returns False after `timeout` seconds."""
        waiter = threading.Lock()
        waiter.acquire()
        self._waiters.append(waiter)
        if self.count != seen:
            return True
        left = -1 if timeout is None else min(max(0.0, timeout), threading.TIMEOUT_MAX)
        if waiter.acquire(timeout=left):
            return True
        with suppress(ValueError):  # `notify` has just taken the list
            self._waiters.remove(waiter)
        return False
