"""The errors of `millpond.tasks`."""

from __future__ import annotations

from millpond.wire.errors.base import MillpondError
from millpond.wire.errors.codes import ErrorCode


class UnknownJob(MillpondError, LookupError, code=ErrorCode.UNKNOWN_JOB, status="NOT_FOUND"):
    """The job ID is unknown, or the job finished and its task's `keep` period has elapsed."""

    id: str
    message = "there is no job {id!r}, or it is no longer kept"


class UnknownTask(MillpondError, LookupError, code=ErrorCode.UNKNOWN_TASK, status="NOT_FOUND"):
    """No task has this name."""

    task: str
    message = "there is no task {task!r}"


class InvalidArguments(
    MillpondError, TypeError, ValueError, code=ErrorCode.INVALID_ARGUMENTS, status="INVALID_ARGUMENT"
):
    """The arguments do not match the task's signature.

    If a single argument is invalid, `argument` is its name.
    """

    task: str
    reason: str
    argument: str = ""

    def __str__(self) -> str:
        what = f"argument {self.argument!r}" if self.argument else "the arguments"
        return f"{what} of task {self.task}: {self.reason}"


class JobFailed(MillpondError, code=ErrorCode.JOB_FAILED, status="ABORTED"):
    """A job finished without a result.

    `state` is `"failed"`, `"cancelled"` or `"expired"`. For a failed job, `type`, `message` and `traceback`
    describe the exception from its last attempt. A child that was cancelled to break a deadlock has the
    `type` `"Deadlock"`.
    """

    id: str
    task: str
    state: str
    type: str = ""
    message: str = ""  # type: ignore[misc] # a fact here, as on other exceptions, and no template
    traceback: str = ""

    def __str__(self) -> str:
        how = "has failed" if self.state == "failed" else f"is {self.state}"
        why = f": {self.type}: {self.message}" if self.type else ""
        return f"job {self.id} of task {self.task} {how}{why}"
