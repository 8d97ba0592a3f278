"""Sees the timers that a body sets on its event loop.

Every timeout and sleep, of whatever library, ends in the loop's `call_at` or `call_later`. asyncio has no
hook there, so this module wraps the two on the loop's object. A timer is the body's if its context has the
job, outside any call of a step. All other timers pass unchanged.

A timer that has run beside a call is queued in `Timers` when it is due. The body's other timers just fire,
unless they would overtake a queued one. `create_task` is wrapped too, for `lineage`.

The loops of asyncio and uvloop can be wrapped. With one that cannot, the worker warns at its start.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing, contextmanager
from contextvars import Context, copy_context
from functools import partial
from itertools import count
from typing import Any, Final, NamedTuple, TypeVar
from weakref import WeakKeyDictionary, WeakValueDictionary

from millpond.tasks._raised import calling_job, running_job
from millpond.tasks._steps.replay.lineage import start_marked

T = TypeVar("T")

STALL_SECONDS: Final = 0.02
"""A timer that is due this late shows that the loop has stalled."""
TURNS_AFTER_STALL: Final = 8
"""Such a timer waits this many turns of the loop, in which new tasks reach their calls. One of no length
does not, since no stall changes its turn.
"""
ROUNDING_SECONDS: Final = 0.00237
"""Is added before a length is rounded, so that none that people write lies at the edge between two."""
_UNSEEN: Final = (
    "the timers of the event loop %s cannot be seen, so a timeout around a step may not expire again in a "
    "later pass. Use the loop of asyncio or uvloop, or `using(timeout=…)`"
)

_TIMEOUTS: Final = ("_on_timeout", "_handle_timeout", "_release_waiter", "_timeout", "cancel")
"""The callbacks of the timeouts of asyncio and anyio, and of `call_later(seconds, task.cancel)`."""
_log: Final = logging.getLogger("millpond")


class Timer:
    """One timer of a body. The loop calls this object in place of the callback, in an empty context."""

    handle: asyncio.TimerHandle

    def __init__(
        self, timers: Timers, seconds: float, when: float, callback: partial[Any], context: Context | None
    ) -> None:
        self._timers = timers
        self.number = next(timers.numbers)
        self.seconds = max(0.0, seconds)
        self.when = when
        self.callback = callback
        self.context = copy_context() if context is None else context
        self.task = asyncio.current_task(timers.loop)
        self._ended_calls = timers.ended_calls
        """How many calls had ended when it was set."""
        self.has_fired = False

    @property
    def length(self) -> str:
        return f"{self.seconds + ROUNDING_SECONDS:.2f}"

    @property
    def kind(self) -> str:
        """The name of its callback. It is only ever compared with that of another timer."""
        return getattr(self.callback.func, "__qualname__", "")

    @property
    def is_timeout(self) -> bool:
        return self.kind.rpartition(".")[2] in _TIMEOUTS

    @property
    def is_running(self) -> bool:
        return not (self.has_fired or self.handle.cancelled())

    @property
    def has_run_beside_call(self) -> bool:
        return self._timers.begun_calls > self._ended_calls

    @property
    def has_outlived_call(self) -> bool:
        return self._timers.ended_calls > self._ended_calls

    def __call__(self) -> None:
        self._timers.note_due(self)

    def fire(self) -> None:
        """Run the callback now, which may be before its time."""
        loop = self._timers.loop
        self.has_fired = True
        self.handle.cancel()
        try:
            with _clock_at(loop, self.when):
                self.context.run(self.callback)
        except Exception as error:  # as the loop does
            loop.call_exception_handler({"message": f"Exception in {self.callback!r}", "exception": error})


@contextmanager
def _clock_at(loop: Any, when: float) -> Iterator[None]:
    """Let the loop's clock show at least this time, since the callback of anyio reads it."""
    clock = loop.time
    is_replaced = "time" in vars(loop)
    loop.time = lambda: max(when, clock())
    try:
        yield
    finally:
        if is_replaced:
            loop.time = clock
        else:
            del loop.time


class Timers:
    """The timers of one pass on the running loop, from now until `close`."""

    def __init__(self, job: object) -> None:
        self.job = job
        self.loop = asyncio.get_running_loop()
        self.numbers = count()
        self.begun_calls = 0
        self.ended_calls = 0
        self.on_due: Callable[[], None] | None = None
        """Is called when a timer is queued, and has to fire it. Without it, the timer fires at once."""
        self._due: deque[Timer] = deque()
        self._timers: WeakValueDictionary[int, Timer] | None = None
        """Made for the first timer. The loop lets go of a timer that is cancelled."""
        self._after_stall: list[Timer] = []
        self._wrapped = _wrapped_loops.get(self.loop) or _wrap(self.loop)
        self._wrapped.passes[id(job)] = self

    @staticmethod
    def of(job: object) -> Timers | None:
        """Return the timers of a job on the running loop, if they are watched."""
        wrapped = _wrapped_loops.get(asyncio.get_running_loop())
        return None if wrapped is None else wrapped.passes.get(id(job))

    def close(self) -> None:
        self._wrapped.passes.pop(id(self.job), None)

    def end_body(self) -> None:
        """Note that further timers of this task are not the body's. Those of its branches still are."""
        calling_job.set(self.job)

    def add(self, timer: Timer, handle: asyncio.TimerHandle) -> asyncio.TimerHandle:
        timer.handle = handle
        if self._timers is None:
            self._timers = WeakValueDictionary()
        self._timers[timer.number] = timer
        return handle

    def running(self) -> list[Timer]:
        """Return the timers that have not fired and are not cancelled, the oldest first."""
        if self._timers is None:
            return []
        return [timer for timer in self._timers.values() if timer.is_running]

    @property
    def are_seen(self) -> bool:
        return bool(self._wrapped.kinds_of_sleep)

    def is_sleep(self, timer: Timer) -> bool:
        return timer.kind in self._wrapped.kinds_of_sleep

    def begin_call(self) -> object:
        """Note the start of a call, whose timers are not the body's. Returns the argument for `end_call`."""
        self.begun_calls += 1
        outer_job = calling_job.get()
        calling_job.set(self.job)
        return outer_job

    def end_call(self, outer_job: object) -> None:
        calling_job.set(outer_job)  # not `reset`, since the collector may close a call in another context
        self.ended_calls += 1

    def note_due(self, timer: Timer) -> None:
        if not timer.is_running:
            return
        if self._after_stall:
            self._after_stall.append(timer)
        elif timer.has_run_beside_call or self.first_due():
            self._due.append(timer)
            (self.on_due or self.fire_due)()
        elif timer.seconds and self.loop.time() - timer.when > STALL_SECONDS:
            self._after_stall.append(timer)
            self._catch_up(TURNS_AFTER_STALL)
        else:
            timer.has_fired = True
            timer.context.run(timer.callback)

    def first_due(self) -> Timer | None:
        """Return the first queued timer that is still to fire."""
        while self._due and not self._due[0].is_running:
            self._due.popleft()
        return self._due[0] if self._due else None

    def fire_due(self) -> None:
        while timer := self.first_due():
            timer.fire()

    def _catch_up(self, turns: int) -> None:
        if turns:
            self.loop.call_soon(self._catch_up, turns - 1, context=Context())
            return
        self._due += self._after_stall
        self._after_stall.clear()
        (self.on_due or self.fire_due)()


class _WrappedLoop(NamedTuple):
    passes: WeakValueDictionary[int, Timers]
    """By the `id` of the job."""
    kinds_of_sleep: list[str]
    """The kinds of the timers that `asyncio.sleep` sets. Empty if the loop's timers cannot be seen."""


_wrapped_loops: Final = WeakKeyDictionary[asyncio.AbstractEventLoop, _WrappedLoop]()


def _wrap(loop: Any) -> _WrappedLoop:
    """Wrap the running loop's methods, and try one timer."""
    wrapped = _wrapped_loops[loop] = _WrappedLoop(WeakValueDictionary(), [])
    plain_call_at = loop.call_at
    plain_call_later = loop.call_later
    plain_create_task = loop.create_task

    def timers_for(context: Context | None) -> Timers | None:
        job = running_job.get() if context is None else context.get(running_job)
        if job is None:
            return None
        caller = calling_job.get() if context is None else context.get(calling_job)
        return None if caller is job else wrapped.passes.get(id(job))

    def call_at(when: float, callback: Any, *args: Any, context: Context | None = None) -> Any:
        timers = timers_for(context)
        if timers is None:
            return plain_call_at(when, callback, *args, context=context)
        timer = Timer(timers, when - loop.time(), when, partial(callback, *args), context)
        return timers.add(timer, plain_call_at(when, timer, context=Context()))

    def call_later(delay: float, callback: Any, *args: Any, context: Context | None = None) -> Any:
        timers = timers_for(context)
        if timers is None:
            return plain_call_later(delay, callback, *args, context=context)
        timer = Timer(timers, delay, loop.time() + delay, partial(callback, *args), context)
        return timers.add(timer, plain_call_later(delay, timer, context=Context()))

    def create_task(coro: Any, **options: Any) -> Any:
        if timers_for(None) is None:
            return plain_create_task(coro, **options)
        return start_marked(plain_create_task, coro, **options)

    try:
        loop.create_task = create_task
        loop.call_at = call_at
        loop.call_later = call_later
    except (AttributeError, TypeError):
        return wrapped
    wrapped.kinds_of_sleep.extend(Context().run(_try_sleep))
    return wrapped


def _try_sleep() -> list[str]:
    """Begin a sleep as a body would, and return the kinds of the timers that are seen."""
    running_job.set(job := object())
    with closing(Timers(job)) as timers, closing(asyncio.sleep(60)) as sleep:
        sleep.send(None)
        return [timer.kind for timer in timers.running()]


def check_loop() -> None:
    """Log a warning if the timers of the running loop cannot be seen."""
    with closing(Timers(object())) as timers:
        if not timers.are_seen:
            _log.warning(_UNSEEN, type(timers.loop).__name__)


async def watched(job: object, body: Awaitable[T]) -> T:
    """Await a job's body, and see its timers."""
    with closing(Timers(job)):
        return await body
