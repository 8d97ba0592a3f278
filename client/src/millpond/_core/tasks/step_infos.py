"""Describes the steps of a job, for people and programs."""

from __future__ import annotations

from msgspec import json

from millpond._core.tasks.journal import Entry, Journal
from millpond._core.tasks.status import StepInfo, time_of


def steps_of(journal: Journal) -> tuple[StepInfo, ...]:
    """Return the stored steps in their order, and then the signals that no step has taken yet."""
    early = [entry for name, entry in journal.signals.items() if name not in journal.steps]
    return tuple(_info_of(journal, entry) for entry in (*journal.steps.values(), *early))


def _info_of(journal: Journal, entry: Entry) -> StepInfo:
    result, error = json.decode(entry.value), entry.error
    if entry.kind == "signal" and entry.name in journal.signals:
        result = json.decode(journal.signals[entry.name].value)
    elif entry.kind == "jobs" and entry.state == "done":
        result = [json.decode(it.value) for _, it in sorted(journal.children.get(entry.name, {}).items())]
    return StepInfo(
        name=entry.name,
        kind=entry.kind,
        state={"tried": "failed", "sent": "received"}.get(entry.state, entry.state),
        started_at=time_of(entry.started_ms or entry.at_ms),
        finished_at=None if entry.state == "waiting" else time_of(entry.at_ms),
        until=None if entry.until_ms is None else time_of(entry.until_ms),
        result=result,
        error=None if error is None else f"{error.type}: {error.message}" if error.type else "it did not end",
        batch=entry.batch or None,
    )
