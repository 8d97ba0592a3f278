"""What the clients of one process share: its count of forks, its open connections, and whether gRPC works.

An object that must not be used after a fork notes `forks` when it is created, and compares it later. That
needs no system call.

`check` and `check_clock` refuse a client at once, with the reason, in a process where it could only hang:
with eventlet's threads, or with a stopped clock. `_transport/connection/connection.py` calls both.
"""

from __future__ import annotations

import sys
import time
from types import BuiltinFunctionType
from typing import Any, Final
from weakref import WeakSet

from millpond._platform import system
from millpond.wire.errors import InvalidRequest

CLOCK_SET_SECONDS: Final = 1.0
"""If `time.time()` differs by more than this from the system's clock, a test library has changed it."""

forks = 0
"""The number of forks between the first process and this one."""
connections: WeakSet[Any] = WeakSet()
"""The open connections of this process. A forked child cannot use them."""
buffers: WeakSet[Any] = WeakSet()
"""The accumulators of producers. A send that finds room reserved checks nothing, so a fork releases that."""
has_used_grpc = False
"""Whether gRPC's core has run in this process, or in one from which it was forked."""
is_grpc_usable = True
"""Whether gRPC's core can be used. If not, links use `_transport/connection/http2/`.

It cannot if it had run before a fork, even if all clients were closed, since its threads may outlive them.
Nor can it under gevent, where those threads would wait for ever.
"""


def wall_clock_ahead_s() -> float:
    """Seconds by which the system's clock is ahead of `time.time()`. 0 unless a test library changed it."""
    ahead = system.wall_clock() - time.time()
    return ahead if abs(ahead) > CLOCK_SET_SECONDS else 0.0


def check() -> None:
    """Raise InvalidRequest if no client can work in this process. Under gevent, give up gRPC's core."""
    global is_grpc_usable  # noqa: PLW0603 - one per process, like the patch
    if sys.is_finalizing():
        raise InvalidRequest(reason="a client cannot be opened while the program is exiting")
    if (eventlet := sys.modules.get("eventlet.patcher")) and eventlet.is_monkey_patched("thread"):
        raise InvalidRequest(
            reason="eventlet has patched the standard library, so gRPC's threads would wait for ever; use "
            "monkey_patch(thread=False), gevent, or a process without eventlet"
        )
    if is_green():
        is_grpc_usable = False
    elif is_green("select"):
        raise InvalidRequest(reason="gevent has patched select and not threads; patch both, or neither")


def is_green(module: str = "threading") -> bool:
    """Whether gevent has patched a module."""
    monkey = sys.modules.get("gevent.monkey")
    return bool(monkey and monkey.is_module_patched(module))


def check_clock(loop_time: float) -> None:
    """Raise InvalidRequest if the event loop's clock has stopped, since timeouts would never end."""
    if isinstance(time.monotonic, BuiltinFunctionType):
        return  # no library has replaced the clock
    # The loop follows the replaced clock, and not the system's.
    if abs(loop_time - time.monotonic()) < CLOCK_SET_SECONDS < abs(loop_time - system.monotonic()):
        raise InvalidRequest(
            reason="a test library has stopped the clock of this event loop, so timeouts never end; with "
            "freezegun, use freeze_time(…, real_asyncio=True)"
        )


def _after_fork() -> None:
    global forks, is_grpc_usable  # noqa: PLW0603 - one per process, like the fork itself
    forks += 1
    is_grpc_usable = is_grpc_usable and not has_used_grpc
    if connections:
        # Freeing the connections would run gRPC's core, and unregister sockets from a selector that the
        # parent shares.
        system.never_free(list(connections))
    connections.clear()
    for buffer in buffers:
        buffer.release_reservations()


system.at_fork(after_in_child=_after_fork)
