"""The calls for steps that `current()` offers: functions, children, waits and new runs.

Each call comes as a pair. The blocking one makes a `StepCall` for its thread, and the coroutine one for its
asyncio task. Both then run the same coroutine of that `StepCall`, and `results` turns its outcome into a
value or an exception.

A wrong use that no retry could fix, such as a step within a step, does not raise in the body. It ends the
pass with `Stop("fail")`, so that the body cannot catch it and go on.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from contextlib import AbstractContextManager
from datetime import datetime, timedelta
from functools import partial
from typing import (
    TYPE_CHECKING,
    Any,
    Final,
    Literal,
    NamedTuple,
    NoReturn,
    ParamSpec,
    TypeVar,
    cast,
    overload,
)

from msgspec.structs import replace

from millpond._core.durations import Duration, Retries, delay_ms, in_seconds, is_number
from millpond._core.tasks.attempts import NextRun
from millpond._core.tasks.call import VALUE_BYTES_MAX, TaskCall, check_name, checked_ms, encode
from millpond._core.tasks.history import Entry, Kind
from millpond._core.tasks.jobs import Jobs
from millpond._core.timestamps import milliseconds
from millpond.tasks._raised import running_step
from millpond.tasks._steps import results
from millpond.tasks._steps.call import Branch, Function, Outcome, StepCall
from millpond.tasks._steps.children import Children
from millpond.tasks._steps.refusals import CONTINUE_AS
from millpond.tasks._steps.stepper import Stepper, Stop
from millpond.tasks._steps.threads import ThreadBranch, blocking
from millpond.tasks._steps.values import result_converter
from millpond.tasks.options import checked_waits
from millpond.tasks.task import Prepared
from millpond.wire.errors import InvalidConfig, InvalidRequest

if TYPE_CHECKING:
    from millpond.tasks.app import App

P = ParamSpec("P")
T = TypeVar("T")

Errors = Literal["raise", "collect"]
Until = Duration | datetime


class _Options(NamedTuple):
    """What `using` has set. None: not given."""

    waits: tuple[float, ...] | None = None
    timeout_ms: int | None = None


_NO_OPTIONS: Final = _Options()


class StepCalls:
    """The calls for functions and children. `current()` has them, and `current().using(…)` with options."""

    __slots__ = ("_options", "_other")

    def __init__(self, job: Steps | None, options: _Options) -> None:
        """`job` is None if this object is the job itself. A reference to itself would keep each job alive
        until the next garbage collection.
        """
        self._other = job
        self._options = options

    @property
    def _job(self) -> Steps:
        return cast("Steps", self) if self._other is None else self._other

    def using(self, *, retries: Retries | None = None, timeout: Duration | None = None) -> StepCalls:
        """Return these calls with options. Raises InvalidConfig.

        retries: the waits before further tries, or their number. The body gets only the last try's
            exception, and the job holds no worker in between. For a child, they replace its task's.
        timeout: how long each try of a function may take, or all children of the call together. Then the
            call raises TimeoutError, and the children are cancelled.
        """
        options = self._options
        if retries is not None:
            options = options._replace(waits=checked_waits(retries))
        if timeout is not None:
            options = options._replace(timeout_ms=checked_ms(timeout, "timeout"))
        return StepCalls(self._job, options)

    # --- functions --------------------------------------------------------------------------------------

    def step(self, name: str, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Call a function, unless the step has an outcome, and return its result once that is stored.

        `astep` is the twin for coroutines; it runs a plain function in a thread.
        """
        call = self._job._in_thread(name, "step")
        step_function = self._function(function, args, kwargs)
        outcome = blocking(call.outcome(partial(call.compute, step_function)))
        result: T = results.of_function(call, outcome, step_function.converter)
        return result

    @overload
    async def astep(
        self, name: str, function: Callable[P, Awaitable[T]], /, *args: P.args, **kwargs: P.kwargs
    ) -> T: ...

    @overload
    async def astep(self, name: str, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T: ...

    async def astep(self, name: str, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        call = self._job._in_task(name, "step")
        step_function = self._function(function, args, kwargs)
        outcome = await call.outcome(partial(call.compute, step_function))
        return results.of_function(call, outcome, step_function.converter)

    def _function(
        self, function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Function:
        waits, timeout_ms = self._options
        return Function(
            run=partial(function, *args, **kwargs),
            is_coroutine=inspect.iscoroutinefunction(function),
            converter=result_converter(function),
            waits=waits or (),
            timeout_s=None if timeout_ms is None else timeout_ms / 1000,
            is_lasting=self._job._is_lasting,
        )

    # --- children ---------------------------------------------------------------------------------------

    def call(self, name: str, job: Prepared, /) -> Any:
        """Run `task.later(…)` as a job of its own, once, and return its result. Raises JobFailed. `acall` is
        the twin for coroutines.
        """
        return self.call_many(name, [job])[0]

    async def acall(self, name: str, job: Prepared, /) -> Any:
        return (await self.acall_many(name, [job]))[0]

    def call_many(self, name: str, jobs: Iterable[Prepared], /, *, errors: Errors = "raise") -> list[Any]:
        """Run jobs side by side, and return their results in order when all have ended.

        It raises JobFailed for the first that has no result. With `errors="collect"`, the list has that error
        in the result's place. `acall_many` is the twin for coroutines.
        """
        prepared = list(jobs)
        call = self._job._in_thread(name, "jobs")
        children = self._children(call, prepared, errors)
        outcome = blocking(call.outcome(children.wait, children.match))
        return results.of_children(call, outcome, children, self._job._app.find_task, errors == "collect")

    async def acall_many(
        self, name: str, jobs: Iterable[Prepared], /, *, errors: Errors = "raise"
    ) -> list[Any]:
        prepared = list(jobs)
        call = self._job._in_task(name, "jobs")
        children = self._children(call, prepared, errors)
        outcome = await call.outcome(children.wait, children.match)
        return results.of_children(call, outcome, children, self._job._app.find_task, errors == "collect")

    def _children(self, call: StepCall, jobs: list[Prepared], errors: Errors) -> Children:
        """Check the jobs and options of a call with children. Wrong ones fail the job."""
        app = self._job._app
        waits, timeout_ms = self._options
        if errors not in ("raise", "collect"):
            error = InvalidConfig(key="errors", reason=f"{errors!r} is not 'raise' or 'collect'")
            call.stepper.end(Stop("fail", error))
        if not all(_is_call_of(app, job) and not job.call.key for job in jobs):
            reason = (
                f"the step {call.name!r} takes `task.later(…)` of tasks of app {app.name} that are not unique"
            )
            call.stepper.end(Stop("fail", InvalidRequest(reason=reason)))
        calls = [job.call for job in jobs]
        if waits is not None:
            calls = [replace(child, retries=waits) for child in calls]
        return Children(call, calls, app.find_task, timeout_ms=timeout_ms, collects=errors == "collect")


class Steps(StepCalls):
    """The calls of `current()` for steps. The body runs from its first line in each pass, and a call whose
    name has an outcome returns that at once.
    """

    __slots__ = ("_app", "_call")

    def __init__(self, app: App, call: TaskCall) -> None:
        super().__init__(None, _NO_OPTIONS)
        self._app = app
        self._call = call

    def _stepper(self) -> Stepper:
        """Return the state of the pass, which is made at the first call."""
        raise NotImplementedError

    def _is_lasting(self, error: BaseException) -> bool:
        """Whether an exception would fail the job without retries."""
        raise NotImplementedError

    def _begin(self) -> Stepper:
        """Return the state of the pass, if a call may begin here. Raises Suspended otherwise."""
        stepper = self._stepper()
        stepper.check()
        step = running_step.get()
        if step is not None and step.job is self:
            reason = f"steps do not nest, and the function of {step.name!r} begins one"
            stepper.end(Stop("fail", InvalidRequest(reason=reason)))
        return stepper

    def _in_thread(self, name: str, kind: Kind) -> StepCall:
        stepper = self._begin()
        return StepCall(self, stepper, ThreadBranch(stepper), name, kind)

    def _in_task(self, name: str, kind: Kind) -> StepCall:
        from millpond.tasks._steps.coroutines import TaskBranch  # noqa: PLC0415 - it loads asyncio

        stepper = self._begin()
        branch: Branch = TaskBranch(self, stepper, self._app._step_hooks)
        return StepCall(self, stepper, branch, name, kind)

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
        """
        return self._stepper().undoing.block()

    # --- waits ------------------------------------------------------------------------------------------

    def sleep(self, name: str, until: Until, /) -> None:
        """Go on after a duration, which counts from when a pass first gets here, or at an aware datetime.
        Meanwhile the job holds no worker. `asleep` is the twin for coroutines.
        """
        call = self._in_thread(name, "sleep")
        results.raise_if_failed(call, blocking(_sleep(call, until)))

    async def asleep(self, name: str, until: Until, /) -> None:
        call = self._in_task(name, "sleep")
        results.raise_if_failed(call, await _sleep(call, until))

    @overload
    def wait(self, name: str, kind: type[T], /, *, timeout: Until | None = None) -> T: ...

    @overload
    def wait(self, name: str, kind: Any = ..., /, *, timeout: Until | None = None) -> Any: ...

    def wait(self, name: str, kind: Any = Any, /, *, timeout: Until | None = None) -> Any:
        """Return the value of the signal with this name, as the type `kind`, when it has come. Raises
        SignalTimeout. `await_signal` is the twin for coroutines.
        """
        call = self._in_thread(name, "signal")
        return results.of_sender(call, blocking(_wait(call, timeout)), kind)

    @overload
    async def await_signal(self, name: str, kind: type[T], /, *, timeout: Until | None = None) -> T: ...

    @overload
    async def await_signal(self, name: str, kind: Any = ..., /, *, timeout: Until | None = None) -> Any: ...

    async def await_signal(self, name: str, kind: Any = Any, /, *, timeout: Until | None = None) -> Any:
        call = self._in_task(name, "signal")
        return results.of_sender(call, await _wait(call, timeout), kind)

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
        return results.of_sender(call, blocking(_receive(call, channel, kind, timeout)), kind)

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
        return results.of_sender(call, await _receive(call, channel, kind, timeout), kind)

    # --- new runs ---------------------------------------------------------------------------------------

    def continue_as(self, job: Prepared, /) -> NoReturn:
        """End this run of the job, and begin one of `task.later(…)` without any steps. The job keeps its id,
        its unique key, its unread messages and its unused signals. `acontinue_as` is the twin for coroutines.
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
        if not _is_call_of(self._app, job):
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
        if len(job.call.arguments) + len(encode(signals)) > VALUE_BYTES_MAX:
            reason = (
                f"the arguments of a new run and the job's unused signals can have {VALUE_BYTES_MAX} bytes"
            )
            stepper.end(Stop("fail", InvalidRequest(reason=reason)))
        task = self._app.find_task(job.call.task)
        is_graceful = task is not None and task.settings.is_graceful
        next_run = NextRun(job.call, signals, stepper.rules.seen_signals, is_graceful)
        stepper.end(Stop("snooze", is_orderly=True, next_run=next_run))


def _is_call_of(app: App, job: object) -> bool:
    """Whether this is what `task.later(…)` returns for a task of this app."""
    return isinstance(job, Prepared) and job.app_name == app.name and not job.is_named


def _until_ms(call: StepCall, until: Until | None, waiting: Entry | None) -> int | None:
    """Return when a wait ends that begins now. A negative duration counts as 0.

    Returns None if the wait has no end, or if it began in an earlier pass: `waiting` then has its stored end.
    Raises TypeError and ValueError.
    """
    if isinstance(until, datetime):
        call.stepper.rules.dates.add(call.name)
    if waiting is not None or until is None:
        return None
    if isinstance(until, datetime):
        return milliseconds(until, "until")
    seconds = in_seconds(until) if isinstance(until, timedelta) else until
    is_past = is_number(seconds) and -math.inf < seconds < 0
    if is_past:
        return call.stepper.now_ms()
    return call.stepper.now_ms() + delay_ms(until)


def _sleep(call: StepCall, until: Until) -> Coroutine[Any, Any, Outcome]:
    """Return the coroutine that gets the outcome of a sleep."""

    def anew(waiting: Entry | None) -> Awaitable[Outcome]:
        if until is None:
            raise TypeError("a sleep takes seconds, a timedelta or a datetime, not None")
        rule = partial(call.stepper.rules.sleep, name=call.name, until_ms=_until_ms(call, until, waiting))
        return call.wait(rule)

    return call.outcome(anew)


def _wait(call: StepCall, timeout: Until | None) -> Coroutine[Any, Any, Outcome]:
    """Return the coroutine that gets the outcome of a wait for a signal."""

    def anew(waiting: Entry | None) -> Awaitable[Outcome]:
        rule = partial(call.stepper.rules.wait, name=call.name, until_ms=_until_ms(call, timeout, waiting))
        return call.wait(rule)

    return call.outcome(anew)


def _receive(call: StepCall, channel: str, kind: Any, timeout: Until | None) -> Coroutine[Any, Any, Outcome]:
    """Return the coroutine that gets the outcome of a wait for a message of the type `kind`."""
    try:
        check_name("a channel's name", channel)
    except InvalidRequest as error:
        call.stepper.end(Stop("fail", error))

    async def rule(until_ms: int | None, jobs: Jobs) -> Entry | None:
        ended = await call.stepper.rules.receive(jobs, call.name, channel, until_ms)
        if ended is None:
            return None
        return results.checked_message(ended, kind)

    def anew(waiting: Entry | None) -> Awaitable[Outcome]:
        return call.wait(partial(rule, _until_ms(call, timeout, waiting)))

    return call.outcome(anew)
