"""Decides about a send without an ID that equals no stored one, in a job that has steps (rule J11).

It may be a stored send whose arguments vary. Otherwise it is new. Like a new step, it then has to keep to the
stored path, and all that it depends on is stored first.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final, NoReturn

from millpond._jobs.history import Entry
from millpond.tasks._steps.call import CATCH_UP_POLL_SECONDS, Branch, StepCall
from millpond.tasks._steps.concurrency.threads import blocking
from millpond.tasks._steps.replay.paths import NO_FUNCTION
from millpond.tasks._steps.sending.sends import Note, Place
from millpond.tasks._steps.stepper import BRANCH_SECONDS, Stepper, unrunnable

_NO_STEP: Final = Entry("", "calls", 0)


def match_by_place(stepper: Stepper, place: Place, note: Note, thread: Branch | None) -> Note:
    """Return the stored note for a send that has matched none by its arguments, if its place has just one.
    Otherwise return `note`. Raises Suspended.

    thread: the calling thread, unless it is the body's own. Nothing tells threads apart, so it first lets the
        others repeat their sends.
    """
    sends = stepper.environment.sends
    if sends.is_new(note):
        path = stepper.path
        # The outcomes of the body's threads do not move the body on, so their calls may precede its own.
        foreign = stepper.rules.called if thread is None else ()
        former = path.former_positions(place.position, place.marks, foreign)
        if thread is not None and sends.sole_unmatched(note, former):
            _hold(stepper, thread, note, former)
        elif thread is not None and path.has_removals:  # other threads' calls may lie among the removed ones
            _hold(stepper, thread, note, path.uncalled_turns(place.position))
            former = path.former_positions(place.position, place.marks, foreign=stepper.rules.called)
        if (earlier := sends.claim_by_place(note, former)) is not note:
            return earlier
    if sends.contradicts_match(place, note):
        _stop(stepper, note, "an earlier pass may have made these sends in another order")
    return note


def _hold(stepper: Stepper, thread: Branch, note: Note, former: list[int]) -> None:
    """Wait before taking a stored send by its place. That counts as an active call: the thread's stored calls
    are still to come, so the other branches must neither give up on those nor end the pass.
    """
    sends = stepper.environment.sends
    unmatched = partial(sends.sole_unmatched, note, former)
    if (stored := unmatched()) is None:
        return
    are_held = partial(sends.depends_on_held, stored, note.position)
    sends.held.append(stored)
    stepper.activity.begin_call()
    try:
        blocking(_let_others_send(stepper, thread, unmatched, are_held))
    finally:
        stepper.activity.end_call()
        sends.held.remove(stored)


async def prepare_send(call: StepCall, note: Note) -> None:
    """Return once the send may be made. `call` has no name. Raises Suspended and CancelledError."""
    stepper = call.stepper
    sends = stepper.environment.sends
    caught = stepper.failures.held_names()
    stepper.check()  # a `finally` block sends only in the pass in which its `try` block really ends
    if sends.is_new(note):
        position = stepper.path.position(call.branch.item)
        if call.branch.is_body and (ahead := stepper.skipped_by_body(position, NO_FUNCTION)):
            _stop(stepper, note, f"an earlier pass has gone on to the step {ahead.name!r} without it")
        may_skip_calls = stepper.path.has_removals or stepper.skipped(position) is not None
        later = stepper.path.uncalled_turns(position) if may_skip_calls else []
        delayed = stepper.path.delayed_branches
        may_be_repeat = partial(sends.may_replace_stored, note, later, delayed, call.branch.running_marks)
        await _let_others_send(stepper, call.branch, may_be_repeat, lambda: bool(sends.held))
        if may_be_repeat():
            _stop(stepper, note, "an earlier pass has made sends with other arguments in its place")
        stepper.has_news = True
    await call.continue_past(caught)
    note.is_repeatable = True
    sends.store(note)
    await call.branch.ask(stepper.rules.flush)
    call.branch.raise_cancellation()


async def _let_others_send(
    stepper: Stepper, branch: Branch, has_unmatched: Callable[[], object], are_held: Callable[[], bool]
) -> None:
    """Wait until other branches have repeated their sends to the same target from the same place. The time
    for that begins when they are no longer held.
    """
    quiet_s = 0.0
    while has_unmatched():
        if quiet_s > stepper.bounded_keep_open_s(BRANCH_SECONDS):
            break
        others = await branch.pause_for_others(_NO_STEP, quiet_s)
        stepper.check()
        quiet_s = 0.0 if are_held() else quiet_s + CATCH_UP_POLL_SECONDS
        if others == "idle":
            break


def _stop(stepper: Stepper, note: Note, why: str) -> NoReturn:
    reason = (
        f"the body is about to send {note.target}, but {why}. Compute whatever varies in a step. To send it "
        "anyway, pass an ID that is the same in each pass: using(id=…), or idempotency_key= for a message"
    )
    stepper.end(unrunnable(reason))
