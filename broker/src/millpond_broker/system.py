"""The broker's interface to the operating system: clocks, and threads for blocking calls.

The broker's parts depend on the protocols `Clock` and `Blocking`. `app` passes in the real `SystemClock` and
`DiskThread`, and the simulator its own.
"""

from __future__ import annotations

import asyncio
import queue
import threading
import time
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from contextvars import Context
from functools import partial
from typing import Any, Final, Protocol, TypeVar

from millpond.wire.uptime import Uptime
from millpond_broker.core.cluster.clocks import SKEW_MS_MAX, ClockReport, ClusterTime, Correction
from millpond_broker.platforms import COUNTS_SUSPEND, WakeupPipe, name_thread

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
    """The clocks of a read-only broker (`stopped`). They run as usual, but make `chore` skip its work."""


def is_idle(clock: Clock) -> bool:
    """Whether the broker with this clock is read-only, so that it has no producers, consumers or workers."""
    return isinstance(clock.machine if isinstance(clock, ClusterClock) else clock, IdleClock)


async def chore(clock: Clock, work: Callable[[], Awaitable[None]]) -> None:
    """Run a background task that deletes, produces or sends something without a request. A broker with an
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
        self.uptime: Final = Uptime()
        """When this broker has served. Rules that take something for abandoned count only that time."""
        self._correction = Correction(self.own_ms(), self.steady_ms(), is_alone=is_alone)
        self._behind: tuple[int, int] | None = None
        """The earliest and the latest time that the machine's clock has shown while it was behind the
        cluster's, since the last `take_times_behind`.
        """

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

    def note_uptime(self, *, is_serving: bool) -> None:
        """Count the time since the last call as uptime, if the broker was serving then."""
        self.uptime.note(self.now_ms(), int(self.monotonic() * 1000), is_serving=is_serving)

    def calendar_ms(self, uptime_ms: int) -> int:
        """Return how much calendar time the last `uptime_ms` of uptime span, with the outages among them."""
        return max(uptime_ms, self.now_ms() - self.uptime.time_before(uptime_ms))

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
        behind = self._behind
        self._behind = None
        self.report()
        return None if behind is None else range(behind[0] - SKEW_MS_MAX, behind[1] + SKEW_MS_MAX)

    def adjust(self, time: ClusterTime | None) -> None:
        """Adjust this clock to the cluster's time from the controller, as `Correction.adjust`."""
        self._correction.adjust(time, self.own_ms(), self.steady_ms())


class Blocking(Protocol):
    """Runs blocking calls off the event loop, as many at a time as it has threads."""

    async def run(self, call: Callable[[], T]) -> T:
        """Return or raise what `call()` does. If the caller is cancelled, the cancellation is delivered only
        after `call()` has ended, so that nothing still uses the objects that it works on.
        """


class DiskThread:
    """Runs blocking calls in a thread of its own, or concurrently in several. Implements `Blocking`.

    Every sync comes through here. An executor of the standard library would take twice the CPU time for each
    call.
    """

    def __init__(self, name: str, threads: int = 1) -> None:
        self._name = name
        self._threads_max = threads
        self._threads: dict[threading.Thread, _Inbox] = {}
        self._lock = threading.Lock()
        """Guards `_idle` and `_waiting`. At least one of the two is always empty."""
        self._idle: list[_Inbox] = []
        """The inboxes of the threads without a call. The thread that became idle last gets the next call,
        since its memory is still in the processor's cache.
        """
        self._waiting: deque[_ThreadCall] = deque()
        """The calls for which no thread is free."""
        self._ended: deque[_ThreadCall] = deque()
        """The finished calls whose `then` has yet to run on the event loop."""
        self._wakeup_pipe = WakeupPipe()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._is_closed = False

    async def run(self, call: Callable[[], T]) -> T:
        """Run `call` in a thread and return its result, as `Blocking.run`."""
        ended = asyncio.Event()
        made = self.start(call, lambda _: ended.set())
        await _despite_cancellation(ended)
        if made.error is not None:
            raise made.error
        return made.result  # type: ignore[no-any-return]  # it is what `call` returned

    def start(
        self, call: Callable[[], object], then: Callable[[_ThreadCall], None], block_seconds: float = 0.0
    ) -> _ThreadCall:
        """Run `call` in a thread, and afterwards `then` on the event loop. `then` must not raise.

        For `block_seconds`, see `Calls.start`.
        """
        assert not self._is_closed, "whoever needs the disk ends before this"
        if (loop := asyncio.get_running_loop()) is not self._loop:
            self._loop = loop
            # An empty context, so that the reader does not keep the context variables of this caller.
            Context().run(loop.add_reader, self._wakeup_pipe.descriptor, self._on_wakeup)
        made = _ThreadCall(call, then, is_blocking=block_seconds > 0)
        if not self._idle and len(self._threads) < self._threads_max:
            self._add_thread()
        with self._lock:
            if self._idle:
                self._idle.pop().put(made)
            else:
                self._waiting.append(made)
        if block_seconds and made.block(block_seconds):
            then(made)
        return made

    def _add_thread(self) -> None:
        inbox = _Inbox()
        name = f"{self._name}_{len(self._threads)}"
        thread = threading.Thread(target=self._work, args=(inbox,), name=name, daemon=True)
        thread.start()
        self._threads[thread] = inbox
        self._idle.append(inbox)

    def _on_wakeup(self) -> None:
        self._wakeup_pipe.clear()
        for _ in range(len(self._ended)):
            made = self._ended.popleft()
            made.then(made)

    def close(self) -> None:
        """Wait for running calls and end the threads."""
        if self._is_closed:
            return
        self._is_closed = True
        for inbox in self._threads.values():
            inbox.put(None)
        for thread in self._threads:
            thread.join()
        if self._loop is not None and not self._loop.is_closed():
            self._loop.remove_reader(self._wakeup_pipe.descriptor)
            self._on_wakeup()
        self._wakeup_pipe.close()

    def _work(self, inbox: _Inbox) -> None:
        """Run calls until the inbox has None. This is the body of a thread."""
        name_thread(self._name)
        made = inbox.get()
        while made is not None:
            made.carry_out()
            with self._lock:
                if (following := self._waiting.popleft() if self._waiting else None) is None:
                    self._idle.append(inbox)
            if not made.unblock():
                self._ended.append(made)
                self._wakeup_pipe.wake()
            del made  # do not keep its objects alive until the next call
            made = following or inbox.get()
            del following


class _ThreadCall:
    """A call that a thread carries out."""

    __slots__ = ("_call", "_done", "_token", "error", "result", "then")

    def __init__(
        self, call: Callable[[], object], then: Callable[[_ThreadCall], None], *, is_blocking: bool
    ) -> None:
        self._call = call
        self.then = then
        self._token = {True: True} if is_blocking else {}
        """Settles the race between the end of the call and the time-out of `block`: only one side can pop it.

        If the thread pops it, the caller of `block` gets the result. If `block` pops it, `block` has given
        up, and the result goes through the event loop. It is empty from the start if nobody blocks.
        """
        self._done = threading.Lock()
        self._done.acquire()
        self.result: Any = None
        self.error: BaseException | None = None

    def carry_out(self) -> None:
        """Run the call, on the disk thread."""
        try:
            self.result = self._call()
        except BaseException as error:  # raised where the call was made
            self.error = error

    def unblock(self) -> bool:
        """Wake the caller that waits in `block`. Runs on the disk thread. Return False if nobody waits
        there.
        """
        if is_blocking := self._token.pop(True, False):
            self._done.release()
        return is_blocking

    def block(self, seconds: float) -> bool:
        """Block the calling thread until the call has ended, for at most `seconds`. Return whether it has
        ended.
        """
        return self._done.acquire(timeout=seconds) or not self._token.pop(True, False)


_Inbox = queue.SimpleQueue[_ThreadCall | None]
"""Gives a thread its next call. None ends it."""


async def _despite_cancellation(event: asyncio.Event) -> None:
    """Wait for the event. A cancellation is delivered only afterwards."""
    cancelled: asyncio.CancelledError | None = None
    while not event.is_set():
        try:
            await event.wait()
        except asyncio.CancelledError as error:
            cancelled = error
    if cancelled is not None:
        raise cancelled


class Calls:
    """Lets callbacks of the event loop start blocking calls, without a task for each call.

    The task that executes `run` owns the calls: it raises their errors, and waits for them before it ends.
    """

    def __init__(self, blocking: Blocking) -> None:
        self.blocking = blocking
        self._tasks: asyncio.TaskGroup | None = None
        self._failure: asyncio.Future[None]
        self._running = 0
        self._all_ended: asyncio.Event | None = None

    @property
    def is_open(self) -> bool:
        """Whether calls may be started."""
        return self._tasks is not None and not self._failure.done()

    async def run(self, *chores: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Accept calls until cancelled, until a call raises, or until `fail` is called. Running calls are
        finished before this returns. The `chores` run as tasks meanwhile.
        """
        self._failure = asyncio.get_running_loop().create_future()
        try:
            async with asyncio.TaskGroup() as self._tasks:
                for work in chores:
                    self._tasks.create_task(work())
                await self._failure
        finally:
            self._tasks = None
            if self._running:
                self._all_ended = asyncio.Event()
                await _despite_cancellation(self._all_ended)

    def start(self, call: Callable[[], T], then: Callable[[T], None], block_seconds: float = 0.0) -> None:
        """Run `call` off the event loop, and afterwards `then` on the event loop with the result.

        For up to `block_seconds`, the event loop may stand still and wait for the call, which costs less than
        being woken. If the call takes longer, the loop goes on, and `then` runs later.
        """
        assert self._tasks is not None, "it is open"
        if isinstance(self.blocking, DiskThread):
            self._running += 1
            self.blocking.start(call, partial(self._ended, then), block_seconds)
        else:
            self._tasks.create_task(self._in_task(call, then))

    def fail(self, error: BaseException) -> None:
        """Let `run` raise this error of a callback."""
        if not self._failure.done():
            self._failure.set_exception(error)

    def _ended(self, then: Callable[[Any], None], made: _ThreadCall) -> None:
        self._running -= 1
        try:
            then(made.result) if made.error is None else self.fail(made.error)
        except Exception as error:  # a callback of the event loop: raised by `run`, in the owner's task
            self.fail(error)
        if self._all_ended is not None and not self._running:
            self._all_ended.set()

    async def _in_task(self, call: Callable[[], T], then: Callable[[T], None]) -> None:
        """Run a call on a `Blocking` that is no `DiskThread`, such as the simulator's.

        `then` gets the result of a finished call even if this task was cancelled meanwhile.
        """
        results: list[T] = []
        try:
            await self.blocking.run(lambda: results.append(call()))
        finally:
            for result in results:
                then(result)


async def until_stopped(stopping: asyncio.Event, waiting: Awaitable[T]) -> T | None:
    """Return the result of `waiting`, or cancel it and return None if `stopping` is set first."""

    async def wait() -> T:
        return await waiting

    # This function owns the two tasks: both have ended when it returns.
    task = asyncio.Task(wait())
    stop = asyncio.Task(stopping.wait())
    try:
        await asyncio.wait((task, stop), return_when=asyncio.FIRST_COMPLETED)
    finally:
        stop.cancel()
        was_stopped = not task.done() and task.cancel()
        await asyncio.wait((task, stop))
    return None if was_stopped and task.cancelled() else task.result()
