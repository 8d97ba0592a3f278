"""Calls from one event loop to another share their wake-ups, and each has its own end."""

from __future__ import annotations

import asyncio
from contextvars import ContextVar

import pytest

from millpond._runtime.crossing import Crossing
from millpond.errors import ClientClosed

request = ContextVar("request")


@pytest.fixture
def other():
    """A loop that runs only when the test lets it."""
    loop = asyncio.new_event_loop()
    yield loop
    loop.close()


async def let_run(loop):
    await asyncio.sleep(0)
    await asyncio.to_thread(loop.run_until_complete, asyncio.sleep(0.01))


async def test_calls_that_begin_together_wake_the_loop_once_and_keep_their_order(other, monkeypatch):
    crossing, begun, wakes, wake = Crossing(other), [], [], other.call_soon_threadsafe
    monkeypatch.setattr(other, "call_soon_threadsafe", lambda *given: wakes.append(wake(*given)))

    async def work():
        begun.append(request.get())
        return 1 / request.get()

    async def call(number):
        request.set(number)
        return await crossing.run(work())

    calls = asyncio.gather(*map(call, range(3)), return_exceptions=True)
    await let_run(other)
    error, *results = await calls
    assert (type(error), results, begun, len(wakes)) == (ZeroDivisionError, [1, 0.5], [0, 1, 2], 1)


async def test_cancelling_a_call_cancels_its_work(other):
    call = asyncio.create_task(Crossing(other).run(asyncio.sleep(3600)))
    await let_run(other)
    (work,) = asyncio.all_tasks(other)
    call.cancel()
    await let_run(other)
    assert (call.cancelled(), work.cancelled()) == (True, True)


async def test_a_call_to_a_closed_loop_is_refused(other):
    other.close()
    work = asyncio.sleep(0)
    with pytest.raises(ClientClosed):
        await Crossing(other).run(work)
    work.close()


async def test_a_task_factory_that_raises_fails_only_its_call():
    loop = asyncio.get_running_loop()
    usual = loop.get_task_factory()

    def failing_once(*_, **__):
        loop.set_task_factory(usual)
        raise LookupError

    crossing = Crossing(loop, uses_task_factory=True)
    loop.set_task_factory(failing_once)
    first, second = (crossing.start(asyncio.sleep(0, number)) for number in (1, 2))
    async with asyncio.timeout(30):
        assert await second == 2
        with pytest.raises(LookupError):
            await first
