"""What the body of a task can use: `current()`, and the exceptions `Fail` and `Snooze`."""

from __future__ import annotations

import math
from collections.abc import Callable
from contextvars import ContextVar
from datetime import datetime
from typing import TYPE_CHECKING, Any, Final

from millpond._core.durations import is_number
from millpond._core.tasks.call import Call
from millpond._core.tasks.describing import member_ids
from millpond._core.tasks.passes import Admission
from millpond._core.tasks.port import Lease
from millpond._core.tasks.status import Progress, time_of
from millpond._core.worker.messages import safe_text
from millpond.tasks._raised import Snooze
from millpond.tasks._steps.api import Steps
from millpond.tasks.job import Batch, Job
from millpond.wire.errors import InvalidRequest

if TYPE_CHECKING:
    from millpond.tasks.app import App

__all__ = ["Current", "Fail", "Snooze", "current", "running"]

NOTE_CHARACTERS_MAX: Final = 1000

running: Final[ContextVar[Current | None]] = ContextVar("millpond_job", default=None)


class Fail(Exception):
    """Raised by a task to fail its job at once, without retries."""


class Current(Steps):
    """The job that is running, as `current()` returns it."""

    __slots__ = (
        "_lease",
        "_report",
        "is_last_attempt",
        "is_running",
        "is_stopped",
        "last_progress",
        "limit_at",
    )

    def __init__(
        self,
        app: App,
        call: Call,
        attempt: int,
        is_last_attempt: bool,
        delivery: int = 0,
        *,
        lease: Lease | None,
        report: Callable[[Current, Progress], None],
        admission: Admission | None = None,
    ) -> None:
        super().__init__(app, call, attempt, delivery, admission)
        self._lease = lease
        self._report = report
        self.is_last_attempt = is_last_attempt
        """Whether the job fails for good if this attempt fails."""
        self.is_running = self.is_stopped = False
        self.limit_at = math.inf  # when the time limit is over, on the monotonic clock
        self.last_progress: Progress | None = None

    @property
    def id(self) -> str:
        """The job's id, which is the same at every attempt. Use it as an idempotency key."""
        return self._call.id

    @property
    def message(self) -> Call:  # for adapters
        return self._call

    @property
    def task(self) -> str:
        """The name of the task."""
        return self._call.task

    @property
    def due(self) -> datetime:
        """The time for which the job was planned; without a plan, when it was enqueued."""
        return time_of(self._call.first_due_ms or self._call.enqueued_ms)

    @property
    def cancelled(self) -> bool:
        """Whether to stop: the job was cancelled, it is past its time limit, or its worker has ended."""
        return self.is_stopped or (self._lease is not None and self._lease.is_cancelled)

    def _advanced(self) -> None:
        task = self._app.find_task(self.task)
        self.is_last_attempt = task is not None and not task.settings.waits

    def progress(self, done: float, *, of: float | None = None, note: str = "") -> None:
        """Report how far the job is, for `job.info().progress`. It does not wait, and can be called often."""
        if not (is_number(done) and (of is None or is_number(of)) and isinstance(note, str)):
            raise TypeError(f"progress takes finite numbers and a str, not {done!r}, {of!r} and {note!r}")
        self.last_progress = progress = Progress(done, of, safe_text(note[:NOTE_CHARACTERS_MAX]))
        self._report(self, progress)

    def batch(self) -> Batch[Any]:
        """Return the batch that this job continues. Raises InvalidRequest unless it was given as `then=`."""
        app, call, size = self._app, self._call, self._call.batch_size
        if size is None:
            raise InvalidRequest(reason=f"job {call.id} does not continue a batch")
        ids = app.session.call(lambda jobs: member_ids(jobs.port, call), repeats=True)
        return Batch(app, [Job(app, each) for each in ids], Job(app, call.id), collects=True, since_ms=0)


def current() -> Current:
    """Return the job that is running. Raises InvalidRequest outside a job, as in a plain call of a task."""
    job = running.get()
    if job is None:
        raise InvalidRequest(reason="current() is only known in a job; this function was called directly")
    return job
