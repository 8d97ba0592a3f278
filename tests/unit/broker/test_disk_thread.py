"""Calls that block, on a thread, and what follows them on the event loop."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator
from typing import TypeVar

import pytest

from millpond_broker.system import Blocking, Calls, DiskThread
from tests.support.waiting import until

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


async def opened(blocking: Blocking) -> tuple[Calls, asyncio.Task[None]]:
    calls = Calls(blocking)
    running = asyncio.create_task(calls.run())
    await until(lambda: calls.is_open)
    return calls, running


async def ended(running: asyncio.Task[None]) -> None:
    running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await running


async def test_what_follows_a_call_is_done_on_the_event_loop_also_if_the_caller_is_cancelled(
    blocking: Blocking,
) -> None:
    began, may_end = threading.Event(), threading.Event()
    done: list[tuple[int, threading.Thread]] = []

    def call() -> int:
        began.set()
        assert may_end.wait(60)
        return 7

    calls, running = await opened(blocking)
    calls.start(call, lambda result: done.append((result, threading.current_thread())))
    assert await asyncio.to_thread(began.wait, 60)
    running.cancel()
    assert not calls.is_open
    asyncio.get_running_loop().call_soon(may_end.set)
    await ended(running)
    assert done == [(7, threading.current_thread())]


async def test_errors_of_a_call_and_of_what_follows_reach_the_owner(blocking: Blocking) -> None:
    done: list[int] = []
    for call, then in (lambda: 1 // 0, done.append), (lambda: 0, lambda result: done.append(1 // result)):
        calls, running = await opened(blocking)
        calls.start(call, then)
        with pytest.RaisesGroup(ZeroDivisionError):
            await running
    assert not done, "nothing follows a call that has failed"


async def test_a_quick_call_is_waited_for_without_a_turn_of_the_loop() -> None:
    thread, done = DiskThread("test"), []
    calls, running = await opened(thread)
    calls.start(lambda: 1, done.append, block_seconds=60)
    assert done == [1]
    await ended(running)
    thread.close()


async def test_a_call_that_hangs_lets_the_loop_go_on() -> None:
    thread, done, may_end = DiskThread("test"), [], threading.Event()
    calls, running = await opened(thread)
    asyncio.get_running_loop().call_soon(may_end.set)
    calls.start(lambda: may_end.wait(60), done.append, block_seconds=0.001)
    await until(lambda: done)
    assert done == [True]
    await ended(running)
    thread.close()


async def test_calls_beyond_the_threads_wait_for_their_turn_and_all_end() -> None:
    thread, together = DiskThread("test", 3), threading.Barrier(3)

    def call() -> threading.Thread:
        together.wait(60)
        return threading.current_thread()

    assert len({*await asyncio.gather(*(thread.run(call) for _ in range(30)))}) == 3
    thread.close()
