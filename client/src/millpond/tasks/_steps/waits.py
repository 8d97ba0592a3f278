"""Starts the waits of a body: for a time, a signal or a message.

Each function returns the coroutine that gets the wait's outcome. `context.Current`, the caller, either awaits
that, or runs it in a thread.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Coroutine
from datetime import datetime, timedelta
from functools import partial
from typing import Any

from millpond._jobs.call import check_name
from millpond._jobs.history import Entry
from millpond.tasks._rules.jobs import Jobs
from millpond.tasks._steps.call import Outcome, StepCall
from millpond.tasks._steps.outcomes import results
from millpond.tasks._steps.stepper import Stop
from millpond.wire.durations import Duration, delay_ms, in_seconds, is_number
from millpond.wire.errors import InvalidRequest
from millpond.wire.timestamps import milliseconds

Until = Duration | datetime
"""When a wait ends: a duration in seconds or as a `timedelta`, or a timezone-aware `datetime`."""


def _until_ms(call: StepCall, until: Until | None, waiting: Entry | None) -> int | None:
    """Return when a wait ends that begins now. A negative duration counts as 0.

    Returns None if the wait has no end, or if it began in an earlier pass: `waiting` then has its stored end.
    Raises TypeError and ValueError.
    """
    if isinstance(until, datetime):
        call.stepper.rules.dates.add(call.name)
    if waiting is not None or until is None:
        return None
    if isinstance(until, datetime):
        return milliseconds(until, "until")
    seconds = in_seconds(until) if isinstance(until, timedelta) else until
    is_past = is_number(seconds) and -math.inf < seconds < 0
    if is_past:
        return call.stepper.now_ms()
    return call.stepper.now_ms() + delay_ms(until)


def for_time(call: StepCall, until: Until) -> Coroutine[Any, Any, Outcome]:
    """Return the coroutine that gets the outcome of a sleep."""

    def anew(waiting: Entry | None) -> Awaitable[Outcome]:
        if until is None:
            raise TypeError("a sleep takes seconds, a timedelta or a datetime, not None")
        rule = partial(call.stepper.rules.sleep, name=call.name, until_ms=_until_ms(call, until, waiting))
        return call.wait(rule)

    return call.outcome(anew)


def for_signal(call: StepCall, kind: Any, timeout: Until | None) -> Coroutine[Any, Any, Outcome]:
    """Return the coroutine that gets the outcome of a wait for a signal of the type `kind`."""

    def anew(waiting: Entry | None) -> Awaitable[Outcome]:
        rule = partial(call.stepper.rules.wait, name=call.name, until_ms=_until_ms(call, timeout, waiting))
        return call.wait(rule, partial(results.check_signal, call, kind))

    return call.outcome(anew)


def for_message(
    call: StepCall, channel: str, kind: Any, timeout: Until | None
) -> Coroutine[Any, Any, Outcome]:
    """Return the coroutine that gets the outcome of a wait for a message of the type `kind`."""
    try:
        check_name("a channel's name", channel)
    except InvalidRequest as error:
        call.stepper.end(Stop("fail", error))

    async def rule(until_ms: int | None, jobs: Jobs) -> Entry | None:
        ended = await call.stepper.rules.receive(jobs, call.name, channel, until_ms)
        if ended is None:
            return None
        return results.checked_message(ended, kind)

    def anew(waiting: Entry | None) -> Awaitable[Outcome]:
        return call.wait(partial(rule, _until_ms(call, timeout, waiting)))

    return call.outcome(anew)
