"""The exceptions that bodies and steps raise, and the context variables with the running job and step.

It also turns an exception into the text that is stored. Many modules of this package import it, so it imports
only `_tracebacks`. Stored errors name their classes by this module, so the classes must stay here.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final
from weakref import WeakSet

from millpond._core.worker.messages import delay_of, reason_of
from millpond.tasks._tracebacks import traceback_of
from millpond.wire.durations import Duration

MESSAGE_CHARACTERS_MAX: Final = 2000
TRACEBACK_CHARACTERS_MAX: Final = 10_000


class RunningStep:
    """One try of a step's function."""

    __slots__ = (
        "_limit_at",
        "has_seen_cancelled",
        "is_late",
        "is_refused",
        "job",
        "name",
        "written_connections",
    )

    def __init__(self, job: object, name: str) -> None:
        self.job = job
        self.name = name
        self.is_late = False
        """Whether a plain function has ended after its timeout."""
        self.has_seen_cancelled = False
        """Whether the function has seen `cancelled`, and so may have returned before its work was done."""
        self.is_refused = False
        """Whether it has seen `cancelled` for a graceful cancellation. Its call then raises JobCancelled."""
        self.written_connections: WeakSet[object] | None = None
        """The SQLAlchemy connections that the function has written to, if the body has a transaction open."""
        self._limit_at = math.inf
        """When a plain function's timeout is over, by the monotonic clock. Infinite unless one is running."""

    def start_clock(self, timeout_s: float | None) -> None:
        self._limit_at = time.monotonic() + (timeout_s or math.inf)

    def stop_clock(self) -> None:
        self.is_late = time.monotonic() > self._limit_at
        self._limit_at = math.inf

    def check_timeout(self) -> bool:
        """Return whether the function is past its timeout, and remember if it has been told so."""
        self.has_seen_cancelled |= time.monotonic() > self._limit_at
        return self.has_seen_cancelled


class BranchBlock:
    """One block of `current().as_one_branch()`."""

    __slots__ = ("branch", "error", "is_open", "outer")

    def __init__(self, outer: BranchBlock | None, branch: object) -> None:
        self.outer = outer
        self.branch = branch
        """The asyncio task or the thread that has opened the outermost block."""
        self.is_open = True
        self.error: Exception | None = None
        """The exception that has left the block. It stands for all failures and cancellations inside."""

    def hides_failures(self) -> bool:
        """Whether the caller is outside this block, and no exception can have left the block yet."""
        block = running_branch.get()
        while block is not None and block is not self:
            block = block.outer
        return self.is_open and block is None


running_job: Final[ContextVar[Any]] = ContextVar("millpond_job", default=None)
"""The `Current` of the job whose code runs."""
running_branch: Final[ContextVar[BranchBlock | None]] = ContextVar("millpond_branch", default=None)
"""Stands for the block of `current().as_one_branch()` that this context is in, if any."""
running_step: Final[ContextVar[RunningStep | None]] = ContextVar("millpond_step", default=None)
"""The step whose function runs in this context, if any."""


class Suspended(BaseException):
    """The `BaseException` that unwinds a task's function when its pass ends, as at the start of a wait.

    It is not a failure. Catching it has no effect, because every later step call raises it again.
    """


class WorkflowStopped(Exception):
    """The error of a job whose body does not fit its stored steps. The job waits for corrected code."""


class SignalTimeout(TimeoutError):
    """The `TimeoutError` from `Current.wait` or `Current.receive_message` when nothing arrives in time.

    Later passes raise it at the same call.
    """


class InvalidMessage(ValueError):
    """The `ValueError` from `Current.receive_message` when the next message has the wrong type.

    The message is consumed, so the next call receives the one after it.
    """


class Deadlock(Exception):
    """The exception from a wait for the result of a job that cannot end until the calling job has ended.

    That job needs an `order` value which the caller holds, or waits for the caller's result, directly or
    through other jobs. Like `Fail`, the exception is not retried.
    """


class JobCancelled(Exception):
    """The exception that steps and waits raise once their job has been cancelled.

    Catch it to undo earlier steps. Calls inside `with current().undoing():` run normally, and the job then
    finishes as `cancelled`. If the job catches it and calls another step outside that block, the job fails.
    """


class Snooze(Exception):
    """An exception that a task raises to run its job again later, without consuming an attempt.

    Args:
        delay: Seconds until the job runs again.
    """

    def __init__(self, delay: Duration) -> None:
        super().__init__(delay)
        self.seconds = delay_of(delay)


def described(error: BaseException) -> tuple[str, str, str]:
    """Return an exception's type, message and traceback, within the limits of a status."""
    name = type(error).__name__
    message = reason_of(error).removeprefix(f"{name}: ")[:MESSAGE_CHARACTERS_MAX]
    trace = traceback_of(error)
    if len(trace) > TRACEBACK_CHARACTERS_MAX:
        half = TRACEBACK_CHARACTERS_MAX // 2
        trace = f"{trace[:half]}\n…\n{trace[-half:]}"
    return name, message, trace


def leaves_of(error: BaseException) -> list[BaseException]:
    """Return a list with the exception itself, or for a group, with all its members that are no groups."""
    if isinstance(error, BaseExceptionGroup):
        return [leaf for member in error.exceptions for leaf in leaves_of(member)]
    return [error]


calling_job: Final[ContextVar[object]] = ContextVar("millpond_call", default=None)
"""The job whose step or send is under way in this context. Timers that are set meanwhile are not
its body's.
"""


@contextmanager
def sending() -> Iterator[None]:
    """Keep the timers of a send out of the job's history. A replay skips the send, and would fire one of the
    body's timers in their place (rule J11).
    """
    outer_job = calling_job.get()
    calling_job.set(running_job.get())
    try:
        yield
    finally:
        calling_job.set(outer_job)  # not `reset`, since the collector may close a send in another context
