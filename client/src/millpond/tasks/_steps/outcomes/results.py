"""Turns the outcome of a call into what the body gets: a value, or an exception.

The first pass gets its value from the stored form too, so that all passes get the same. If stored data do not
fit this release of the program, the job waits for another release.

Each call of `current()` ends with one of these functions.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NoReturn, TypeVar

from msgspec import json
from msgspec.structs import replace

from millpond._jobs.history import Entry
from millpond._serde.typed_json import Json
from millpond.tasks._raised import InvalidMessage, JobCancelled, SignalTimeout
from millpond.tasks._steps.call import Outcome, StepCall
from millpond.tasks._steps.outcomes.errors import doubt_about_class, revived, stored_error
from millpond.tasks._steps.outcomes.placeholders import placeholder
from millpond.tasks._steps.sending.children import Children, FindTask, failure_of, has_failed_child
from millpond.tasks._steps.stepper import Stop, unrunnable
from millpond.tasks._values.annotations import converter_of, converter_of_member
from millpond.tasks._values.classes import ClassMissing, Unstorable
from millpond.tasks._values.restoring import received_value, restored_value
from millpond.tasks._values.shape import decode_shape

T = TypeVar("T")


def raise_if_failed(call: StepCall, outcome: Outcome) -> None:
    """Raise the exception of a call that has failed. If an earlier pass has stored it, it is made again."""
    entry, error = outcome
    raised = entry.error
    if raised is None:
        return
    stepper = call.stepper
    if error is None:
        error = _decoded(call, lambda: revived(raised, call.name, stepper.refuse))
        if entry.turn and (doubt := doubt_about_class(raised)):
            stepper.stand_ins.append((entry, doubt))
    if entry.kind == "jobs" and not isinstance(error, JobCancelled):
        # The timeout of children stays over, however often the job is attempted.
        stepper.failures.fails_at_once(error)
    _raise(call, entry, error)


def _raise(call: StepCall, entry: Entry, error: BaseException) -> NoReturn:
    """Note that the body gets this exception, and raise it."""
    if isinstance(error, JobCancelled):
        call.stepper.undoing.note_refused(call)
    call.stepper.failures.note(entry, error, call.branch.task, call.code)
    raise error


def _decoded(call: StepCall, decode: Callable[[], T]) -> T:
    """Return what `decode` makes of stored data. If it raises, leave the job to another release."""
    try:
        return decode()
    except Exception as error:  # the validators of the program's models may raise anything
        call.stepper.end_unrunnable(call.name, error)


def of_function(call: StepCall, outcome: Outcome, converter: Json[Any] | None) -> Any:
    """Return the result of a function, or a placeholder if it is not stored or its class is missing."""
    raise_if_failed(call, outcome)
    stepper = call.stepper
    entry = outcome.entry
    what = f"the result of step {call.name!r}"

    def lost(reason: str, class_name: str = "") -> Any:
        return placeholder(
            what, reason, stepper.refuse, class_name=class_name, is_repr_a_use=lambda: not stepper.has_ended
        )

    def restored() -> Any:
        shape = decode_shape(entry.shape)
        if shape is not None and shape.lost:
            return lost(shape.lost, shape.type)
        try:
            return restored_value(entry.value, shape, converter, is_strict=True)
        except (ClassMissing, Unstorable) as error:
            return lost(str(error))

    return _decoded(call, restored)


def checked_message(received: Entry, kind: Any) -> Entry:
    """Check the message with which a wait has ended against the type `kind`. If it does not fit, return the
    entry with an InvalidMessage. The step still takes that message, which would otherwise block its channel
    for ever.
    """
    try:
        converter = converter_of(kind)
    except TypeError:  # `of_sender` reports that
        return received
    try:
        if received.state == "done":
            _sent_value(received, converter, is_strict=True)
    except Exception as error:  # the validators of the program's models may raise anything
        reason = f"the message on the channel {received.channel!r} is not of the type for {received.name!r}"
        return replace(
            received,
            error=stored_error(
                InvalidMessage(
                    f"{reason}: {error}. To go on, catch InvalidMessage, or use"
                    f" job.retry(from_step={received.name!r})"
                )
            ),
        )
    return received


def check_signal(call: StepCall, kind: Any) -> None:
    """Before a wait accepts its signal: unless that fits the type `kind`, wait for another release or
    signal.
    """
    try:
        converter = converter_of(kind)
    except TypeError:  # `of_sender` reports that
        return
    try:
        _sent_value(call.stepper.rules.history.signals[call.name], converter, is_strict=True)
    except Exception as error:  # the validators of the program's models may raise anything
        reason = f"its signal {call.name!r} has the wrong type, so send it again with another value: {error}"
        call.stepper.end(unrunnable(reason))


def _sent_value(sent: Entry, converter: Json[Any], *, is_strict: bool = False) -> Any:
    shape = decode_shape(sent.shape)
    read = converter_of_member(converter, shape.type if shape else "").decode(bytes(sent.value))
    return received_value(read, shape, converter, is_strict=is_strict)


def of_sender(call: StepCall, outcome: Outcome, kind: Any) -> Any:
    """Return the value of a signal or of a message, as the type `kind`."""
    raise_if_failed(call, outcome)
    entry = outcome.entry
    if entry.state == "timed_out":
        what = f"the signal {call.name!r}" if entry.kind == "signal" else f"a message for {call.name!r}"
        _raise(call, entry, SignalTimeout(f"{what} has not come in time"))
    try:
        converter = converter_of(kind)
    except TypeError as error:
        call.stepper.end(Stop("fail", TypeError(f"the result of step {call.name!r}: {error}")))
    if entry.kind == "signal":  # a signal's value is in an entry of its own
        sent = call.stepper.rules.history.signals[call.name]
    else:
        sent = entry
    return _decoded(call, lambda: _sent_value(sent, converter))


def of_children(
    call: StepCall, outcome: Outcome, children: Children, find: FindTask, collects: bool
) -> list[Any]:
    """Return the results of children in the order of their calls. Raises JobFailed for the first child
    without a result. With `collects`, that error is in the list instead.
    """
    if not has_failed_child(outcome.entry):
        raise_if_failed(call, outcome)
    ends = children.ends()
    failed = next((child for child in ends if child.error is not None), None)
    # A stored failure counts even with `collects`: the pass that stored it may have raised it.
    must_raise = not collects or outcome.entry.error is not None
    if failed is not None and must_raise:
        error = failure_of(failed)
        call.stepper.failures.fails_at_once(error)  # the child has had its own retries
        _raise(call, outcome.entry, error)

    def result_of(child: Entry) -> Any:
        if child.error is not None:
            return failure_of(child)
        task = find(child.task)
        if task is None:
            return json.decode(child.value)
        return task.signature.decode_result(child.value, child.shape)

    return _decoded(call, lambda: [result_of(child) for child in ends])
