"""Threads and processes begin no message whose lease may have ended (rule Q2)."""

from __future__ import annotations

import math

import pytest

from millpond import Runner
from millpond._core.worker.messages import LocalHolder, Message
from millpond._runner.calls import callers_lease
from millpond._runner.running import create_handlers, validate_run_arguments
from millpond.errors import LeaseLost
from millpond.wire.records.record import NO_HEADERS
from tests.support.waiting import until


class EndingLease(LocalHolder):
    """A lease that has ended once it has been checked so many times."""

    def __init__(self, checks):
        super().__init__()
        self._checks = iter([math.inf] * checks)

    def held_until(self):
        return next(self._checks, 0.0)


class Prefetched:
    """A source of messages that were all held when they were taken."""

    is_over = is_ordered = is_shared = has_ready = False
    ahead_max = 0

    def __init__(self, *leases):
        self.messages = [Message("jobs", 0, at, 0, None, b"", NO_HEADERS) for at in range(len(leases))]
        for message, lease in zip(self.messages, leases, strict=True):
            message.lease = lease
        self._left = iter(self.messages)

    def take(self):
        return next(self._left, None)


async def awaits(_message):
    pass


def returns(_message):
    pass


@pytest.mark.parametrize(
    ("handler", "run_in", "checks"),
    [
        pytest.param(returns, None, 0, id="in the threads' inbox"),
        pytest.param(returns, "process", 0, id="before it is sent to a process"),
        pytest.param(returns, "process", 1, id="on its way to a process with threads"),
        pytest.param(awaits, "process", 1, id="on its way to a process with tasks"),
    ],
)
async def test_a_message_whose_lease_ends_is_released_and_frees_its_handler(handler, run_in, checks):
    source = Prefetched(EndingLease(checks), LocalHolder())
    handlers = await create_handlers(source, validate_run_arguments(handler, 1, None, None, run_in=run_in))
    handlers.start()
    try:
        await until(lambda: handlers.progress() or source.messages[1].outcome)
    finally:
        await handlers.finish(1.0)
    assert [message.outcome for message in source.messages] == ["release", "ack"]


async def test_a_call_that_has_waited_for_a_process_does_not_begin_on_its_callers_ended_lease():
    async with Runner(abs, concurrency=1, run_in="process") as runner:
        token = callers_lease.set(EndingLease(0))
        with pytest.raises(LeaseLost):
            await runner.call(-1)
        callers_lease.reset(token)
        assert await runner.call(-2) == 2
