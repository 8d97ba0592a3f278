"""Tries several addresses so that a silent one delays the others only for a moment.

The next attempt begins when the previous one has failed or has had its head start, as in "happy eyeballs"
(RFC 8305). `frame_socket.py` races a host's addresses so, and the SDK's `_transport/` races brokers and
tunnels.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Final, TypeVar

HEAD_START_SECONDS: Final = 0.25
"""How long an attempt runs before the next begins beside it. Most succeed by then, and spare the others."""
SPREAD_SECONDS_MAX: Final = 1.0
"""All attempts begin within this time, however many there are, so that the last has time left too."""
HANDSHAKE_SECONDS_MAX: Final = 10.0
"""How long a handshake may take if no call is waiting for it. Brokers allow as much."""

A = TypeVar("A")
T = TypeVar("T")


async def race(
    addresses: Sequence[A],
    attempt: Callable[[A], Coroutine[Any, Any, T | None]],
    discard: Callable[[T], object] = lambda _result: None,
) -> T | None:
    """Return the result of the first attempt that succeeds, or None once all have failed.

    An attempt fails by returning None, which begins the next at once. What it raises ends the race. The
    losers are cancelled, and `discard` gets each result that is not returned. The caller sets the time limit.
    """
    if len(addresses) == 1:
        return await attempt(addresses[0])
    running: list[asyncio.Task[None]] = []
    results: list[T] = []

    async def run(address: A) -> None:
        if (result := await attempt(address)) is not None:
            results.append(result)

    try:
        try:
            waiting = list(reversed(addresses))
            while not results and (waiting or running):
                if waiting:
                    running.append(asyncio.Task(run(waiting.pop()), name="millpond-race"))  # ended below
                seconds = min(HEAD_START_SECONDS, SPREAD_SECONDS_MAX / len(addresses)) if waiting else None
                await asyncio.wait(running, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
                for task in [task for task in running if task.done()]:
                    running.remove(task)
                    if task.cancelled() or not isinstance(task.exception(), Exception | None):
                        # The program has cancelled or interrupted the attempt. Its Ctrl-C has left the event
                        # loop already, and must not be raised twice.
                        raise asyncio.CancelledError
                    task.result()
        finally:
            for task in running:
                task.cancel()
            await asyncio.gather(*running, return_exceptions=True)
        return results.pop(0) if results else None
    finally:
        for result in results:
            discard(result)
