"""The steps that can have options: functions and children. `context.Current` inherits these calls.

Each call comes as a pair. The blocking one makes a `StepCall` for its thread, and the coroutine one for its
asyncio task. Both then run the same coroutine of that `StepCall`, and `results` turns its outcome into a
value or an exception.

A wrong use that no retry could fix, such as a step within a step, does not raise in the body. It ends the
pass with `Stop("fail")`, so that the body cannot catch it and continue.

`make docs` copies the docstring of each coroutine here from its blocking method. Edit that one.
"""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import (
    TYPE_CHECKING,
    Any,
    Final,
    Literal,
    NamedTuple,
    ParamSpec,
    TypeVar,
    cast,
    overload,
)

from msgspec.structs import replace

from millpond._jobs.call import checked_ms
from millpond.tasks._steps.call import Function, StepCall
from millpond.tasks._steps.concurrency.threads import blocking
from millpond.tasks._steps.outcomes import results
from millpond.tasks._steps.replay.paths import callee_named, callee_of
from millpond.tasks._steps.sending.children import Children
from millpond.tasks._steps.stepper import Stop
from millpond.tasks._values.annotations import result_converter
from millpond.tasks.options import checked_waits
from millpond.tasks.task import Prepared
from millpond.wire.durations import Duration, Retries
from millpond.wire.errors import InvalidConfig

if TYPE_CHECKING:
    from millpond.tasks.app import App
    from millpond.tasks.context import Current

P = ParamSpec("P")
T = TypeVar("T")

ChildErrors = Literal["raise", "collect"]
"""Whether a child job without a result raises `JobFailed` (`"raise"`) or returns it (`"collect"`)."""


class _Options(NamedTuple):
    """What `using` has set. None: not given."""

    waits: tuple[float, ...] | None = None
    timeout_ms: int | None = None


NO_OPTIONS: Final = _Options()


class StepCalls:
    """The methods that run steps and child jobs.

    `Current` inherits them, and `current().using(…)` returns them with retries or a timeout.
    """

    __slots__ = ("_options", "_other")

    def __init__(self, job: Current | None, options: _Options) -> None:
        """`job` is None if this object is the job itself. A reference to itself would keep each job alive
        until the next garbage collection.
        """
        self._other = job
        self._options = options

    @property
    def _job(self) -> Current:
        return cast("Current", self) if self._other is None else self._other

    def using(self, *, retries: Retries | None = None, timeout: Duration | None = None) -> StepCalls:
        """Return `step`, `call` and `call_many` with retries or a timeout.

        Use it as in `current().using(retries=3).step(…)`. The options also apply to `astep`, `acall` and
        `acall_many`. A step's tries do not count as attempts of the job, and each attempt gets a fresh set of
        tries. `Fail` and the task's `fail_on` exceptions are never retried.

        A plain function cannot be interrupted, so a timeout or a cancellation, including asyncio's, is raised
        only after the function ends. If it returns after its timeout, it is not tried again, and the step
        keeps its result unless the job handles the timeout and continues. If every child job ends up with a
        result, no timeout is raised.

        Args:
            retries: The number of retries, or the delay in seconds before each one. Only the last try's
                exception is raised, and the job does not occupy a worker between tries. For a child job, this
                replaces its task's `retries`.
            timeout: Maximum seconds for each try of a function, or for all of the call's child jobs together.
                After that, the call raises `TimeoutError` and the children are cancelled.

        Raises:
            InvalidConfig: `retries` or `timeout` is out of range.
        """
        options = self._options
        if retries is not None:
            options = options._replace(waits=checked_waits(retries))
        if timeout is not None:
            options = options._replace(timeout_ms=checked_ms(timeout, "timeout"))
        return StepCalls(self._job, options)

    # --- functions --------------------------------------------------------------------------------------

    def step(self, name: str, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Run a function as a step, and return its result once that is stored.

        If the step already has an outcome from an earlier pass, the function is not called: the step returns
        the stored result or raises the stored exception. The function can run twice if its worker dies before
        the result is stored, so make it idempotent. Steps cannot be nested.

        The result is stored as JSON for as long as the job is retained. The function's return annotation
        determines its type, but an instance of a subclass keeps its class. Without an annotation, these types
        are preserved: `Decimal`, `Fraction`, `UUID`, `Path`, `bytes`, dates, times, durations, tuples, sets,
        `Counter` and `OrderedDict`. So are enums, named tuples, dataclasses, and attrs, msgspec and Pydantic
        classes that are defined at module level.

        The result is the step's only output, so return what you change: a replay does not repeat what the
        function has done to its arguments or to other objects. A transaction around the step fails the job
        if it is Django's, or if it is SQLAlchemy's and the step leaves writes in it or gets its session.

        In a coroutine, use `astep`, which runs plain functions in threads, up to 32 concurrently per job.

        Args:
            name: The name under which the outcome is stored. It must be unique within the job.
            function: The function to call.
            *args: Positional arguments for the function.
            **kwargs: Keyword arguments for the function.

        Example:
            ```python
            from millpond.tasks import current

            @app.task
            def checkout(prices: list[int]) -> str:
                total = current().step("total", sum, prices)  # not repeated if the job is retried
                return f"charged {total}"

            print(checkout.enqueue([20, 29]).result(timeout=30))
            ```

            ```text
            charged 49
            ```
        """
        call = self._job._in_thread(name, "step")
        step_function = self._function(call, function, args, kwargs)
        call.code = getattr(step_function.run.func, "__code__", None)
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
        """Run a function as a step, and return its result once that is stored.

        If the step already has an outcome from an earlier pass, the function is not called: the step returns
        the stored result or raises the stored exception. The function can run twice if its worker dies before
        the result is stored, so make it idempotent. Steps cannot be nested.

        The result is stored as JSON for as long as the job is retained. The function's return annotation
        determines its type, but an instance of a subclass keeps its class. Without an annotation, these types
        are preserved: `Decimal`, `Fraction`, `UUID`, `Path`, `bytes`, dates, times, durations, tuples, sets,
        `Counter` and `OrderedDict`. So are enums, named tuples, dataclasses, and attrs, msgspec and Pydantic
        classes that are defined at module level.

        The result is the step's only output, so return what you change: a replay does not repeat what the
        function has done to its arguments or to other objects. A transaction around the step fails the job
        if it is Django's, or if it is SQLAlchemy's and the step leaves writes in it or gets its session.

        Args:
            name: The name under which the outcome is stored. It must be unique within the job.
            function: The function to call.
            *args: Positional arguments for the function.
            **kwargs: Keyword arguments for the function.

        Note:
            Plain functions run in threads, up to 32 concurrently per job.
        """
        call = self._job._in_task(name, "step")
        step_function = self._function(call, function, args, kwargs)
        outcome = await call.outcome(partial(call.compute, step_function))
        return results.of_function(call, outcome, step_function.converter)

    def _function(
        self, call: StepCall, function: object, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Function:
        if not callable(function):  # each retry would repeat the call that stands in its place
            reason = f"the step {call.name!r} needs a function: write step(name, f, x), not step(name, f(x))"
            call.stepper.fail(reason)
        waits, timeout_ms = self._options
        call.callee = callee_of(function)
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
        """Run a task as a child job, wait for it, and return its result.

        The child is created only once, however often this job is replayed. This job does not occupy a worker
        while it waits. In a coroutine, use `acall`.

        Args:
            name: The step's name, unique within the job.
            job: The call to run, from `task.later(…)`. The task must belong to the same app, and cannot be
                `unique`.

        Raises:
            JobFailed: The child failed, was cancelled or expired.
        """
        return self.call_many(name, [job])[0]

    async def acall(self, name: str, job: Prepared, /) -> Any:
        """Run a task as a child job, wait for it, and return its result.

        The child is created only once, however often this job is replayed. This job does not occupy a worker
        while it waits.

        Args:
            name: The step's name, unique within the job.
            job: The call to run, from `task.later(…)`. The task must belong to the same app, and cannot be
                `unique`.

        Raises:
            JobFailed: The child failed, was cancelled or expired.
        """
        return (await self.acall_many(name, [job]))[0]

    def call_many(
        self, name: str, jobs: Iterable[Prepared], /, *, errors: ChildErrors = "raise"
    ) -> list[Any]:
        """Run child jobs concurrently, and wait for all of them to finish.

        A cancelled child finishes only when it has undone its steps, or is cancelled with `force=True`.

        Cancelling an asyncio task that awaits the children does not cancel them.

        In a coroutine, use `acall_many`.

        Args:
            name: The step's name, unique within the job.
            jobs: The calls to run, each from `task.later(…)`. The tasks must belong to the same app, and
                cannot be `unique`.
            errors: How to report a child without a result. `"raise"` raises `JobFailed`, and `"collect"` puts
                that error in the list in place of the result.

        Returns:
            The results, in the order of `jobs`.

        Raises:
            JobFailed: With `errors="raise"`, for the first child that has no result.
        """
        prepared = list(jobs)
        call = self._job._in_thread(name, "jobs")
        children = self._children(call, prepared, errors)
        outcome = blocking(call.outcome(children.wait, children.match))
        return results.of_children(call, outcome, children, self._job._app.find_task, errors == "collect")

    async def acall_many(
        self, name: str, jobs: Iterable[Prepared], /, *, errors: ChildErrors = "raise"
    ) -> list[Any]:
        """Run child jobs concurrently, and wait for all of them to finish.

        A cancelled child finishes only when it has undone its steps, or is cancelled with `force=True`.

        Cancelling an asyncio task that awaits the children does not cancel them.

        Args:
            name: The step's name, unique within the job.
            jobs: The calls to run, each from `task.later(…)`. The tasks must belong to the same app, and
                cannot be `unique`.
            errors: How to report a child without a result. `"raise"` raises `JobFailed`, and `"collect"` puts
                that error in the list in place of the result.

        Returns:
            The results, in the order of `jobs`.

        Raises:
            JobFailed: With `errors="raise"`, for the first child that has no result.
        """
        prepared = list(jobs)
        call = self._job._in_task(name, "jobs")
        children = self._children(call, prepared, errors)
        outcome = await call.outcome(children.wait, children.match)
        return results.of_children(call, outcome, children, self._job._app.find_task, errors == "collect")

    def _children(self, call: StepCall, jobs: list[Prepared], errors: ChildErrors) -> Children:
        """Check the jobs and options of a call with children. Wrong ones fail the job."""
        app = self._job._app
        waits, timeout_ms = self._options
        if errors not in ("raise", "collect"):
            error = InvalidConfig(key="errors", reason=f"{errors!r} is not 'raise' or 'collect'")
            call.stepper.end(Stop("fail", error))
        if not all(is_call_of(app, job) and not job.call.key for job in jobs):
            reason = (
                f"the step {call.name!r} takes `task.later(…)` of tasks of app {app.name} that are not unique"
            )
            call.stepper.fail(reason)
        calls = [job.call for job in jobs]
        if calls:
            call.callee = callee_named(calls[0].task)
        if waits is not None:
            calls = [replace(child, retries=waits) for child in calls]
        return Children(call, calls, app.find_task, timeout_ms=timeout_ms, collects=errors == "collect")


def is_call_of(app: App, job: object) -> bool:
    """Whether this is what `task.later(…)` returns for a task of this app."""
    return isinstance(job, Prepared) and job.app_name == app.name and not job.is_named
