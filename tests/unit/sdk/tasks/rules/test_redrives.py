"""A reader and a worker take turns at each call of the port, after a redrive."""

from __future__ import annotations

import inspect

import pytest

from millpond._jobs.call import Options, TaskInfo, call_of
from millpond.tasks._rules.attempts import AttemptOutcome, Attempts, Ended
from millpond.tasks._rules.jobs import Jobs
from millpond.tasks.backends.memory import Clock, MemoryPort

PLAIN = TaskInfo(name="plain", queue="q", keep=86_400)


class Turn:
    def __await__(self):
        yield


class Slow:
    """A port that lets others run before and after each call."""

    def __init__(self, port):
        self._port = port

    def __getattr__(self, name):
        method = getattr(self._port, name)
        if not inspect.iscoroutinefunction(method) or name == "together":
            return method

        async def call(*given):
            await Turn()
            result = await method(*given)
            await Turn()
            return result

        return call


@pytest.mark.parametrize("steps", range(8))
def test_who_looks_after_a_redrive_never_sees_the_old_failure(steps):
    """The job runs to its end after the reader has done so many steps."""
    port, seen = MemoryPort(Clock(1_800_000_000_000), None), []
    jobs = Jobs(Slow(port))
    call, attempts = call_of(PLAIN, b"{}", Options(), "job", port.now_ms()), Attempts(jobs, "w")

    def run(work):
        for _ in work.__await__():
            pass

    async def attempt(kind):
        message = port.take()
        known = await attempts.admit(attempts.delivery_of(call, message), message)
        await attempts.finish([Ended(call, message, known, AttemptOutcome(kind), None, port.now_ms())])

    async def look():
        seen.append((await jobs.inspect(call.id)).state)

    run(jobs.send([call]))
    run(attempt("fail"))
    message = port.messages[call.lane, call.message_key]
    message.failures, message.is_redriven = 0, True
    port.move(message, "ready")
    looking = look()
    for _ in range(steps):
        looking.send(None)
    run(attempt("done"))
    run(looking)
    assert seen == ["done"]
