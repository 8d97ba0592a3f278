"""The broker's interface to the operating system: clocks and threads. The simulator replaces it."""

from __future__ import annotations

import asyncio
import queue
import threading
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final, Protocol, TypeVar

from millpond_broker.core.cluster.clocks import SKEW_MS_MAX, ClockReport, ClusterTime, Correction
from millpond_broker.platforms import COUNTS_SUSPEND

T = TypeVar("T")


class Clock(Protocol):
    """Wall-clock time, and monotonic time with and without the time that the machine was suspended."""

    def now_ms(self) -> int:
        """Return the milliseconds since 1970 in UTC."""

    def monotonic(self) -> float:
        """Return seconds since an arbitrary point."""

    def boottime(self) -> float:
        """Return seconds since an arbitrary point, including suspended time (rule 39)."""


class SystemClock:
    """The clocks of the machine."""

    def now_ms(self) -> int:
        return time.time_ns() // 1_000_000

    monotonic = staticmethod(time.perf_counter)
    boottime = staticmethod(partial(time.clock_gettime, COUNTS_SUSPEND))


class IdleClock(SystemClock):
    """The clocks of a read-only broker. They run as usual, but no `chore` is ever done."""


def is_idle(clock: Clock) -> bool:
    """Whether the broker with this clock is read-only, so that it has no producers, consumers or workers."""
    return isinstance(clock.machine if isinstance(clock, ClusterClock) else clock, IdleClock)


async def chore(clock: Clock, work: Callable[[], Awaitable[None]]) -> None:
    """Run a background task that deletes, posts or sends something without a request. A broker with an
    `IdleClock` runs no such task.
    """
    if not is_idle(clock):
        await work()


class ClusterClock:
    """A `Clock` whose wall-clock time is the cluster's instead of the machine's (rule 45)."""

    def __init__(self, machine: Clock, *, is_alone: bool) -> None:
        self.machine: Final = machine
        self.is_alone: Final = is_alone
        self.own_ms: Final = machine.now_ms
        """The machine's wall clock."""
        self.monotonic: Final = machine.monotonic
        self.boottime: Final = machine.boottime
        self._correction = Correction(self.own_ms(), self.steady_ms(), is_alone=is_alone)
        self._behind: tuple[int, int] | None = None

    def steady_ms(self) -> int:
        """Return the time on a clock that never jumps."""
        return int(self.boottime() * 1000)

    def now_ms(self) -> int:
        return self._correction.read(self.own_ms(), int(self.boottime() * 1000))

    def retention_ms(self) -> int:
        """Return the time to use for deleting records by age: the earlier of the cluster's and the machine's
        time, and 0 while the cluster's time is in doubt.
        """
        now_ms = min(self.now_ms(), self.own_ms())
        return 0 if self.is_in_doubt() else now_ms

    def is_in_doubt(self) -> bool:
        """Whether no majority has confirmed the time, or it has just jumped ahead."""
        self.now_ms()  # notices a jump
        return not self._correction.is_confirmed or self.held_ms() > 0

    def held_ms(self) -> int:
        """Return how much longer deletions are suspended after a jump of the cluster's time."""
        return self._correction.held_ms(self.steady_ms())

    def report(self) -> ClockReport:
        """Return the report on this clock that goes into a heartbeat."""
        report = self._correction.report(self.own_ms(), self.steady_ms())
        if report.correction_ms > 0:
            first, last = self._behind or (report.own_ms, report.own_ms)
            self._behind = min(first, report.own_ms), max(last, report.own_ms)
        return report

    def take_times_behind(self) -> range | None:
        """Return the range of times that the machine's clock has shown while it was behind, since the last
        call. Files that were written then seem older than they are.
        """
        behind, self._behind = self._behind, None
        self.report()
        return None if behind is None else range(behind[0] - SKEW_MS_MAX, behind[1] + SKEW_MS_MAX)

    def told(self, time: ClusterTime | None) -> None:
        """Adjust this clock to the cluster's time from the controller, as `Correction.told`."""
        self._correction.told(time, self.own_ms(), self.steady_ms())


class Blocking(Protocol):
    """Runs blocking calls off the event loop, one after another."""

    async def run(self, call: Callable[[], T]) -> T:
        """Return or raise what `call()` does. If the caller is cancelled, the cancellation is delivered only
        after `call()` has ended, so that nothing still uses the objects that it works on.
        """


class DiskThread:
    """Runs blocking calls in a thread of its own, or concurrently in several.

    Every sync comes through here. An executor of the standard library takes twice the CPU time for each call.
    """

    def __init__(self, name: str, threads: int = 1) -> None:
        self._name = name
        self._threads_max = threads
        self._threads: list[threading.Thread] = []
        self._calls: queue.SimpleQueue[_ThreadCall | None] = queue.SimpleQueue()
        """None ends a thread."""
        self._running = 0
        self._is_closed = False

    async def run(
        self, call: Callable[[], T], then: Callable[[T], None] | None = None, block_seconds: float = 0.0
    ) -> T:
        """Run `call` in a thread and return its result, as `Blocking.run`. For the other arguments see
        `run_then`.
        """
        assert not self._is_closed, "whoever needs the disk ends before this"
        if self._running >= len(self._threads) < self._threads_max:
            thread = threading.Thread(target=self._work, name=f"{self._name}_{self._running}", daemon=True)
            self._threads.append(thread)
            thread.start()
        made = _ThreadCall(call, then, asyncio.get_running_loop(), is_blocking=block_seconds > 0)
        self._running += 1
        self._calls.put(made)
        try:
            if not (block_seconds and made.block(block_seconds)):
                await made.over()
        finally:
            self._running -= 1
        if made.error is not None:
            raise made.error
        return made.result  # type: ignore[no-any-return]  # it is what `call` returned

    def close(self) -> None:
        """Wait for running calls and end the threads."""
        self._is_closed = True
        for _ in self._threads:
            self._calls.put(None)
        for thread in self._threads:
            thread.join()

    def _work(self) -> None:
        while (call := self._calls.get()) is not None:
            call.carry_out()
            del call  # do not keep its objects alive until the next call


async def run_then(
    blocking: Blocking, call: Callable[[], T], then: Callable[[T], None], block_seconds: float = 0.0
) -> None:
    """Run `call` off the event loop, and then run `then` on the event loop with the result, also if the
    caller is cancelled meanwhile. Raises what either raises.

    For up to `block_seconds`, the event loop may stand still and wait for the call, which costs less than
    being woken. A call that hangs holds it up no longer.
    """
    if isinstance(blocking, DiskThread):
        await blocking.run(call, then, block_seconds)  # one event loop iteration earlier than the code below
        return
    results: list[T] = []
    try:
        await blocking.run(lambda: results.append(call()))
    finally:
        for result in results:
            then(result)


class _ThreadCall:
    """A call that a thread carries out, and the task that waits for it."""

    __slots__ = ("_call", "_done", "_is_over", "_loop", "_then", "_token", "_waiter", "error", "result")

    def __init__(
        self,
        call: Callable[[], object],
        then: Callable[[Any], None] | None,
        loop: asyncio.AbstractEventLoop,
        *,
        is_blocking: bool,
    ) -> None:
        self._call = call
        self._then = then
        self._loop = loop
        self._is_over = False
        self._token = {True: True} if is_blocking else {}
        """Whoever pops it decides: the thread that `block` gets the result, `block` that it has given up."""
        self._done = threading.Lock()
        self._done.acquire()
        self._waiter: asyncio.Future[None] | None = None
        self.result: Any = None
        self.error: BaseException | None = None

    def carry_out(self) -> None:
        """Run the call, on the disk thread."""
        try:
            self.result = self._call()
        except BaseException as error:  # raised where the call was made
            self.error = error
        if self._token.pop(True, False):
            self._done.release()
            return
        with suppress(RuntimeError):  # the event loop is closed, so nobody waits
            self._loop.call_soon_threadsafe(self._finish)

    def block(self, seconds: float) -> bool:
        """Wait for the call without the event loop. Return whether it has ended within `seconds`."""
        if not self._done.acquire(timeout=seconds) and self._token.pop(True, False):
            return False
        self._finish()
        return True

    def _finish(self) -> None:
        if self._then is not None and self.error is None:
            try:
                self._then(self.result)
            except Exception as error:  # raised where the call was made
                self.error = error
        self._is_over = True
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    async def over(self) -> None:
        """Wait for the end of the call, even if the waiting task is cancelled meanwhile."""
        cancelled: asyncio.CancelledError | None = None
        while not self._is_over:
            self._waiter = self._loop.create_future()
            try:
                await self._waiter
            except asyncio.CancelledError as error:
                cancelled = error
        if cancelled is not None:
            raise cancelled


async def until_stopped(stopping: asyncio.Event, waiting: Awaitable[T]) -> T | None:
    """Return the result of `waiting`, or cancel it and return None if `stopping` is set first."""

    async def wait() -> T:
        return await waiting

    # This function owns the two tasks: both have ended when it returns.
    task, stop = asyncio.Task(wait()), asyncio.Task(stopping.wait())
    try:
        await asyncio.wait((task, stop), return_when=asyncio.FIRST_COMPLETED)
    finally:
        stop.cancel()
        was_stopped = not task.done() and task.cancel()
        await asyncio.wait((task, stop))
    return None if was_stopped and task.cancelled() else task.result()
