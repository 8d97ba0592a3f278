"""The calls of `current()` as plain Python, without anything stored. It says what a body should see."""

from __future__ import annotations

import asyncio
import inspect
from contextlib import suppress

from millpond.tasks import JobFailed, SignalTimeout
from tests.sim.bodies.interpret import at_once

FAILING_CHILD = 0


def result_of_child(number):
    if number == FAILING_CHILD:
        raise ValueError("no such row")
    return f"row {number}"


def _end_of(call):
    try:
        return result_of_child(call[0])
    except ValueError as error:
        return JobFailed(id="", task="child", state="failed", type="ValueError", message=str(error))


class PlainJob:
    """A child's call is its number and its length."""

    def __init__(self, loop, signals, *, is_async, retries=(), timeout=None):
        self._loop = loop
        self._signals = signals
        self._is_async = is_async
        self._retries = retries
        self._timeout = timeout

    def using(self, **options):
        return PlainJob(self._loop, self._signals, is_async=self._is_async, **options)

    def __getattr__(self, name):
        """The plain form of each call is its twin, which then never suspends."""
        twin = getattr(PlainJob, "await_signal" if name == "wait" else f"a{name}")
        return lambda *args, **kwargs: at_once(twin(self, *args, **kwargs))

    def emit(self, _item):
        """`Emitted` has noted it."""

    async def asleep(self, _name, seconds):
        if self._is_async:
            await asyncio.sleep(seconds)
        else:
            self._loop.now += seconds

    async def astep(self, name, function):
        for seconds in self._retries:
            with suppress(Exception):
                return await self._run(function)
            await self.asleep(name, seconds)
        return await self._run(function)

    async def _run(self, function):
        if not self._is_async:
            return function()
        if inspect.iscoroutinefunction(function):
            limit = asyncio.timeout(self._timeout)
            try:
                async with limit:
                    return await function()
            except TimeoutError:
                if limit.expired():
                    raise TimeoutError("the step is late") from None
                raise
        thread = self._loop.run_in_executor(None, function)
        thread.add_done_callback(asyncio.Future.exception)
        cancellation = None
        while not thread.done():  # a cancellation comes only after the function has ended
            try:
                await asyncio.wait([thread])
            except asyncio.CancelledError as error:
                cancellation = error
        if cancellation is not None:
            raise cancellation
        return thread.result()

    async def await_signal(self, name, *, timeout, channel=None):
        if (node := self._signals[name]).how == "never":
            await self.asleep(name, timeout)
            raise SignalTimeout
        await self.asleep(name, node.seconds * (node.how == "asked"))
        return name

    areceive_message = await_signal

    async def acall(self, name, call):
        if call[1] > self._timeout:
            raise TimeoutError("the step is late")
        return (await self.acall_many(name, [call]))[0]

    async def acall_many(self, _name, calls, errors="raise"):
        ends = [_end_of(call) for call in calls]
        if errors == "raise" and (failed := [it for it in ends if isinstance(it, JobFailed)]):
            raise failed[0]
        return ends
