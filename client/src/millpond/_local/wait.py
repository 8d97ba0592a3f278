"""Runs procedures that wait for processes, either blocking or in an event loop.

A procedure is a generator. It yields each `Wait`, and is sent whether the event came in time. It makes system
calls itself, but none that block for long.

This lets `process` and `start` be written once, for both blocking and asynchronous callers. They are run by
`testing/cluster.py` and `up/supervisor.py`.
"""

from __future__ import annotations

import asyncio
import selectors
import time
from collections.abc import Generator
from typing import NamedTuple, TypeVar

T = TypeVar("T")


class Wait(NamedTuple):
    """A request to wait until `descriptor` is readable or at end of file, at most until `until`."""

    descriptor: int | None
    until: float
    """A time of time.monotonic()."""


Steps = Generator[Wait, bool, T]
"""A procedure. It is sent True if the descriptor is readable, and False if the time is up."""


def run_blocking(steps: Steps[T]) -> T:
    """Run a procedure in this thread and return its result."""
    try:
        wait = next(steps)
        while True:
            try:
                arrived = _wait_readable(wait)
            except BaseException as error:  # such as an interrupt: the procedure cleans up
                steps.throw(error)
                raise
            wait = steps.send(arrived)
    except StopIteration as end:
        result: T = end.value
        return result


def _wait_readable(wait: Wait) -> bool:
    left = max(0.0, wait.until - time.monotonic())
    if wait.descriptor is None:
        time.sleep(left)
        return False
    with selectors.DefaultSelector() as selector:
        selector.register(wait.descriptor, selectors.EVENT_READ)
        return bool(selector.select(left))


async def run_async(steps: Steps[T]) -> T:
    """Run a procedure without blocking the event loop, and return its result."""
    try:
        wait = next(steps)
        while True:
            try:
                arrived = await _wait_readable_async(wait)
            except BaseException as error:  # such as a cancellation: the procedure cleans up
                steps.throw(error)
                raise
            wait = steps.send(arrived)
    except StopIteration as end:
        result: T = end.value
        return result


async def _wait_readable_async(wait: Wait) -> bool:
    left = max(0.0, wait.until - time.monotonic())
    if wait.descriptor is None:
        await asyncio.sleep(left)
        return False
    loop = asyncio.get_running_loop()
    arrived = asyncio.Event()
    loop.add_reader(wait.descriptor, arrived.set)
    try:
        async with asyncio.timeout(left):
            await arrived.wait()
    except TimeoutError:
        return False
    finally:
        loop.remove_reader(wait.descriptor)
    return True
