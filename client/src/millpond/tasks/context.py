"""What the body of a task can use: `current()`, and the exceptions `Fail` and `Snooze`.

A `Current` stands for one attempt. `handling` makes it, or `body` in a process of the pool, and `body` puts
it into the context variable `running` while the task's function runs.

A job with steps runs from its first line in each pass, and a call whose name has an outcome returns that at
once. `_steps` does that work. The calls for functions and children are inherited from `_steps.api.StepCalls`,
which `using` also returns.
"""

from __future__ import annotations

import math
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from contextvars import ContextVar
from datetime import datetime
from itertools import count
from typing import TYPE_CHECKING, Any, Final, NoReturn, TypeVar, overload

from millpond._core.typed_json import WITHOUT_WARNING
from millpond._core.worker.messages import safe_text
from millpond._jobs.call import TaskCall, encode
from millpond._jobs.history import Kind
from millpond._jobs.owner.commands import Delivery
from millpond._jobs.sizes import ADVICE, too_large
from millpond._jobs.status import Progress, time_of
from millpond.tasks._raised import BranchBlock, Snooze, Suspended, running_branch, running_job, running_step
from millpond.tasks._rules.attempts import NextRun
from millpond.tasks._rules.describing import member_ids
from millpond.tasks._rules.passes import Admission
from millpond.tasks._rules.port import Lease
from millpond.tasks._steps import results, waits
from millpond.tasks._steps.api import NO_OPTIONS, StepCalls, is_call_of
from millpond.tasks._steps.call import Branch, Outcome, StepCall
from millpond.tasks._steps.emitting import is_on_event_loop
from millpond.tasks._steps.stepper import BodyEnvironment, Stepper, Stop
from millpond.tasks._steps.threads import ThreadBranch, blocking
from millpond.tasks._steps.undoing import CONTINUE_AS
from millpond.tasks._steps.waits import Until
from millpond.tasks._values.annotations import converter_for
from millpond.tasks.job import Batch, Job
from millpond.tasks.session import new_id
from millpond.tasks.task import Prepared
from millpond.wire.durations import is_number
from millpond.wire.errors import InvalidRecord, InvalidRequest

if TYPE_CHECKING:
    from collections import deque
    from concurrent.futures import Executor

    from millpond.tasks._working.last_lines import Line
    from millpond.tasks.app import App

__all__ = ["Current", "Fail", "Snooze", "current", "running"]

T = TypeVar("T")

NOTE_CHARACTERS_MAX: Final = 1000

running: Final[ContextVar[Current | None]] = running_job
_beginning: Final = threading.Lock()
"""Held while a job gets its `Stepper`, since two threads of a body may call its first step at once."""


class Fail(Exception):
    """Raised by a task to fail its job at once, without retries."""


class Current(StepCalls):
    """The job that is running, as `current()` returns it."""

    __slots__ = (
        "_admission",
        "_app",
        "_body_task",
        "_body_thread",
        "_call",
        "_has_output",
        "_is_in_function",
        "_is_worker_stopping",
        "_lease",
        "_numbers",
        "_outer_error",
        "_report",
        "_threads",
        "_was_last_attempt",
        "attempt",
        "delivery",
        "is_running",
        "is_stopped",
        "last_lines",
        "last_progress",
        "limit_at",
        "shared_call",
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
        has_output: bool = False,
    ) -> None:
        super().__init__(None, NO_OPTIONS)
        self._app = app
        self._call = call
        self.attempt = attempt
        """The number of this attempt, from 1."""
        # The attempt as the job's message counts it. It is 0 if no earlier delivery can have begun.
        self.delivery = delivery
        self.stepper: Stepper | None = None  # from the first step on
        self.shared_call: Current | None = None  # the call of a bulk task that has this job's item
        self._admission = admission
        self._has_output = has_output  # whether earlier passes have emitted something
        self._is_in_function = False  # whether the task's own function is running, and not only a hook
        self._numbers: dict[str, Iterator[int]] | None = None  # for each name that `numbered` has got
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
        self.last_lines: deque[Line] | None = None  # of its log, from the first one on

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
    def is_replaying(self) -> bool:
        """Whether the body is repeating what an earlier pass has done, on its way to the first step without
        an outcome. Use it to log a line only once. It is False in a step's function and in hooks. Never let
        it decide which steps are called.
        """
        stepper = self.stepper
        step = running_step.get()
        if stepper is None or not self._is_in_function or (step is not None and step.job is self):
            return False
        if not stepper.rules.is_loaded and not is_on_event_loop():  # a coroutine's are loaded before it runs
            stepper.ask(stepper.rules.load)
        return stepper.is_replaying

    @property
    def cancelled(self) -> bool:
        """Whether to stop: the job was cancelled, it is past its time limit, or its worker has ended. In a
        step's function, also whether that is past its `timeout`. With `graceful_cancel="explicit"`, a
        cancellation shows only in the function of a step that does not undo others.
        """
        step = running_step.get()
        if step is None or step.job is not self:
            return self._must_stop()
        return self._must_stop() or step.check_timeout() or self._stepper().undoing.tells_to_stop(step)

    def _must_stop(self) -> bool:
        """Whether the worker has told the body to stop, or somebody has cancelled the job."""
        return self.is_stopped or (self._lease is not None and self._lease.is_cancelled)

    def _is_lasting(self, error: BaseException) -> bool:
        """Whether an exception would fail the job without retries."""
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
        self._is_in_function = True
        if self._has_output:
            with suppress(Suspended):  # the body's first call raises it again
                self._stepper().emitter.take_over()
        status = None if self._admission is None else self._admission.status
        has_steps = self._call.is_resumed or (status is not None and status.has_steps)
        return self._stepper() if has_steps else None

    def _end_body(self) -> Stepper | None:
        """Note that the task's function has ended. Returns the state of the pass, if the job has one."""
        with _beginning:
            self._is_in_function = False
            return self.stepper

    def _let_go(self) -> None:
        """After the attempt: cut the cycles of references, so that no garbage collection has to."""
        self._body_task = None
        if self.stepper is not None:
            self.stepper.let_go()

    def _stepper(self) -> Stepper:
        """Return the state of the pass, which is made at the first call."""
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
            is_explicit=task is not None and task.settings.is_explicit,
            runs_again=task is not None and task.settings.runs_again,
            outer_error=self._outer_error,
            value_bytes_max=self._app.value_bytes_max,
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

    def emit(self, item: Any) -> None:
        """Add an item to the job's output, for `job.output()`. It takes what a task can return, and raises
        InvalidRecord or RecordTooLarge for anything else. A job that emits over 16 MiB fails.

        The item is stored in the background, and before the step's outcome or the job's result. A thread
        that emits faster than that waits here. A coroutine never does, unless it awaits the twin `aemit`.

        It raises InvalidRequest in a hook, and after the task's function has ended. The runs of `continue_as`
        share one output and its limit. With all withdrawn items, an output can have 64 MiB.

        A later pass does not add again what the body has emitted outside steps. In further threads and
        asyncio tasks, such repeats are recognised by their values, so emit anything that varies within a
        step.
        """
        stepper, must_wait = self._emit(item)
        if must_wait and not is_on_event_loop():
            stepper.ask(stepper.emitter.store)

    async def aemit(self, item: Any) -> None:
        stepper, must_wait = self._emit(item)
        if must_wait:
            await stepper.aask(stepper.emitter.store)

    def _emit(self, item: Any) -> tuple[Stepper, bool]:
        """Queue an item. Returns the state of the pass, and whether too much is unstored."""
        try:
            value = converter_for(item).encode(item, WITHOUT_WARNING)
        except TypeError as error:
            raise InvalidRecord(reason=f"the item cannot be emitted: {error}") from None
        if len(value) > self._app.value_bytes_max:
            raise too_large(len(value), self._app.value_bytes_max)
        stepper = self.stepper
        if stepper is None:
            stepper = self._stepper() if self._is_in_function else None
            if stepper is None or not self._is_in_function:  # the function may have ended meanwhile
                raise InvalidRequest(reason="emit is only for the task's function, and that is not running")
        return stepper, stepper.emitter.emit(value, has_context=running.get() is self)

    def batch(self) -> Batch[Any]:
        """Return the batch that this job continues. Raises InvalidRequest unless it was given as `then=`."""
        app = self._app
        call = self._call
        size = self._call.batch_size
        if size is None:
            raise InvalidRequest(reason=f"job {call.id} is not the `then=` job of a batch")
        ids = app.session.call(lambda jobs: member_ids(jobs.port, call), repeats=True)
        members: list[Job[Any]] = [Job(app, member_id) for member_id in ids]
        return Batch(app, members, Job(app, call.id), collects=True, since_ms=0)

    # --- steps ------------------------------------------------------------------------------------------

    def _begin(self, name: str) -> Stepper:
        """Return the state of the pass, if a call may begin here. Raises Suspended otherwise."""
        stepper = self._stepper()
        stepper.check()
        step = running_step.get()
        if step is not None and step.job is self:
            reason = f"steps do not nest, but the function of {step.name!r} calls another step"
            stepper.end(Stop("fail", InvalidRequest(reason=reason)))
        stepper.emitter.note_call(name)
        return stepper

    def _in_thread(self, name: str, kind: Kind) -> StepCall:
        stepper = self._begin(name)
        return StepCall(self, stepper, ThreadBranch(stepper), name, kind)

    def _in_task(self, name: str, kind: Kind) -> StepCall:
        from millpond.tasks._steps.coroutines import TaskBranch  # noqa: PLC0415 - it loads asyncio

        stepper = self._begin(name)
        branch: Branch = TaskBranch(self, stepper, self._app._step_hooks)  # noqa: SLF001 - not for users
        return StepCall(self, stepper, branch, name, kind)

    @property
    def step_name(self) -> str | None:
        """In a step's function: the name of that step. Otherwise None."""
        step = running_step.get()
        return step.name if step is not None and step.job is self else None

    def numbered(self, name: str, /) -> str:
        """Return the name at its first use in a pass, then `name #2`, and so on. It names the steps of code
        that can run several times in one job, in the same order in each pass.
        """
        with _beginning:
            self._numbers = self._numbers or {}
            number = next(self._numbers.setdefault(name, count(1)))
        return name if number == 1 else f"{name} #{number}"

    @property
    def step_id(self) -> str:
        """In a step's function: an id that is the same each time that the step runs, for idempotency keys."""
        step = running_step.get()
        if step is None or step.job is not self:
            raise InvalidRequest(reason="step_id is only known in the function of a step")
        return self._stepper().rules.step_id(step.name)

    def undoing(self) -> AbstractContextManager[None]:
        """Return a context manager for steps that undo others. Its calls do not raise JobCancelled, and
        neither do those of the asyncio tasks and copied contexts that begin within it.

        In a thread of your own, or a task that takes its work from a queue, put the block around the call
        itself. A cancellation still cancels children that had begun in the block; their call raises
        JobFailed.
        """
        return self._stepper().undoing.block()

    @contextmanager
    def as_one_branch(self) -> Iterator[None]:
        """Surround a library whose asyncio tasks work only for each other. While one of them is in a wait of
        this job, the others do not count as busy. So the job frees its worker at once.

        Until the block ends, steps outside it do not prevent the retry of a step that has failed inside it.
        So code outside the block must not react to such a failure earlier.
        """
        block = BranchBlock(running_branch.get())
        token = running_branch.set(block)
        try:
            yield
        except Exception as error:  # only noted, and re-raised
            block.error = error
            raise
        finally:
            block.is_open = False
            running_branch.reset(token)

    # --- waits ------------------------------------------------------------------------------------------

    def sleep(self, name: str, until: Until, /) -> None:
        """Go on after a duration, which counts from when a pass first gets here, or at an aware datetime.
        Meanwhile the job holds no worker. `asleep` is the twin for coroutines.

        A time in the past returns at once. During any wait, the job keeps its unique key, its progress and
        its trace, and does not count towards a `limit`. Each pass counts towards a `rate`.
        """
        call = self._in_thread(name, "sleep")
        results.raise_if_failed(call, blocking(waits.for_time(call, until)))

    async def asleep(self, name: str, until: Until, /) -> None:
        call = self._in_task(name, "sleep")
        results.raise_if_failed(call, await waits.for_time(call, until))

    @overload
    def wait(self, name: str, kind: type[T], /, *, timeout: Until | None = None) -> T: ...

    @overload
    def wait(self, name: str, kind: Any = ..., /, *, timeout: Until | None = None) -> Any: ...

    def wait(self, name: str, kind: Any = Any, /, *, timeout: Until | None = None) -> Any:
        """Return the value of the signal with this name, as the type `kind`, when it has come. Raises
        SignalTimeout. `await_signal` is the twin for coroutines.

        The timeout goes by the cluster's clock, and runs even while no worker does. A signal or a message
        queues the waiting job even if its queue is full, and is still there after a purge and `retry()`.
        """
        call = self._in_thread(name, "signal")
        return results.of_sender(call, blocking(waits.for_signal(call, timeout)), kind)

    @overload
    async def await_signal(self, name: str, kind: type[T], /, *, timeout: Until | None = None) -> T: ...

    @overload
    async def await_signal(self, name: str, kind: Any = ..., /, *, timeout: Until | None = None) -> Any: ...

    async def await_signal(self, name: str, kind: Any = Any, /, *, timeout: Until | None = None) -> Any:
        call = self._in_task(name, "signal")
        return results.of_sender(call, await waits.for_signal(call, timeout), kind)

    @overload
    def receive_message(
        self, name: str, kind: type[T], /, *, channel: str, timeout: Until | None = None
    ) -> T: ...

    @overload
    def receive_message(
        self, name: str, kind: Any = ..., /, *, channel: str, timeout: Until | None = None
    ) -> Any: ...

    def receive_message(
        self, name: str, kind: Any = Any, /, *, channel: str, timeout: Until | None = None
    ) -> Any:
        """Take the next message of a channel, as the type `kind`, when there is one. Raises InvalidMessage,
        and SignalTimeout without taking one. `areceive_message` is the twin for coroutines.
        """
        call = self._in_thread(name, "message")
        return results.of_sender(call, blocking(waits.for_message(call, channel, kind, timeout)), kind)

    @overload
    async def areceive_message(
        self, name: str, kind: type[T], /, *, channel: str, timeout: Until | None = None
    ) -> T: ...

    @overload
    async def areceive_message(
        self, name: str, kind: Any = ..., /, *, channel: str, timeout: Until | None = None
    ) -> Any: ...

    async def areceive_message(
        self, name: str, kind: Any = Any, /, *, channel: str, timeout: Until | None = None
    ) -> Any:
        call = self._in_task(name, "message")
        return results.of_sender(call, await waits.for_message(call, channel, kind, timeout), kind)

    # --- new runs ---------------------------------------------------------------------------------------

    def continue_as(self, job: Prepared, /) -> NoReturn:
        """End this run of the job, and begin one of `task.later(…)` without any steps. The job keeps its id,
        its unique key, its unread messages and its unused signals. `acontinue_as` is the twin for coroutines.

        It takes any task of the same app. `result()` and a parent get the last run's result. Earlier steps
        are deleted, and each run has new step ids. It does not wait for a branch that listens for messages;
        to check for one in each run, call `receive_message` with `timeout=0`.
        """
        call = self._in_thread(CONTINUE_AS, "step")
        self._continue(call, blocking(call.before_new_run()), job)

    async def acontinue_as(self, job: Prepared, /) -> NoReturn:
        call = self._in_task(CONTINUE_AS, "step")
        self._continue(call, await call.before_new_run(), job)

    def _continue(self, call: StepCall, cancelled: Outcome | None, job: Prepared) -> NoReturn:
        """End the pass, so that the job begins a new run. `cancelled`: the JobCancelled to raise instead."""
        stepper = call.stepper
        if cancelled is not None:
            results.raise_if_failed(call, cancelled)
        if not is_call_of(self._app, job):
            reason = f"continue_as takes `task.later(…)` of a task of app {self._app.name}"
            stepper.end(Stop("fail", InvalidRequest(reason=reason)))
        # A cancelled job begins no new run. If the cancellation has come too recently to be known here, the
        # owner gives the old run another pass (rule J14).
        if call.undoes_steps and stepper.is_job_cancelled:
            if job.call.task == self._call.task:
                stepper.end(stepper.stop_after_undoing(None))
            advice = f"If {job.call.task} undoes its steps, `call` that task"
            stepper.end(Stop("fail", InvalidRequest(reason=f"a cancelled job begins no new run. {advice}")))
        signals = stepper.rules.unused_signals
        bytes_max = self._app.value_bytes_max
        if len(job.call.arguments) + len(encode(signals)) > bytes_max:
            reason = f"the arguments of a new run and the job's unused signals can have {bytes_max} bytes"
            stepper.end(Stop("fail", InvalidRequest(reason=f"{reason}; {ADVICE}")))
        task = self._app.find_task(job.call.task)
        is_graceful = task is not None and task.settings.is_graceful
        next_run = NextRun(job.call, signals, stepper.rules.seen_signals, is_graceful)
        stepper.end(Stop("snooze", is_orderly=True, next_run=next_run))


def current() -> Current:
    """Return the job that is running. Raises InvalidRequest outside a job, as in a plain call of a task."""
    job = running.get()
    if job is None:
        raise InvalidRequest(reason="current() is only known in a job; this function was called directly")
    return job
