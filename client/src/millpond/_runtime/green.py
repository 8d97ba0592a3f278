"""Support for the event loop in a process in which gevent has made threads greenlets.

The loop is a greenlet too, so a caller that waits for a lock blocks only its own greenlet. But asyncio knows
the running loop by the system's thread, which all greenlets share, and Django refuses queries while it sees a
running loop. So the loop is hidden from asyncio whenever another greenlet runs.

`own_loop.py` imports this module, and only in such a process.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from concurrent.futures import Executor, Future
from typing import Any, Final, TypeAlias

import gevent
import greenlet
from gevent.monkey import get_original
from gevent.selectors import GeventSelector

from millpond._platform import system
from millpond._runtime import process

_Seen: TypeAlias = tuple[asyncio.AbstractEventLoop | None, tuple[Any, ...]]
"""What a running loop sets in its thread: itself, and the hooks of asynchronous generators."""
_NOTHING: Final[_Seen] = None, (None, None)


def _swap(new: _Seen) -> _Seen:
    """Set the thread's running loop and its hooks for asynchronous generators, and return the
    previous ones.
    """
    old = asyncio._get_running_loop(), sys.get_asyncgen_hooks()  # noqa: SLF001 - it is there for event loops
    asyncio._set_running_loop(new[0])  # noqa: SLF001 - as above
    sys.set_asyncgen_hooks(*new[1])
    return old


class _Switches(get_original("threading", "local")):  # type: ignore[misc] # one for each thread of the system
    """Hides and shows the loop at every switch between greenlets.

    Doing so only where the loop waits is not enough: a log handler or a lock can cause a switch in the middle
    of a callback.
    """

    def __init__(self) -> None:
        self.hidden: dict[object, _Seen] = {}
        """For each greenlet that runs a loop, the state that is put aside now: the other greenlets' while the
        loop's greenlet runs, and the loop's own while they run.
        """
        self.next: Callable[[str, Any], object] | None = greenlet.settrace(self.trace)
        """The tracer that was installed before this one."""

    def trace(self, event: str, origin_and_target: Any) -> None:
        for each in origin_and_target:
            if each in self.hidden:
                self.hidden[each] = _swap(self.hidden[each])
        if self.next is not None:
            self.next(event, origin_and_target)


_switches: Final = _Switches()


class Selector(GeventSelector):  # type: ignore[misc] # gevent has no types
    """Lets other greenlets run while the loop waits."""

    def __init__(self) -> None:
        super().__init__()
        self._forks = process.forks

    def select(self, timeout: float | None = None) -> Any:
        me = greenlet.getcurrent()
        own = (asyncio.get_running_loop(), sys.get_asyncgen_hooks())
        ready = super().select(timeout)
        # Unlike a thread, a greenlet goes on in a forked child. The parent's loop must not run there, so this
        # one is parked for good.
        while self._forks != process.forks:
            self.close()  # its watchers would keep the child busy
            system.never_free(me)
            gevent.get_hub().switch()
        # greenlet drops a tracer in which a signal handler has raised. Install it again, and show this loop.
        if greenlet.gettrace() is None:
            greenlet.settrace(_switches.trace)
            _switches.hidden[me] = _NOTHING
            _swap(own)
        return ready


class Spawner(Executor):
    """An executor that gives each call a new greenlet.

    The idle greenlets of a pool would go on in a forked child, and fail there.
    """

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        def call() -> None:
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(function(*args, **kwargs))
                except Exception as error:  # raised in the caller
                    future.set_exception(error)

        future: Future[Any] = Future()
        spawn(call)
        return future


def run_hidden(run: Callable[[], None]) -> None:
    """Run a loop in this greenlet, unseen by the others."""
    me = greenlet.getcurrent()
    _switches.hidden[me] = _swap(_NOTHING)
    try:
        run()
    except (SystemExit, KeyboardInterrupt) as error:
        # A signal handler raises in whichever greenlet is running. Pass its exception to the main one.
        if me.parent is not None:
            hub = gevent.get_hub()
            hub.loop.run_callback(hub.parent.throw, error)
        raise
    finally:
        _swap(_switches.hidden.pop(me))


def spawn(function: Callable[[], None]) -> Any:
    """Start a greenlet, without a switch.

    `Thread.start` would let other greenlets run. Those could pass a lock that the caller holds, if it was
    made before gevent's patch.
    """
    return gevent.spawn(function)
