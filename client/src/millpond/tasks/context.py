"""What the body of a task can use: `current()`, and the exceptions `Fail` and `Snooze`.

A `Current` stands for one attempt. `handling` makes it, or `body` in a process of the pool, and `body` puts
it into the context variable `running` while the task's function runs. Its calls for steps are in
`_steps.api`.
"""

from __future__ import annotations

import math
import sys
import threading
from collections.abc import Callable
from contextvars import ContextVar
from datetime import datetime
from typing import TYPE_CHECKING, Any, Final

from millpond._core.durations import is_number
from millpond._core.tasks.call import TaskCall
from millpond._core.tasks.describing import member_ids
from millpond._core.tasks.owner.commands import Delivery
from millpond._core.tasks.passes import Admission
from millpond._core.tasks.port import Lease
from millpond._core.tasks.status import Progress, time_of
from millpond._core.worker.messages import safe_text
from millpond.tasks._raised import Snooze, running_job, running_step
from millpond.tasks._steps.api import Steps
from millpond.tasks._steps.stepper import BodyEnvironment, Stepper
from millpond.tasks.job import Batch, Job
from millpond.tasks.session import new_id
from millpond.wire.errors import InvalidRequest

if TYPE_CHECKING:
    from concurrent.futures import Executor

    from millpond.tasks.app import App

__all__ = ["Current", "Fail", "Snooze", "current", "running"]

NOTE_CHARACTERS_MAX: Final = 1000

running: Final[ContextVar[Current | None]] = running_job
_beginning: Final = threading.Lock()
"""Held while a job gets its `Stepper`, since two threads of a body may call its first step at once."""


class Fail(Exception):
    """Raised by a task to fail its job at once, without retries."""


class Current(Steps):
    """The job that is running, as `current()` returns it."""

    __slots__ = (
        "_admission",
        "_body_task",
        "_body_thread",
        "_is_worker_stopping",
        "_lease",
        "_outer_error",
        "_report",
        "_threads",
        "_was_last_attempt",
        "attempt",
        "delivery",
        "is_running",
        "is_stopped",
        "last_progress",
        "limit_at",
        "stepper",
    )

    def __init__(
        self,
        app: App,
        call: TaskCall,
        attempt: int,
        is_last_attempt: bool,
        delivery: int = 0,
        *,
        lease: Lease | None,
        report: Callable[[Current, Progress], None],
        admission: Admission | None = None,
    ) -> None:
        super().__init__(app, call)
        self.attempt = attempt
        """The number of this attempt, from 1."""
        # The attempt as the job's message counts it. It is 0 if no earlier delivery can have begun.
        self.delivery = delivery
        self.stepper: Stepper | None = None  # from the first step on
        self._admission = admission
        self._body_thread = 0
        self._body_task: object = None
        self._outer_error: BaseException | None = None
        self._is_worker_stopping: Callable[[], bool] = bool
        self._threads: Executor | None = None
        self._lease = lease
        self._report = report
        self._was_last_attempt = is_last_attempt
        self.is_running = False  # whether the body is running
        self.is_stopped = False  # whether the worker has told the body to stop
        self.limit_at = math.inf  # when the time limit is over, on the monotonic clock
        self.last_progress: Progress | None = None

    @property
    def id(self) -> str:
        """The job's id, which is the same at every attempt. Use it as an idempotency key."""
        return self._call.id

    @property
    def message(self) -> TaskCall:  # for adapters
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
    def is_last_attempt(self) -> bool:
        """Whether the job fails for good if this attempt fails."""
        if self.stepper is None or not self.stepper.has_advanced:
            return self._was_last_attempt
        task = self._app.find_task(self.task)  # the count of retries starts again at each new result
        return task is not None and not task.settings.waits_of(self._call)

    @is_last_attempt.setter
    def is_last_attempt(self, is_last: bool) -> None:
        self._was_last_attempt = is_last

    @property
    def cancelled(self) -> bool:
        """Whether to stop: the job was cancelled, it is past its time limit, or its worker has ended. In a
        step's function, also whether that is past its `timeout`.
        """
        step = running_step.get()
        return self._must_stop() or (step is not None and step.job is self and step.check_timeout())

    def _must_stop(self) -> bool:
        """Whether the worker has told the body to stop, or somebody has cancelled the job."""
        return self.is_stopped or (self._lease is not None and self._lease.is_cancelled)

    def _is_lasting(self, error: BaseException) -> bool:
        task = self._app.find_task(self.task)
        if isinstance(error, Fail):
            return True
        return task is not None and isinstance(error, task.settings.fail_on)

    def _place(self, is_worker_stopping: Callable[[], bool], threads: Executor | None) -> None:
        """Connect the job to its worker: how to ask whether that stops, and where `astep` runs plain
        functions.
        """
        self._is_worker_stopping = is_worker_stopping
        self._threads = threads

    def _begin_body(self, task: object = None) -> Stepper | None:
        """Note where the body runs: in the calling thread, and in this asyncio task if it is a coroutine.
        Returns the state of the pass if the job has steps from earlier passes.
        """
        self._body_thread = threading.get_ident()
        self._body_task = task
        self._outer_error = sys.exception()
        status = None if self._admission is None else self._admission.status
        has_steps = self._call.is_resumed or (status is not None and status.has_steps)
        return self._stepper() if has_steps else None

    def _stepper(self) -> Stepper:
        if self.stepper is not None:
            return self.stepper
        task = self._app.find_task(self.task)
        environment = BodyEnvironment(
            is_cancelled=self._must_stop,
            is_worker_stopping=self._is_worker_stopping,
            limit_s=(task and task.settings.time_limit) or math.inf,
            package="" if task is None else task.function.__module__.partition(".")[0],
            body_thread=self._body_thread or threading.get_ident(),
            body_task=self._body_task,
            threads=self._threads,
            is_graceful=task is not None and task.settings.is_graceful,
            outer_error=self._outer_error,
        )
        admission = self._admission or Admission(Delivery(new_id(), self._call, self.attempt))
        stepper = Stepper(self._app.session, admission, self.attempt, self.delivery, environment)
        with _beginning:
            self.stepper = self.stepper or stepper
        return self.stepper

    def progress(self, done: float, *, of: float | None = None, note: str = "") -> None:
        """Report how far the job is, for `job.info().progress`. It does not wait, and can be called often."""
        are_numbers = is_number(done) and (of is None or is_number(of))
        if not (are_numbers and isinstance(note, str)):
            raise TypeError(f"progress takes finite numbers and a str, not {done!r}, {of!r} and {note!r}")
        self.last_progress = progress = Progress(done, of, safe_text(note[:NOTE_CHARACTERS_MAX]))
        self._report(self, progress)

    def batch(self) -> Batch[Any]:
        """Return the batch that this job continues. Raises InvalidRequest unless it was given as `then=`."""
        app = self._app
        call = self._call
        size = self._call.batch_size
        if size is None:
            raise InvalidRequest(reason=f"job {call.id} does not continue a batch")
        ids = app.session.call(lambda jobs: member_ids(jobs.port, call), repeats=True)
        members: list[Job[Any]] = [Job(app, member_id) for member_id in ids]
        return Batch(app, members, Job(app, call.id), collects=True, since_ms=0)


def current() -> Current:
    """Return the job that is running. Raises InvalidRequest outside a job, as in a plain call of a task."""
    job = running.get()
    if job is None:
        raise InvalidRequest(reason="current() is only known in a job; this function was called directly")
    return job
