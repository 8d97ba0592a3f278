"""Chooses jobs, in the same way for the console, HTTP and the command line.

`JobFilter` is public. The rest is for retrying or cancelling many jobs.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final

from millpond._core.admin.failure_kinds import FailureKind, kind_of
from millpond._core.admin.matching import has_field, has_text
from millpond._jobs.call import encode
from millpond._jobs.status import JobInfo, State
from millpond.wire.errors import InvalidConfig

_DEFAULTS: Final[dict[str, tuple[State, ...]]] = {
    "retry": ("failed",),
    "cancel": ("scheduled", "retrying", "queued"),  # in the order that jobs move, so that none is missed
}
"""For each action: the states of the jobs that it changes if the caller names none."""
_OTHERS: Final[dict[str, tuple[State, ...]]] = {
    "retry": ("cancelled", "expired", "retrying"),
    "cancel": ("running",),
}
"""The further states that a caller may name."""


def failure_kind(info: JobInfo) -> FailureKind | None:
    """Classify a job's latest failure, so that similar failures can be grouped.

    Args:
        info: The job's status.

    Returns:
        The kind of failure, or `None` if the job has no errors. Pass its `id` as `failure` to a `JobFilter`.
    """
    if not info.errors:
        return None
    last = info.errors[-1]
    return kind_of(info.task, last.type, last.message, last.traceback)


@dataclass(frozen=True, kw_only=True)
class JobFilter:
    """Conditions that select jobs, as for `TaskAdmin.change_matching`.

    A job must meet all conditions. A field with its default value matches every job.
    """

    state: State | None = None
    task: str | None = None
    """The task's full name, or the part after the last dot."""
    queue: str | None = None
    failure: str | None = None
    """The `id` that `failure_kind` must return for the job's latest failure."""
    text: str = ""
    """A string to search for in the job's ID, task name, arguments and errors, ignoring case."""
    field: str = ""
    """An argument and its value, as `NAME=VALUE`, or `NAME.PART=VALUE` for a nested field."""
    waiting: bool | None = None
    """The value that `JobInfo.is_waiting` must have."""

    def matches(self, info: JobInfo) -> bool:
        """Return whether a job meets all conditions.

        Args:
            info: The job's status, for example from `App.jobs`.
        """
        if self.state not in (None, info.state) or self.queue not in (None, info.queue):
            return False
        if self.waiting not in (None, info.is_waiting):
            return False
        if self.task not in (None, info.task, info.task.rpartition(".")[2]):
            return False
        if self.failure is not None:
            kind = failure_kind(info)
            if kind is None or kind.id != self.failure:
                return False
        if not (self.text or self.field):
            return True
        arguments = encode(info.arguments)
        if not has_field(self.field, arguments):
            return False
        errors = (f"{error.type}: {error.message}" for error in info.errors)
        return has_text(self.text, info.id, info.task, arguments, *errors)


def is_chosen(info: JobInfo, wanted: JobFilter, action: str) -> bool:
    """Whether an action is to change a listed job. Brokers cannot tell whether a job that a worker holds has
    begun, so such a job counts as waiting until the worker has recorded its start.
    """
    if info.state == "running" and info.started_at is None:
        info = replace(info, state="retrying" if info.errors else "queued")
    return info.state in states_for(action, wanted.state) and wanted.matches(info)


def states_for(action: str, state: State | None) -> tuple[State, ...]:
    """Return the states of the jobs that an action is to change. Raises InvalidConfig."""
    if action not in _DEFAULTS:
        raise InvalidConfig(key="action", reason=f"{action!r} is not retry or cancel")
    if state is None:
        return _DEFAULTS[action]
    possible = (*_DEFAULTS[action], *_OTHERS[action])
    if state not in possible:
        raise InvalidConfig(key="state", reason=f"to {action} jobs, it must be {' or '.join(possible)}")
    return (state,)
