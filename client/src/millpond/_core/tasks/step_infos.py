"""Describes the steps of a job, for people and programs. `describing` puts them into a `JobInfo`."""

from __future__ import annotations

from typing import Any, Final

from msgspec import json

from millpond._core.tasks.history import Entry, JobHistory, Raised
from millpond._core.tasks.owner.commands import CUT
from millpond._core.tasks.status import StepInfo, StepTry, time_of

_STATES: Final = {"held": "failed", "tried": "failed", "sent": "received"}
"""The states that users see, where they differ from those of entries."""


def steps_of(history: JobHistory) -> tuple[StepInfo, ...]:
    """Return the stored steps in their order, and then the signals that no step has taken yet."""
    early = [entry for name, entry in history.signals.items() if name not in history.steps]
    return tuple(_info_of(history, entry) for entry in (*history.steps.values(), *early))


def _info_of(history: JobHistory, entry: Entry) -> StepInfo:
    result, result_bytes = _result_of(history, entry)
    is_waiting = entry.state == "waiting"
    # The latest try is the step itself, unless the step waits for the next one.
    tries = [it for it in history.failed_tries.get(entry.name, ()) if is_waiting or it is not entry]
    return StepInfo(
        name=entry.name,
        kind=entry.kind,
        state="cancelled" if entry.cancellation is not None else _STATES.get(entry.state, entry.state),
        started_at=time_of(entry.started_ms or entry.at_ms),
        finished_at=None if is_waiting else time_of(entry.at_ms),
        until=None if entry.until_ms is None else time_of(entry.until_ms),
        result=result,
        error=_what_is_missing(history, entry) if entry.error is None else _text_of(entry.error),
        batch=entry.batch or history.waits.get(entry.name, entry).batch or None,
        channel=entry.channel or None,
        result_bytes=result_bytes,
        failed_tries=tuple(_try_of(it) for it in tries),
    )


def _result_of(history: JobHistory, entry: Entry) -> tuple[Any, int | None]:
    """Return a step's result and None, or else None and the size of a result that was left out
    as too large.
    """
    parts = [entry]
    if entry.kind == "signal" and entry.name in history.signals:
        parts = [history.signals[entry.name]]
    elif entry.kind == "jobs" and entry.state == "done":
        parts = [child for _, child in sorted(history.children.get(entry.name, {}).items())]
    elif entry.state != "done":
        return None, None

    if any(part.shape == CUT for part in parts):
        return None, sum(int(bytes(it.value)) if it.shape == CUT else len(it.value) for it in parts)
    values = [json.decode(part.value) for part in parts]
    return values if entry.kind == "jobs" else values[0], None


def _what_is_missing(history: JobHistory, entry: Entry) -> str | None:
    """Say why a step that has not failed lacks its result, or those of some children."""
    if entry.kind == "jobs" and entry.state == "done":
        children = history.children.get(entry.name, {})
        errors = [child.error for _, child in sorted(children.items()) if child.error is not None]
        if errors:
            return f"{len(errors)} of {len(children)} jobs have no result; the first: {_text_of(errors[0])}"
    shape = None if entry.shape == CUT else json.decode(entry.shape)
    reason = shape.get("lost") if isinstance(shape, dict) else None
    return f"its result is not stored: {reason}" if reason else None


def _try_of(entry: Entry) -> StepTry:
    assert entry.error is not None, "it has failed"
    started_ms = entry.started_ms or entry.at_ms
    return StepTry(
        started_at=time_of(started_ms), finished_at=time_of(entry.at_ms), error=_text_of(entry.error)
    )


def _text_of(error: Raised) -> str:
    return f"{error.type}: {error.message}" if error.type else "it did not end"
