"""The event loop for a process in which gevent has made threads greenlets. Only such a process imports this.

The loop is a greenlet too, so the locks on which callers wait block only those. But asyncio knows the running
loop by the system's thread, and Django refuses queries while it sees one. So the loop is put away whenever
another greenlet runs.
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

from millpond import _system
from millpond._runtime import process

_Seen: TypeAlias = tuple[asyncio.AbstractEventLoop | None, tuple[Any, ...]]
"""What a running loop sets in its thread: itself, and the hooks of asynchronous generators."""
_NOTHING: Final[_Seen] = None, (None, None)


def _swap(new: _Seen) -> _Seen:
    old = asyncio._get_running_loop(), sys.get_asyncgen_hooks()  # noqa: SLF001 - it is there for event loops
    asyncio._set_running_loop(new[0])  # noqa: SLF001 - as above
    sys.set_asyncgen_hooks(*new[1])
    return old


class _Switches(get_original("threading", "local")):  # type: ignore[misc] # one for each thread of the system
    """Follows all switches, since a log handler or a lock can cause one in the middle of a callback."""

    def __init__(self) -> None:
        self.hidden: dict[object, _Seen] = {}
        """By the greenlet of a loop: what others see while it runs, and what it sees while they do."""
        self.next: Callable[[str, Any], object] | None = greenlet.settrace(self.trace)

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
        while self._forks != process.forks:  # unlike a thread, a greenlet goes on in a forked child
            self.close()  # its watchers would keep the child busy
            _system.never_free(me)
            gevent.get_hub().switch()
        if greenlet.gettrace() is None:  # greenlet drops a tracer in which a signal's handler has raised
            greenlet.settrace(_switches.trace)
            _switches.hidden[me] = _NOTHING
            _swap(own)
        return ready


class Spawner(Executor):
    """Gives each call a greenlet. A pool's idle ones would go on in a forked child, and fail there."""

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        def call() -> None:
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(function(*args, **kwargs))
                except Exception as error:  # it is the caller's, and raised there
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
    except (SystemExit, KeyboardInterrupt) as error:  # a signal's handler runs in whichever greenlet does
        if me.parent is not None:
            hub = gevent.get_hub()
            hub.loop.run_callback(hub.parent.throw, error)
        raise
    finally:
        _swap(_switches.hidden.pop(me))


def spawn(function: Callable[[], None]) -> Any:
    """Start a greenlet. `Thread.start` would let others run, past a lock that was made before the patch."""
    return gevent.spawn(function)
