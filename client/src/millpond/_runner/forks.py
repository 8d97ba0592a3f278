"""Keeps a forked process from inheriting the connections of clients and the signal handling of a worker.

- If the child kept the connections open, brokers would not notice the parent's death.
- If it kept the signal handling, a SIGTERM to the child would end the parent's worker: both would share the
  socket by which the event loop hears of signals.

Importing this module installs the hooks, and `_transport/connection/channel.py` does so for every client.
Workers run inside `guarded`, and the owners of other sockets wrap them in `private`.

The parent's clients work after a fork. In the child they raise ForkedClient, and closing them does nothing.
gRPC's library does not survive a fork, so if the parent has ever connected, a new client in the child speaks
gRPC in Python, on its event loop. A child of an asyncio program should end with `os._exit`.
"""

from __future__ import annotations

import os
import signal
import socket
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import lru_cache, partial
from typing import Any, Final

from millpond._platform import system
from millpond._runtime import process
from millpond.wire.addresses import split_address

_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)

_guards: Final[dict[object, None]] = {}
"""One entry for each `guarded` block that is open."""
_private: Final[dict[socket.socket, None]] = {}
"""The sockets of the open `private` blocks."""
_forking: Final = threading.local()
"""What `_before_fork` leaves for the hooks after the fork. It is by thread, since several may fork
at once.
"""
_is_forked = False


@contextmanager
def guarded() -> Iterator[None]:
    """Within this block, forked children drop the worker's signal handlers."""
    _guards[key := object()] = None
    try:
        yield
    finally:
        _guards.pop(key, None)


@contextmanager
def private(own: socket.socket) -> Iterator[None]:
    """Children that are forked in this block do not get this socket."""
    _private[own] = None
    try:
        yield
    finally:
        _private.pop(own, None)


def is_forked() -> bool:
    """Whether this process was forked from one in which a worker runs."""
    return _is_forked


@lru_cache(maxsize=1000)
def _resolve_address(address: str) -> frozenset[tuple[str, int]]:
    try:
        found = socket.getaddrinfo(*split_address(address), type=socket.SOCK_STREAM)
    except OSError:
        return frozenset()
    return frozenset((str(peer[0]), int(peer[1])) for *_, peer in found)


def _before_fork() -> None:
    """Note the brokers' addresses, and block the signals if a worker runs."""
    _forking.blocked = None
    links = [link for each in list(process.connections) for link in list(each.links.values())]
    addresses = {address for link in links for address in (link.address, link.direct_address)}
    _forking.brokers = frozenset().union(*map(_resolve_address, addresses))
    if _guards:
        _forking.blocked = ExitStack()  # until the child has its own handlers
        _forking.blocked.enter_context(system.signals_blocked(_SIGNALS))


def _restore_signal_mask() -> None:
    if getattr(_forking, "blocked", None) is not None:
        _forking.blocked.close()


def _after_fork_in_child() -> None:
    """Restore the default signal handlers if a worker ran, and take the inherited sockets away."""
    global _is_forked  # noqa: PLW0603 - one per process, like the fork itself
    try:
        if getattr(_forking, "blocked", None) is not None:
            _is_forked = True
            _guards.clear()
            signal.set_wakeup_fd(-1)
            if _is_library_signal_handler(signal.getsignal(signal.SIGTERM)):
                signal.signal(signal.SIGTERM, signal.SIG_DFL)
            if _is_library_signal_handler(signal.getsignal(signal.SIGINT)):
                signal.signal(signal.SIGINT, signal.default_int_handler)
        brokers: frozenset[tuple[str, int]] = getattr(_forking, "brokers", frozenset())
        if inherited := [*(each.fileno() for each in _private), *_sockets_connected_to(brokers)]:
            _redirect_to_devnull(inherited)
        _private.clear()
    finally:
        _restore_signal_mask()


def _is_library_signal_handler(handler: Callable[..., Any] | int | None) -> bool:
    """Whether a signal handler belongs to a worker or an event loop, and not to the program."""
    while isinstance(handler, partial):
        handler = handler.func
    return str(getattr(handler, "__module__", "")).partition(".")[0] in ("millpond", "asyncio", "uvloop")


def _sockets_connected_to(peers: frozenset[tuple[str, int]]) -> list[int]:
    """Return the descriptors of all sockets connected to these peers. gRPC does not expose its own."""
    found = []
    for descriptor in system.open_descriptors() if peers else ():
        with suppress(OSError):
            opened = system.wrap_descriptor(descriptor)
            try:
                peer = opened.getpeername()
            finally:
                opened.detach()
            if isinstance(peer, tuple) and (str(peer[0]).removeprefix("::ffff:"), peer[1]) in peers:
                found.append(descriptor)
    return found


def _redirect_to_devnull(descriptors: Iterable[int]) -> None:
    """Point the descriptors at /dev/null. Closing them would free numbers that owners may still close."""
    nothing = os.open(os.devnull, os.O_RDWR)
    for descriptor in descriptors:
        with suppress(OSError):
            os.dup2(nothing, descriptor, inheritable=False)
    os.close(nothing)


system.at_fork(before=_before_fork, after_in_parent=_restore_signal_mask, after_in_child=_after_fork_in_child)
