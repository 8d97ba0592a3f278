"""A function that runs in threads or processes for a coroutine."""

from __future__ import annotations

import asyncio
import contextvars
import os
import threading

import pytest

from millpond import RemoteFailure, Runner
from millpond._tracing.current import within
from millpond.errors import ClientClosed, InvalidConfig
from millpond.wire.trace_context import TraceContext
from tests.integration.handlers import runner_functions as functions
from tests.integration.handlers.processes import is_alive
from tests.support.waiting import until

pytestmark = pytest.mark.everyday


async def test_a_thread_has_the_callers_variables_and_gives_notes_results_and_exceptions():
    variable, notes = contextvars.ContextVar("variable"), []

    def divide(number):
        Runner.note(threading.current_thread().name)
        return variable.get() / number

    async with Runner(divide) as runner:
        variable.set(6)
        assert await runner.call(3, on_note=notes.append) == 2
        with pytest.raises(ZeroDivisionError):
            await runner.call(0)
    assert notes == ["millpond-runner-1"]
    with pytest.raises(ClientClosed):
        await runner.call(1)


async def test_calls_wait_for_a_thread_and_one_that_is_cancelled_meanwhile_never_begins():
    begun, go = [], threading.Event()
    async with Runner(lambda name: (begun.append(name), go.wait(60)), concurrency=2) as runner:
        calls = [asyncio.create_task(runner.call(name)) for name in "abcd"]
        await until(lambda: len(begun) == 2)
        calls[2].cancel()
        go.set()
        await asyncio.wait(calls)
    assert sorted(begun) == ["a", "b", "d"]


async def test_a_thread_past_its_time_limit_is_replaced():
    never, done = threading.Event(), threading.Event()
    done.set()
    async with Runner(lambda event: event.wait(60)) as runner:
        with pytest.raises(TimeoutError, match=r"time limit of 0\.01 s"):
            await runner.call(never, time_limit=0.01)
        assert await runner.call(done)
        never.set()


async def test_each_thread_has_its_own_time_limit_whichever_began_first():
    never = threading.Event()
    async with Runner(lambda event: event.wait(60), concurrency=3) as runner:
        long, second, first = (
            asyncio.create_task(runner.call(never, time_limit=limit)) for limit in (60, 0.05, 0.01)
        )
        for call, limit in (first, r"0\.01"), (second, r"0\.05"):
            with pytest.raises(TimeoutError, match=f"time limit of {limit} s"):
                await call
        never.set()
        assert await long


async def test_a_process_gives_results_and_failures_and_is_replaced_after_a_crash():
    async with Runner(functions.act, run_in="process") as runner:
        first = await runner.call("pid")
        assert first != os.getpid()
        with within(TraceContext("ab" * 16, "cd" * 8, True, b"")):
            assert await runner.call("trace") == "ab" * 16
        with pytest.raises(RemoteFailure, match="ValueError: no such thing") as raised:
            await runner.call("fail")
        assert "runner_functions.py" in raised.value.__notes__[0]
        with pytest.raises(RemoteFailure, match="pickle"):
            await runner.call("lock")
        with pytest.raises(TypeError, match="pickle"):
            await runner.call(threading.Lock())
        assert await runner.call("pid") == first
        with pytest.raises(ChildProcessError, match="status 3"):
            await runner.call("crash")
        assert await runner.call("pid") != first


async def test_a_process_is_dead_when_its_call_times_out_or_is_cancelled():
    async with Runner(functions.act, run_in="process") as runner:
        pid, notes = await runner.call("pid"), []
        with pytest.raises(TimeoutError, match="time limit"):
            await runner.call("hang", time_limit=0.01)
        assert not is_alive(pid)
        call = asyncio.create_task(runner.call("hang", on_note=notes.append))
        await until(lambda: notes)
        call.cancel()
        await asyncio.wait([call])
        assert call.cancelled()
        assert not is_alive(notes[0])


async def test_a_coroutine_in_a_process_is_cancelled_there(tmp_path):
    notes = []
    async with Runner(functions.wait, run_in="process") as runner:
        call = asyncio.create_task(runner.call(tmp_path / "cancelled", on_note=notes.append))
        await until(lambda: notes)
        call.cancel()
        await asyncio.wait([call])
        unfinished = asyncio.create_task(runner.call(tmp_path / "other", on_note=notes.append))
        await until(lambda: len(notes) == 2)
    assert (tmp_path / "cancelled").exists()
    with pytest.raises(ClientClosed):
        await unfinished


async def test_calls_fail_if_no_process_can_start():
    async with Runner(functions.act, run_in="process", on_start=functions.refuse) as runner:
        for _ in range(2):
            with pytest.raises(InvalidConfig, match="no model"):
                await runner.call("pid")


@pytest.mark.parametrize(
    "options", [{"concurrency": 0}, {"run_in": "loop"}, {"on_start": print}, {"max_jobs": 1}], ids=str
)
async def test_options_that_cannot_be_followed_are_refused(options):
    with pytest.raises(InvalidConfig, match=next(iter(options))):
        Runner(str, **options)
