"""Gathers the jobs of a bulk task in memory, where they run without a worker's event loop (rule J16).

The fixture in `testing.tasks` is the only caller.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Generator, Sequence
from contextlib import ExitStack, suppress
from typing import Any

from millpond._jobs.call import TaskCall, decode_call
from millpond.tasks._bulk import BulkTask
from millpond.tasks._bulk_call import BulkCall
from millpond.tasks._rules.attempts import AttemptOutcome, Ended
from millpond.tasks._rules.gathering import Halving
from millpond.tasks._working.bulk import log_halving
from millpond.tasks.backends.memory import MemoryMessage, MemoryPort
from millpond.tasks.context import Current
from millpond.tasks.handling import RunBody
from millpond.tasks.options import KeyLimit
from millpond.wire.errors import InvalidArguments

Attempt = Coroutine[Any, Any, Ended | None]


def companions_of(task: BulkTask[Any, Any], first: TaskCall, port: MemoryPort) -> list[MemoryMessage]:
    """Lease the due jobs that can share a call with this one, within the task's `size` and `limit`."""
    try:
        group = task.group_of(first)
        in_call = Counter[KeyLimit | None]([task.slot_of(first)])
    except InvalidArguments:  # the job is unrunnable
        return []
    companions: list[MemoryMessage] = []
    for message in port.ready():
        if len(companions) + 1 == task.size:
            break
        call = decode_call(message.sent.value)
        if call.kind != "job" or call.lane != first.lane or task.app.find_task(call.task) is not task:
            continue
        with suppress(InvalidArguments):
            slot = task.slot_of(call)
            has_slot = slot is None or slot.slots is None or in_call[slot] < slot.slots
            if has_slot and task.group_of(call) == group:
                in_call[slot] += 1
                message.lease()
                companions.append(message)
    return companions


class _OutcomeOf:
    """Suspends an attempt where its body would run. It yields the job, and is sent the outcome."""

    def __init__(self, _task: object, job: Current, _admission: object) -> None:
        self._job = job

    def __await__(self) -> Generator[Current, AttemptOutcome, AttemptOutcome]:
        return (yield self._job)


async def run_together(
    task: BulkTask[Any, Any],
    messages: Sequence[MemoryMessage],
    attempt: Callable[[MemoryMessage, RunBody], Attempt],
    run: Callable[[BulkCall], Awaitable[AttemptOutcome]],
) -> list[Ended | None]:
    """Take each message through its attempt, with one call for all, and further calls if that fails."""
    ended: list[Ended | None] = []
    suspended: dict[Current, Attempt] = {}

    def advance(work: Attempt, outcome: AttemptOutcome | None) -> None:
        try:
            suspended[work.send(outcome)] = work  # in memory, an attempt waits for nothing else
        except StopIteration as end:
            ended.append(end.value)

    with ExitStack() as stack:
        for message in messages:
            work = attempt(message, _OutcomeOf)
            stack.callback(work.close)
            advance(work, None)
        halving = Halving(
            list(suspended),
            (),
            has_retry=lambda job: not job.is_last_attempt,
            may_repeat=lambda job: bool(task.settings.waits_of(job.message)),
        )
        while jobs := halving.next_call():
            outcome = await run(BulkCall.of(task.app, jobs))
            settled = halving.settle(jobs, outcome)
            log_halving(task, len(jobs) - len(settled), outcome)
            for job, own in settled:
                advance(suspended.pop(job), own)
    return ended
