"""Ends a pass after a new step, so that a test without faults sees what a replay does to its body.

The pass ends as it does for a worker that stops, which uses no attempt, and the fixture begins the next one
immediately. A replay that would disturb a correct body is put off: until a later call, or the body's return.
"""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, Final

from millpond.tasks._steps.sending.emitting import is_on_event_loop

if TYPE_CHECKING:
    from millpond.tasks._steps.stepper import Stepper

EACH_STEP_MAX: Final = 50
"""Beyond this many steps, a job is replayed only when their number has doubled, so its time stays linear."""


def is_replay_due(stepper: Stepper) -> bool:
    """Whether the body has got enough new outcomes, and no step's function would be cut off or run again."""
    if not stepper.session.replays_steps or stepper.has_ended:
        return False
    stored = stepper.rules.stored_steps
    has_enough = stepper.new_function_outcomes >= (1 if stored < EACH_STEP_MAX else stored)
    has_held_failure = stepper.failures.has_open or bool(stepper.rules.failures)
    return has_enough and not has_held_failure and not stepper.emitter.has_running_function


def can_unwind(job: object, stepper: Stepper) -> bool:
    """Whether Suspended in the calling branch would end the whole body, and restart none of its timeouts."""
    if threading.get_ident() != stepper.environment.body_thread:
        return False
    if not is_on_event_loop():
        return True
    from millpond.tasks._steps.concurrency.branches import is_any_busy  # noqa: PLC0415 - it loads asyncio

    loops = list(stepper.loops.values())
    has_timeout = any(timer.is_timeout for it in loops for timer in it.expiries.timers.running())
    return not has_timeout and not is_any_busy(job, {task for it in loops for task in it.turns.calling})
