"""Calls that block, on a thread, and what follows them on the event loop."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator
from typing import TypeVar

import pytest

from millpond_broker.system import Blocking, DiskThread, run_then

T = TypeVar("T")


class Another:
    """Some other `Blocking`."""

    def __init__(self, thread: DiskThread) -> None:
        self._thread = thread

    async def run(self, call: Callable[[], T]) -> T:
        return await self._thread.run(call)


@pytest.fixture(params=["a thread", "another"])
def blocking(request: pytest.FixtureRequest) -> Iterator[Blocking]:
    thread = DiskThread("test")
    yield thread if request.param == "a thread" else Another(thread)
    thread.close()


async def test_what_follows_a_call_is_done_on_the_event_loop_also_if_the_caller_is_cancelled(
    blocking: Blocking,
) -> None:
    began, may_end = threading.Event(), threading.Event()
    done: list[tuple[int, threading.Thread]] = []

    def call() -> int:
        began.set()
        assert may_end.wait(60)
        return 7

    running = asyncio.create_task(
        run_then(blocking, call, lambda result: done.append((result, threading.current_thread())))
    )
    assert await asyncio.to_thread(began.wait, 60)
    running.cancel()
    may_end.set()
    with pytest.raises(asyncio.CancelledError):
        await running
    assert done == [(7, threading.current_thread())]


async def test_errors_of_a_call_and_of_what_follows_reach_the_caller(blocking: Blocking) -> None:
    done: list[int] = []
    with pytest.raises(ZeroDivisionError):
        await run_then(blocking, lambda: 1 // 0, done.append)
    assert not done, "nothing follows a call that has failed"
    with pytest.raises(ZeroDivisionError):
        await run_then(blocking, lambda: 0, lambda result: done.append(1 // result))
    await run_then(blocking, lambda: 1, done.append)
    assert done == [1]


async def test_a_quick_call_is_waited_for_without_a_turn_of_the_loop() -> None:
    thread, done = DiskThread("test"), []
    asyncio.get_running_loop().call_soon(done.append, "another callback")
    await run_then(thread, lambda: 1, done.append, block_seconds=60)
    assert done == [1]
    thread.close()


async def test_a_call_that_hangs_lets_the_loop_go_on() -> None:
    thread, done, may_end = DiskThread("test"), [], threading.Event()
    asyncio.get_running_loop().call_soon(may_end.set)
    await run_then(thread, lambda: may_end.wait(60), done.append, block_seconds=0.001)
    assert done == [True]
    thread.close()
