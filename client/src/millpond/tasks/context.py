"""What the body of a task can use: `current()`, and the exceptions `Fail` and `Snooze`.

A `Current` stands for one attempt. `handling` makes it, or `body` in a process of the pool, and `body` puts
it into the context variable `running` while the task's function runs.

A job with steps runs from its first line in each pass, and a call whose name has an outcome returns that at
once. `_steps` does that work. The calls for functions and children are inherited from `_steps.api.StepCalls`,
which `using` also returns.

`make docs` copies the docstring of each coroutine here from its blocking method. Edit that one.
"""

from __future__ import annotations

import math
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from contextvars import ContextVar
from datetime import datetime
from functools import cache
from typing import TYPE_CHECKING, Any, Final, NoReturn, TypeVar, overload

from millpond._core.worker.messages import safe_text
from millpond._jobs.call import TaskCall, encode
from millpond._jobs.history import Kind
from millpond._jobs.owner.commands import Delivery
from millpond._jobs.sizes import ADVICE, too_large
from millpond._jobs.status import Progress, time_of
from millpond.tasks._raised import (
    BranchBlock,
    Deadlock,
    Snooze,
    Suspended,
    running_branch,
    running_job,
    running_step,
    sending,
)
from millpond.tasks._rules.attempts import NextRun
from millpond.tasks._rules.describing import member_ids
from millpond.tasks._rules.passes import Admission
from millpond.tasks._rules.port import Lease
from millpond.tasks._steps import waits
from millpond.tasks._steps.api import NO_OPTIONS, StepCalls, is_call_of
from millpond.tasks._steps.call import Branch, Outcome, StepCall
from millpond.tasks._steps.concurrency.threads import ThreadBranch, blocking
from millpond.tasks._steps.outcomes import results
from millpond.tasks._steps.outcomes.failures import running_item
from millpond.tasks._steps.replay.lineage import marks_of
from millpond.tasks._steps.replay.numbering import Numbering
from millpond.tasks._steps.sending.emitting import is_on_event_loop, running_task
from millpond.tasks._steps.sending.new_sends import match_by_place, prepare_send
from millpond.tasks._steps.sending.sends import Content, Note, Once, Place, Sends
from millpond.tasks._steps.stepper import BodyEnvironment, Stepper, Stop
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
_in_function: Final[ContextVar[Current | None]] = ContextVar("millpond_function", default=None)
"""Set in a task's function, and so in the branches that it starts, but not in its hooks."""
_beginning: Final = threading.Lock()
"""Held while a job gets its `Stepper`, since two threads of a body may call its first step at once."""


class Fail(Exception):
    """An exception that a task raises to fail its job immediately, without retries."""


class Current(StepCalls):
    """The running job, as returned by `current()`.

    Use it inside a task to read the job's ID, report progress, emit output and run steps.

    A job with steps is replayed from the first line of its function after a wait or a crash. Each such
    execution is a pass. Steps that finished in an earlier pass return their stored outcome instead of running
    again.
    """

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
        "_numbering",
        "_outer_error",
        "_report",
        "_sends",
        "_threads",
        "_was_between_steps",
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
        """The number of this attempt, starting at 1."""
        # The attempt as the job's message counts it. It is 0 if no earlier delivery can have begun.
        self.delivery = delivery
        self.stepper: Stepper | None = None  # from the first step on
        self.shared_call: Current | None = None  # the call of a bulk task that has this job's item
        self._admission = admission
        self._has_output = has_output  # whether earlier passes have emitted something
        self._is_in_function = False  # whether the task's own function is running, and not only a hook
        self._numbering: Numbering | None = None
        self._sends: Sends | None = None
        self._body_thread = 0
        self._body_task: object = None
        self._outer_error: BaseException | None = None
        self._is_worker_stopping: Callable[[], bool] = bool
        self._was_between_steps: bool | None = None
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
        """The job's ID. It is the same for every attempt, so you can use it as an idempotency key."""
        return self._call.id

    @property
    def message(self) -> TaskCall:  # for adapters
        return self._call

    @property
    def task(self) -> str:
        """The name of the job's task."""
        return self._call.task

    @property
    def due(self) -> datetime:
        """The time for which the job was scheduled, or when it was enqueued if it was not scheduled."""
        return time_of(self._call.first_due_ms or self._call.enqueued_ms)

    @property
    def is_last_attempt(self) -> bool:
        """Whether the job fails permanently if this attempt fails."""
        if self.stepper is None or not self.stepper.has_advanced:
            return self._was_last_attempt
        task = self._app.find_task(self.task)  # the count of retries starts again at each new result
        return task is not None and not task.settings.waits_of(self._call)

    @is_last_attempt.setter
    def is_last_attempt(self, is_last: bool) -> None:
        self._was_last_attempt = is_last

    @property
    def is_replaying(self) -> bool:
        """Whether the job is replaying an earlier pass, and has not yet reached a step without an outcome.

        Use it to log a line only once. Never use it to decide which steps to call. It is `False` in a step's
        function and in hooks.
        """
        return self.stepper is not None and self._is_in_body and self._loaded(self.stepper).is_replaying

    @property
    def _is_in_body(self) -> bool:
        """Whether the caller is the task's function, and neither a step's function nor a hook."""
        return self._is_in_function and self.step_name is None

    @property
    def _is_in_branch(self) -> bool:
        """As `_is_in_body`, but also in a branch that outlasts the function, if another pass may follow."""
        if self._is_in_function or self.stepper is None:
            return self._is_in_body
        return _in_function.get() is self and self.step_name is None and not self.stepper.has_returned

    @staticmethod
    def _loaded(stepper: Stepper) -> Stepper:
        if not stepper.rules.is_loaded and not is_on_event_loop():  # a coroutine's are loaded before it runs
            stepper.ask(stepper.rules.load)
        return stepper

    @property
    def cancelled(self) -> bool:
        """Whether the running code should stop.

        It becomes `True` when the job is cancelled, exceeds its time limit, or its worker has stopped. In a
        step's function, it also becomes `True` when the step exceeds its `timeout`.

        Once a job has begun its steps, a cancellation shows here about a second after the first check, and
        never within `undoing()`.
        """
        step = running_step.get()
        if step is None or step.job is not self:
            return self._must_stop() or (
                self.stepper is not None and self.stepper.undoing.tells_body_to_stop()
            )
        return self._must_stop() or step.check_timeout() or self._stepper().undoing.tells_to_stop(step)

    def _must_stop(self) -> bool:
        """Whether the worker has told the body to stop, or somebody has cancelled the job."""
        return self.is_stopped or (self._lease is not None and self._lease.is_cancelled)

    def _is_lasting(self, error: BaseException) -> bool:
        """Whether an exception would fail the job without retries."""
        task = self._app.find_task(self.task)
        if isinstance(error, Fail | Deadlock):
            return True
        return task is not None and isinstance(error, task.settings.fail_on)

    def _place(self, is_worker_stopping: Callable[[], bool], threads: Executor | None) -> None:
        """Connect the job to its worker: how to ask whether that stops, and where `astep` runs plain
        functions.
        """
        self._is_worker_stopping = is_worker_stopping
        self._threads = threads

    def _stops_between_steps(self) -> bool:
        """Whether the body has steps, and was in none when this was first asked, before its interruption."""
        if self._was_between_steps is None:
            self._was_between_steps = self.stepper is not None and not self.stepper.activity.open
        return self._was_between_steps

    def _begin_body(self, task: object = None) -> Stepper | None:
        """Note where the body runs: in the calling thread, and in this asyncio task if it is a coroutine.
        Returns the state of the pass if the job has steps from earlier passes.
        """
        self._body_thread = threading.get_ident()
        self._body_task = task
        self._outer_error = sys.exception()
        self._is_in_function = True
        _in_function.set(self)
        if self._has_output:
            with suppress(Suspended):  # the body's first call raises it again
                self._stepper().emitter.take_over()
        status = None if self._admission is None else self._admission.status
        has_steps = self._call.is_resumed or (status is not None and status.has_steps)
        return self._stepper() if has_steps else None

    def _end_body(self) -> Stepper | None:
        """Note that the task's function has ended. Returns the state of the pass, if the job has one."""
        _in_function.set(None)
        with _beginning:
            self._is_in_function = False
            return self.stepper

    def _let_go(self) -> None:
        """After the attempt: cut the cycles of references, so that no garbage collection has to."""
        self._body_task = self._numbering = None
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
            sends=self._sent(),
            runs_again=task is not None and task.settings.runs_again,
            outer_error=self._outer_error,
            value_bytes_max=self._app.value_bytes_max,
        )
        admission = self._admission or Admission(Delivery(new_id(), self._call, self.attempt))
        stepper = Stepper(self._app.session, admission, self.attempt, self.delivery, environment)
        with _beginning:
            self.stepper = self.stepper or stepper
        return self.stepper

    def _sent(self) -> Sends:
        if self._sends is None:
            with _beginning:
                self._sends = self._sends or Sends()
        return self._sends

    def _claim_send(self, content: Content, new_id: str, now_ms: int) -> Note:
        """Return the note of a send without an ID, which the body is about to make."""
        sends = self._sent()
        stepper = self.stepper
        is_body_thread = threading.get_ident() == self._body_thread
        marks = () if is_body_thread and running_task() is self._body_task else marks_of()
        if stepper is None:
            return sends.claim(content, new_id, now_ms, 0, marks)
        rules = self._loaded(stepper).rules
        if rules.history.steps or rules.history.calls:
            sends.begin_steps(rules)
        if stepper.has_refused:  # a clean-up does not take the place of the job's other sends
            content = content._replace(target=f"{content.target} after its cancellation")
        position = stepper.path.position(None if is_body_thread else running_item())
        note = sends.claim(content, new_id, now_ms, position, marks)
        if sends.rules is None or stepper.has_ended:
            return note
        sender = Place(content.target, position, marks)
        return match_by_place(stepper, sender, note, None if is_body_thread else ThreadBranch(stepper))

    def _begin_send(self, note: Note) -> Once:
        sends = self._sent()
        if sends.rules is not None and note.answer is None:
            stepper = self._stepper()
            blocking(prepare_send(StepCall(self, stepper, ThreadBranch(stepper), "", "step"), note))
        return sends.once_for(note)

    async def _abegin_send(self, note: Note) -> Once:
        sends = self._sent()
        if sends.rules is not None and note.answer is None:
            stepper = self._stepper()
            with sending():
                await prepare_send(StepCall(self, stepper, self._task_branch(stepper), "", "step"), note)
        return sends.once_for(note)

    def _named_send(self, what: tuple[str, ...]) -> Once:
        """Begin a send with an ID, which the body makes in only one pass."""
        if self.stepper is None:
            return self._sent().named(what, None, 0)
        stepper = self._loaded(self.stepper)
        return self._sent().named(what, stepper.rules.history, stepper.path.latest_turn)

    def progress(self, done: float, *, of: float | None = None, note: str = "") -> None:
        """Report the job's progress, which any process can read from `job.info().progress`.

        This returns immediately, so you can call it often.

        Args:
            done: The amount of work completed, in any unit.
            of: The total amount of work, or `None` if it is unknown.
            note: A status message. It is truncated to 1000 characters.

        Raises:
            TypeError: `done` or `of` is not a finite number, or `note` is not a string.
        """
        are_numbers = is_number(done) and (of is None or is_number(of))
        if not (are_numbers and isinstance(note, str)):
            raise TypeError(f"progress takes finite numbers and a str, not {done!r}, {of!r} and {note!r}")
        self.last_progress = progress = Progress(done, of, safe_text(note[:NOTE_CHARACTERS_MAX]))
        self._report(self, progress)

    def emit(self, item: Any) -> None:
        """Append an item to the job's output, which any process can stream with `Job.output`.

        The item is stored in the background, and always before the step's outcome or the job's result. If the
        job emits faster than items can be stored, `emit` blocks in a thread, but never on an event loop.
        There, `await aemit(…)` provides the same backpressure.

        A job fails if it emits more than 16 MiB. The runs started by `continue_as` share one output and its
        limit. Including withdrawn items, an output can hold 64 MiB.

        Items emitted outside steps are not added again when a later pass replays them. In additional threads
        and asyncio tasks, such repeats are recognized by value, so emit anything nondeterministic from inside
        a step.

        Args:
            item: Any value that a task can return.

        Raises:
            InvalidRecord: The item cannot be serialized.
            RecordTooLarge: The item exceeds the app's `value_bytes_max`.
            InvalidRequest: It was called in a hook, or after the task's function has ended.
        """
        stepper, must_wait = self._emit(item)
        if must_wait and not is_on_event_loop():
            stepper.ask(stepper.emitter.store)

    async def aemit(self, item: Any) -> None:
        """Append an item to the job's output, which any process can stream with `Job.output`.

        The item is stored in the background, and always before the step's outcome or the job's result. If the
        job emits faster than items can be stored, `emit` blocks in a thread, but never on an event loop.
        There, `await aemit(…)` provides the same backpressure.

        A job fails if it emits more than 16 MiB. The runs started by `continue_as` share one output and its
        limit. Including withdrawn items, an output can hold 64 MiB.

        Items emitted outside steps are not added again when a later pass replays them. In additional threads
        and asyncio tasks, such repeats are recognized by value, so emit anything nondeterministic from inside
        a step.

        Args:
            item: Any value that a task can return.

        Raises:
            InvalidRecord: The item cannot be serialized.
            RecordTooLarge: The item exceeds the app's `value_bytes_max`.
            InvalidRequest: It was called in a hook, or after the task's function has ended.
        """
        stepper, must_wait = self._emit(item)
        if must_wait:
            await stepper.aask(stepper.emitter.store)

    def _emit(self, item: Any) -> tuple[Stepper, bool]:
        """Queue an item. Returns the state of the pass, and whether too much is unstored."""
        try:
            value = converter_for(item).encode(item)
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
        """Return the batch for which this job is the `then=` callback.

        Call `results()` on it to read the results of the batch's jobs.

        Raises:
            InvalidRequest: This job was not passed as `then=` to `enqueue_many`.
        """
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
            stepper.fail(f"steps do not nest, but the function of {step.name!r} calls another step")
        stepper.emitter.note_call(name)
        return stepper

    def _in_thread(self, name: str, kind: Kind) -> StepCall:
        stepper = self._begin(name)
        return StepCall(self, stepper, ThreadBranch(stepper), name, kind)

    def _in_task(self, name: str, kind: Kind) -> StepCall:
        stepper = self._begin(name)
        return StepCall(self, stepper, self._task_branch(stepper), name, kind)

    def _task_branch(self, stepper: Stepper) -> Branch:
        return _task_branch_class()(self, stepper, self._app._step_hooks)  # noqa: SLF001 - not for users

    @property
    def step_name(self) -> str | None:
        """The name of the step whose function is running, or `None` outside a step's function."""
        step = running_step.get()
        return step.name if step is not None and step.job is self else None

    def numbered(self, name: str, /) -> str:
        """Return a unique step name for code that can run several times in one job.

        The code must run in the same order on every pass, so the job fails if concurrent branches use the
        same name. Give each its own, as in `numbered(f"model {customer}")`.

        Args:
            name: The base name.

        Returns:
            `name` on its first use in a pass, then `name #2`, and so on.
        """
        self._check_order(name, f"concurrent branches use numbered({name!r}); put an ID of each in the name")
        return self._numbered(name)

    def _numbers(self) -> Numbering:
        """Call this under `_beginning`."""
        self._numbering = self._numbering or Numbering(self._body_task)
        return self._numbering

    def _numbered(self, name: str) -> str:
        with _beginning:
            return self._numbers().next_name(name)

    def _check_order(self, name: str, problem: str, task: object = None) -> None:
        """Fail the job if another pass may use a name in another order. `task`: the asyncio task that
        does.
        """
        block = running_branch.get()
        branch = task or (block.branch if block else _calling_branch())
        with _beginning:
            is_in_order = self._numbers().is_in_order(name, branch)
        if not is_in_order:
            self._stepper().fail(f"a replay could swap the results of its steps, because {problem}")

    def patched(self, *, old: str = "", new: str = "") -> None:
        """Declare that a release has renamed, added or removed a step.

        Without this, a job that has run the earlier code stops before its next new step. Call it in the body,
        before the changed place, until those jobs have finished. A name that ends with `*` stands for all
        names with that prefix. A job that has begun a renamed step keeps the old name, even for a signal.

        The same name as `old` and `new` declares that the body does not need what that step has changed in an
        object. Only a job that has stopped for such a stored change asks for this.

        Args:
            old: The step's former name. Omit it for an added step, which then runs in every job that
                reaches it.
            new: The step's current name. Omit it for a removed step.

        Raises:
            TypeError: Neither name is given, or only one of them ends with `*`.
        """
        names = [name for name in (old, new) if name]
        if not all(isinstance(it, str) for it in names) or len({it.endswith("*") for it in names}) != 1:
            raise TypeError(f"patched takes old=, new= or both, with a * in both or neither, not {names}")
        if self.stepper is not None:
            self._loaded(self.stepper).path.declare(old, new)
        elif old and new:  # the job has no history, but its step's ID has to outlast this pass
            self._stepper().path.declare(old, new)

    @property
    def step_id(self) -> str:
        """The running step's ID, for use as an idempotency key.

        It is the same every time the step runs, even after a rename that `patched` declares.

        Raises:
            InvalidRequest: It was read outside a step's function.
        """
        step = running_step.get()
        if step is None or step.job is not self:
            raise InvalidRequest(reason="step_id is only known in the function of a step")
        return self._stepper().rules.step_id(step.name)

    def undoing(self) -> AbstractContextManager[None]:
        """Return a context manager that marks the steps that undo other steps.

        Calls in the block do not raise `JobCancelled`, so they still run in a cancelled job. The same applies
        to asyncio tasks and copied contexts that start in the block. In your own thread, or in an asyncio
        task that takes its work from a queue, put the block around the call itself.

        A cancellation still cancels child jobs that were already started in the block. Their call raises
        `JobFailed`.
        """
        return self._stepper().undoing.block()

    @contextmanager
    def as_one_branch(self) -> Iterator[None]:
        """Treat all asyncio tasks in a `with` block as one branch of the job.

        Use it around a library whose asyncio tasks only work for each other. While one of them is in one of
        this job's waits, the others do not count as busy, so the job frees its worker immediately.

        Until the block ends, a step that failed inside it can still be retried, even if steps outside it have
        run since. Code outside the block must therefore not react to that failure before then.
        """
        outer = running_branch.get()
        block = BranchBlock(outer, outer.branch if outer else _calling_branch())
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
        """Suspend the job for a duration or until a given time, without occupying a worker.

        During this or any other wait, the job keeps its unique key, progress and trace, and does not count
        toward a `limit` above 1. Each pass counts toward a `rate`. In a coroutine, use `asleep`.

        Args:
            name: The step's name, unique within the job.
            until: Seconds or a `timedelta`, measured from when a pass first reaches this call, or a
                timezone-aware `datetime`. A time in the past returns immediately.
        """
        call = self._in_thread(name, "sleep")
        results.raise_if_failed(call, blocking(waits.for_time(call, until)))

    async def asleep(self, name: str, until: Until, /) -> None:
        """Suspend the job for a duration or until a given time, without occupying a worker.

        During this or any other wait, the job keeps its unique key, progress and trace, and does not count
        toward a `limit` above 1. Each pass counts toward a `rate`.

        Args:
            name: The step's name, unique within the job.
            until: Seconds or a `timedelta`, measured from when a pass first reaches this call, or a
                timezone-aware `datetime`. A time in the past returns immediately.
        """
        call = self._in_task(name, "sleep")
        results.raise_if_failed(call, await waits.for_time(call, until))

    @overload
    def wait(self, name: str, kind: type[T], /, *, timeout: Until | None = None) -> T: ...

    @overload
    def wait(self, name: str, kind: Any = ..., /, *, timeout: Until | None = None) -> Any: ...

    def wait(self, name: str, kind: Any = Any, /, *, timeout: Until | None = None) -> Any:
        """Wait for a signal from `Job.signal`, and return its value.

        The job does not occupy a worker while it waits. A signal that was sent earlier is returned
        immediately. In a coroutine, use `await_signal`.

        A signal or a message requeues the waiting job even if its queue is full, and survives a purge
        followed by `retry()`.

        Args:
            name: The signal's name. It is also the step's name, so it must be unique within the job.
            kind: The type to convert the value to. If the value does not match it, the job waits an hour for
                another value or a worker whose code accepts this one, and then fails.
            timeout: Seconds or a `timedelta` to wait, or a timezone-aware `datetime` as the deadline. `None`
                waits indefinitely. It follows the cluster's clock, and elapses even while no worker is
                running.

        Raises:
            SignalTimeout: The signal did not arrive in time.

        Example:
            ```python
            from millpond.tasks import current

            @app.task
            def review() -> str:
                return current().wait("approved", str, timeout=3600)

            job = review.enqueue()
            job.signal("approved", "by sales")  # from any process
            print(job.result(timeout=30))
            ```

            ```text
            by sales
            ```
        """
        call = self._in_thread(name, "signal")
        return results.of_sender(call, blocking(waits.for_signal(call, kind, timeout)), kind)

    @overload
    async def await_signal(self, name: str, kind: type[T], /, *, timeout: Until | None = None) -> T: ...

    @overload
    async def await_signal(self, name: str, kind: Any = ..., /, *, timeout: Until | None = None) -> Any: ...

    async def await_signal(self, name: str, kind: Any = Any, /, *, timeout: Until | None = None) -> Any:
        """Wait for a signal from `Job.signal`, and return its value.

        The job does not occupy a worker while it waits. A signal that was sent earlier is returned
        immediately.

        A signal or a message requeues the waiting job even if its queue is full, and survives a purge
        followed by `retry()`.

        Args:
            name: The signal's name. It is also the step's name, so it must be unique within the job.
            kind: The type to convert the value to. If the value does not match it, the job waits an hour for
                another value or a worker whose code accepts this one, and then fails.
            timeout: Seconds or a `timedelta` to wait, or a timezone-aware `datetime` as the deadline. `None`
                waits indefinitely. It follows the cluster's clock, and elapses even while no worker is
                running.

        Raises:
            SignalTimeout: The signal did not arrive in time.
        """
        call = self._in_task(name, "signal")
        return results.of_sender(call, await waits.for_signal(call, kind, timeout), kind)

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
        """Wait for the next message on a channel, consume it, and return its value.

        `Job.send_message` sends the messages. The job does not occupy a worker while it waits. In a
        coroutine, use `areceive_message`.

        Args:
            name: The step's name, unique within the job.
            kind: The type to convert the value to.
            channel: The name of the channel to read from.
            timeout: Seconds or a `timedelta` to wait, or a timezone-aware `datetime` as the deadline. `None`
                waits indefinitely.

        Raises:
            InvalidMessage: The message is not of type `kind`. It is still consumed.
            SignalTimeout: No message arrived in time. None is consumed.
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
        """Wait for the next message on a channel, consume it, and return its value.

        `Job.send_message` sends the messages. The job does not occupy a worker while it waits.

        Args:
            name: The step's name, unique within the job.
            kind: The type to convert the value to.
            channel: The name of the channel to read from.
            timeout: Seconds or a `timedelta` to wait, or a timezone-aware `datetime` as the deadline. `None`
                waits indefinitely.

        Raises:
            InvalidMessage: The message is not of type `kind`. It is still consumed.
            SignalTimeout: No message arrived in time. None is consumed.
        """
        call = self._in_task(name, "message")
        return results.of_sender(call, await waits.for_message(call, channel, kind, timeout), kind)

    # --- new runs ---------------------------------------------------------------------------------------

    def continue_as(self, job: Prepared, /) -> NoReturn:
        """End this run of the job, and start a new run with an empty step history.

        This call does not return. The job keeps its ID, unique key, unread messages and unused signals.
        Earlier steps are deleted, and each run has new step IDs. `result()` and a parent job get the last
        run's result.

        It does not wait for a concurrent branch that is listening for messages. To check for a message in
        each run, call `receive_message` or `areceive_message` with `timeout=0`. In a coroutine, use
        `acontinue_as`.

        Args:
            job: The call for the new run, from `task.later(…)`. It can be any task of the same app.
        """
        call = self._in_thread(CONTINUE_AS, "step")
        self._continue(call, blocking(call.before_new_run()), job)

    async def acontinue_as(self, job: Prepared, /) -> NoReturn:
        """End this run of the job, and start a new run with an empty step history.

        This call does not return. The job keeps its ID, unique key, unread messages and unused signals.
        Earlier steps are deleted, and each run has new step IDs. `result()` and a parent job get the last
        run's result.

        It does not wait for a concurrent branch that is listening for messages. To check for a message in
        each run, call `receive_message` or `areceive_message` with `timeout=0`.

        Args:
            job: The call for the new run, from `task.later(…)`. It can be any task of the same app.
        """
        call = self._in_task(CONTINUE_AS, "step")
        self._continue(call, await call.before_new_run(), job)

    def _continue(self, call: StepCall, cancelled: Outcome | None, job: Prepared) -> NoReturn:
        """End the pass, so that the job begins a new run. `cancelled`: the JobCancelled to raise instead."""
        stepper = call.stepper
        if cancelled is not None:
            results.raise_if_failed(call, cancelled)
        if not is_call_of(self._app, job):
            stepper.fail(f"continue_as takes `task.later(…)` of a task of app {self._app.name}")
        # A cancelled job begins no new run. If the cancellation has come too recently to be known here, the
        # owner gives the old run another pass (rule J14).
        if stepper.is_job_cancelled and stepper.undoing.is_in_block:
            if job.call.task == self._call.task:
                stepper.end(stepper.stop_after_undoing())
            advice = f"If {job.call.task} undoes its steps, `call` that task"
            stepper.fail(f"a cancelled job begins no new run. {advice}")
        signals = stepper.rules.unused_signals
        bytes_max = self._app.value_bytes_max
        if len(job.call.arguments) + len(encode(signals)) > bytes_max:
            reason = f"the arguments of a new run and the job's unused signals can have {bytes_max} bytes"
            stepper.fail(f"{reason}; {ADVICE}")
        task = self._app.find_task(job.call.task)
        is_graceful = task is not None and task.settings.is_graceful
        next_run = NextRun(job.call, signals, stepper.rules.seen_signals, is_graceful)
        stepper.end(Stop("snooze", is_orderly=True, next_run=next_run))


def _calling_branch() -> object:
    return running_task() or running_item() or threading.current_thread()


def current() -> Current:
    """Return the running job, from inside a task.

    Raises:
        InvalidRequest: No job is running, for example because the task was called directly.
    """
    job = running.get()
    if job is None:
        raise InvalidRequest(reason="current() is only known in a job; this function was called directly")
    return job


@cache
def _task_branch_class() -> Callable[..., Branch]:
    from millpond.tasks._steps.concurrency.coroutines import TaskBranch  # noqa: PLC0415 - it loads asyncio

    return TaskBranch
