"""Prepares a send without an ID in a job that has steps (rule J11). Like a new step, it has to keep to the
stored path, and all that it depends on is stored first.
"""

from __future__ import annotations

from typing import Final, NoReturn

from millpond._jobs.history import Entry
from millpond.tasks._steps.call import CATCH_UP_POLL_SECONDS, StepCall
from millpond.tasks._steps.replay.paths import NO_FUNCTION
from millpond.tasks._steps.sending.sends import Note
from millpond.tasks._steps.stepper import BRANCH_SECONDS, Stop
from millpond.wire.errors import InvalidArguments

_NO_STEP: Final = Entry("", "calls", 0)


async def prepare_send(call: StepCall, note: Note) -> None:
    """Return once the send may be made. `call` has no name. Raises Suspended and CancelledError."""
    stepper = call.stepper
    sends = stepper.environment.sends
    caught = stepper.failures.held_names()
    stepper.check()  # a `finally` block sends only in the pass in which its `try` block really ends
    if sends.is_new(note):
        note.marks = call.marks
        position = stepper.path.position(call.branch.item)
        if call.branch.is_body and (ahead := stepper.skipped_by_body(position, NO_FUNCTION)):
            _stop(call, note, f"an earlier pass has gone on to the step {ahead.name!r} without it")
        await _let_others_send(call, note)
        stepper.has_news = True
    await call.continue_past(caught)
    note.is_repeatable = True
    sends.store(note)
    await call.branch.ask(stepper.rules.flush)
    call.branch.raise_cancellation()


async def _let_others_send(call: StepCall, note: Note) -> None:
    """Wait until other branches have repeated their sends to the same target from the same place."""
    stepper = call.stepper
    sends = stepper.environment.sends
    quiet_s = 0.0
    while sends.may_replace_stored(note, stepper.path.delayed_branches):
        if quiet_s > stepper.bounded_keep_open_s(BRANCH_SECONDS):
            break
        others = await call.branch.pause_for_others(_NO_STEP, quiet_s)
        stepper.check()
        quiet_s += CATCH_UP_POLL_SECONDS
        if others == "idle":
            break
    if sends.may_replace_stored(note, stepper.path.delayed_branches):
        _stop(call, note, "an earlier pass has sent one with other arguments in its place")


def _stop(call: StepCall, note: Note, why: str) -> NoReturn:
    reason = (
        f"the body is about to send {note.target}, but {why}. Compute whatever varies in a step. To send it "
        "anyway, pass an ID that is the same in each pass: using(id=…), or idempotency_key= for a message"
    )
    call.stepper.end(Stop("unfit", InvalidArguments(task=call.stepper.call.task, reason=reason)))
