"""The steps of a job: what `current()` can store, wait for and call."""

from __future__ import annotations

import inspect
import math
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Any, Final, ParamSpec, TypeVar, overload

from msgspec import Raw, json

from millpond._core.durations import Duration, delay_ms
from millpond._core.tasks.call import VALUE_BYTES_MAX, Call
from millpond._core.tasks.jobs import Jobs
from millpond._core.tasks.journal import Entry, Kind
from millpond._core.tasks.owner.commands import Delivery
from millpond._core.tasks.passes import Admission
from millpond._core.timestamps import milliseconds
from millpond._core.typed_json import Json
from millpond.tasks._raised import Snooze, running_step
from millpond.tasks._steps.stepper import Stepper, Stop
from millpond.tasks._steps.values import converter_of, result_converter, revived, stored_error
from millpond.tasks.session import new_id
from millpond.tasks.task import Prepared
from millpond.wire.errors import InvalidArguments, InvalidRecord, InvalidRequest, JobFailed, RecordTooLarge

if TYPE_CHECKING:
    from millpond.tasks.app import App

P = ParamSpec("P")
T = TypeVar("T")

DELIVERIES_MAX: Final = 100
"""A job that gets on after this many failures goes on with a new message, since its queue counts them all."""

Waiting = Callable[[Entry | None], Callable[[Jobs], Awaitable[Entry | None]]]
"""Given what is stored about a wait, returns the rule that begins it or looks at it."""


class SignalTimeout(TimeoutError):
    """Raised by `wait` if its signal has not come in time. Later passes of the job raise it too."""


class Steps:
    """The calls of `current()` for steps. The body runs from its first line in each pass, and a call whose
    name has an outcome returns that at once.
    """

    __slots__ = ("_admission", "_app", "_call", "attempt", "delivery", "stepper")

    def __init__(
        self, app: App, call: Call, attempt: int, delivery: int, admission: Admission | None = None
    ) -> None:
        self._admission = admission
        self._app = app
        self._call = call
        self.attempt = attempt
        """The number of this attempt, from 1."""
        self.delivery = delivery  # the attempt by the count of its message; 0 if no other can have begun
        self.stepper: Stepper | None = None  # from the first step on

    @property
    def cancelled(self) -> bool:
        raise NotImplementedError

    def _advanced(self) -> None:
        """Note that a new result is stored."""

    @property
    def step_id(self) -> str:
        """In a step's function: an id that is the same each time that the step runs, for idempotency keys."""
        if (running := running_step.get()) is None or running[0] is not self or self.stepper is None:
            raise InvalidRequest(reason="step_id is only known in the function of a step")
        return self.stepper.rules.step_id(running[1])

    # --- functions --------------------------------------------------------------------------------------

    def step(self, name: str, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Call a function, unless the step has an outcome, and return its result once that is stored.

        The result is JSON of the function's return annotation. `astep` is the twin for coroutines; it runs a
        plain function in a thread.
        """
        steps = self._started()
        if not steps.rules.is_loaded:
            steps.call(steps.rules.load)
        known, converter = steps.begin(name, "step"), self._converter(name, result_converter, function)
        if known is None and steps.rules.may_have_rival(self._app.session.now_ms()):
            steps.call(steps.rules.fence)
        if (known := steps.rules.journal.steps.get(name)) is None or not known.is_outcome:
            with self._computing(name, converter) as store:
                store(function(*args, **kwargs))
            steps.call(steps.rules.flush)
            known = self._stored(name)
        result: T = self._result(known, converter)
        return result

    @overload
    async def astep(
        self, name: str, function: Callable[P, Awaitable[T]], /, *args: P.args, **kwargs: P.kwargs
    ) -> T: ...

    @overload
    async def astep(self, name: str, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T: ...

    async def astep(self, name: str, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        import asyncio  # noqa: PLC0415 - a program that only enqueues does not load it

        with (steps := self._started()):
            if not steps.rules.is_loaded:
                await steps.acall(steps.rules.load)
            known, converter = steps.begin(name, "step"), self._converter(name, result_converter, function)
            if known is None and steps.rules.may_have_rival(self._app.session.now_ms()):
                await steps.acall(steps.rules.fence)
            if (known := steps.rules.journal.steps.get(name)) is None or not known.is_outcome:
                with self._computing(name, converter) as store:
                    await steps.let_failures_spread()
                    run = partial(function, *args, **kwargs)
                    result = run() if inspect.iscoroutinefunction(function) else await asyncio.to_thread(run)
                    store(await result if inspect.isawaitable(result) else result)
                await steps.acall(steps.rules.flush)
                known = self._stored(name)
            return self._result(known, converter)

    def _started(self) -> Stepper:
        if self.stepper is None:
            task = self._app.find_task(self._call.task)
            limit_s = (task and task.settings.time_limit) or math.inf
            self.stepper = Stepper(
                self._app.session,
                self._admission or Admission(Delivery(new_id(), self._call, self.attempt)),
                self.attempt,
                self.delivery,
                lambda: self.cancelled,
                limit_s=limit_s,
            )
        self.stepper.check()
        if (running := running_step.get()) is not None and running[0] is self:
            reason = f"steps do not nest, and the function of {running[1]!r} begins one"
            self.stepper.end(Stop("fail", InvalidRequest(reason=reason)))
        return self.stepper

    @property
    def _steps(self) -> Stepper:
        assert self.stepper is not None, "a step has begun"
        return self.stepper

    def _converter(self, name: str, find: Callable[[Any], Json[Any]], source: object) -> Json[Any]:
        try:
            return find(source)
        except (TypeError, NameError) as error:
            self._steps.end(Stop("fail", TypeError(f"the result of step {name!r}: {error}")))

    @contextmanager
    def _computing(self, name: str, converter: Json[Any]) -> Iterator[Callable[[object], None]]:
        """Surround a step's function, and yield what takes its result."""
        steps, now_ms = self._steps, self._app.session.now_ms
        steps.check()
        started_ms, caught, results = now_ms(), list(steps.rules.failures), list[object]()
        token = running_step.set((self, name))
        try:
            yield results.append
        except Exception as error:  # noted and re-raised
            if not isinstance(error, Snooze):
                raised = stored_error(error)
                steps.note_failure(Entry(name, "failed", now_ms(), "step", started_ms, error=raised), error)
            raise
        finally:
            running_step.reset(token)
        value = self._encoded(name, converter, results[0])
        steps.bind(self, caught)
        steps.rules.pending.append(Entry(name, "done", now_ms(), "step", started_ms, value=Raw(value)))

    def _encoded(self, name: str, converter: Json[Any], result: object) -> bytes:
        """A result that cannot be stored fails the job at once: another attempt would repeat its effects."""
        if inspect.iscoroutine(result):
            result.close()
            self._steps.end(Stop("fail", TypeError(f"the step {name!r} is a coroutine; use `await astep`")))
        try:
            value = converter.encode(result)
            if len(value) > VALUE_BYTES_MAX:
                raise RecordTooLarge(size_bytes=len(value), limit_bytes=VALUE_BYTES_MAX)
        except (InvalidRecord, RecordTooLarge) as error:
            self._steps.end(Stop("fail", InvalidRecord(reason=f"the result of step {name!r}: {error}")))
        return value

    def _stored(self, name: str) -> Entry:
        """Return a step's outcome that has just been written."""
        steps = self._steps
        self._advanced()
        if self.delivery >= DELIVERIES_MAX:
            steps.rules.waits[name] = steps.rules.new_message(name, steps.now_ms())
            steps.suspend()
        return steps.rules.journal.steps[name]

    def _result(self, entry: Entry, converter: Json[Any]) -> Any:
        if entry.error is None:
            return self._decoded(entry.name, converter.decode, bytes(entry.value))
        raise self._decided(self._decoded(entry.name, revived, entry.error))

    def _decoded(self, name: str, decode: Callable[[Any], T], stored: object) -> T:
        try:
            return decode(stored)
        except Exception as error:  # the validators of the program's models may raise anything
            reason = f"what its step {name!r} has stored does not fit this release: {error}"
            self._steps.end(Stop("unfit", InvalidArguments(task=self._call.task, reason=reason)))

    def _decided(self, error: Exception) -> Exception:
        self._steps.decided.append(error)
        return error

    # --- waits ------------------------------------------------------------------------------------------

    def sleep(self, name: str, until: Duration | datetime, /) -> None:
        """Go on after a duration, which counts from when a pass first gets here, or at an aware datetime.
        Meanwhile the job holds no worker. `asleep` is the twin for coroutines.
        """
        self._wait_for(name, "sleep", self._timed("sleep", name, until))

    async def asleep(self, name: str, until: Duration | datetime, /) -> None:
        await self._await_for(name, "sleep", self._timed("sleep", name, until))

    @overload
    def wait(self, name: str, kind: type[T], /, *, timeout: Duration | datetime | None = None) -> T: ...

    @overload
    def wait(self, name: str, kind: Any = ..., /, *, timeout: Duration | datetime | None = None) -> Any: ...

    def wait(self, name: str, kind: Any = Any, /, *, timeout: Duration | datetime | None = None) -> Any:
        """Return the value of the signal with this name, as the type `kind`, when it has come. Raises
        SignalTimeout. `await_signal` is the twin for coroutines.
        """
        return self._signal_of(self._wait_for(name, "signal", self._timed("wait", name, timeout)), kind)

    @overload
    async def await_signal(
        self, name: str, kind: type[T], /, *, timeout: Duration | datetime | None = None
    ) -> T: ...

    @overload
    async def await_signal(
        self, name: str, kind: Any = ..., /, *, timeout: Duration | datetime | None = None
    ) -> Any: ...

    async def await_signal(
        self, name: str, kind: Any = Any, /, *, timeout: Duration | datetime | None = None
    ) -> Any:
        return self._signal_of(
            await self._await_for(name, "signal", self._timed("wait", name, timeout)), kind
        )

    def call(self, name: str, job: Prepared, /) -> Any:
        """Run `task.later(…)` as a job of its own, once, and return its result. Raises JobFailed. `acall` is
        the twin for coroutines.
        """
        return self.call_many(name, [job])[0]

    async def acall(self, name: str, job: Prepared, /) -> Any:
        return (await self.acall_many(name, [job]))[0]

    def call_many(self, name: str, jobs: Iterable[Prepared], /) -> list[Any]:
        """Run jobs side by side, and return their results in order. When all have ended, it raises JobFailed
        for the first that has no result. `acall_many` is the twin for coroutines.
        """
        return self._results_of(self._wait_for(name, "jobs", self._calling(name, jobs)))

    async def acall_many(self, name: str, jobs: Iterable[Prepared], /) -> list[Any]:
        return self._results_of(await self._await_for(name, "jobs", self._calling(name, jobs)))

    def _timed(self, rule: str, name: str, until: Duration | datetime | None) -> Waiting:
        def waiting(known: Entry | None) -> Callable[[Jobs], Awaitable[Entry | None]]:
            until_ms = None  # in a later pass, a duration that the body computes may be negative
            if known is None and isinstance(until, datetime):
                until_ms = milliseconds(until, "until")
            elif known is None and (until is not None or rule == "sleep"):
                until_ms = self._steps.now_ms() + delay_ms(until)  # type: ignore[arg-type] # refused
            return partial(getattr(self._steps.rules, rule), name=name, until_ms=until_ms)

        return waiting

    def _calling(self, name: str, jobs: Iterable[Prepared]) -> Waiting:
        def waiting(_known: Entry | None) -> Callable[[Jobs], Awaitable[Entry | None]]:
            given, app = list(jobs), self._app.name
            if not all(isinstance(it, Prepared) and it.app_name == app for it in given) or any(
                it.call.key or it.is_named for it in given
            ):
                reason = f"the step {name!r} takes `task.later(…)` of tasks of app {app}"
                self._steps.end(Stop("fail", InvalidRequest(reason=reason)))
            return partial(self._steps.rules.call, name=name, calls=[it.call for it in given])

        return waiting

    def _wait_for(self, name: str, kind: Kind, waiting: Waiting) -> Entry:
        steps = self._started()
        if not steps.rules.is_loaded:
            steps.call(steps.rules.load)
        if (known := steps.begin(name, kind)) is not None and known.is_outcome:
            return known
        rule = waiting(known)
        steps.bind(self, list(steps.rules.failures))
        return steps.call(rule) or steps.suspend()

    async def _await_for(self, name: str, kind: Kind, waiting: Waiting) -> Entry:
        with (steps := self._started()):
            if not steps.rules.is_loaded:
                await steps.acall(steps.rules.load)
            if (known := steps.begin(name, kind)) is not None and known.is_outcome:
                return known
            rule, caught = waiting(known), list(steps.rules.failures)
            await steps.let_failures_spread()
            steps.check()
            steps.bind(self, caught)
            if (known := await steps.acall(rule)) is not None:
                return known
        try:
            await steps.suspend_when_idle(self)
        finally:
            del steps.rules.waits[name]  # a branch that is cancelled waits no more

    def _signal_of(self, entry: Entry, kind: Any) -> Any:
        if entry.state == "timed_out":
            raise self._decided(SignalTimeout(f"the signal {entry.name!r} has not come in time"))
        signal = self._steps.rules.journal.signals[entry.name]
        return self._result(signal, self._converter(entry.name, converter_of, kind))

    def _results_of(self, entry: Entry) -> list[Any]:
        if (error := entry.error) is not None:
            facts = {"type": error.type, "message": error.message, "traceback": error.traceback}
            raise self._decided(JobFailed(**json.decode(error.attributes), **facts))
        results = []
        for _, child in sorted(self._steps.rules.journal.children.get(entry.name, {}).items()):
            task = self._app.find_task(child.task)
            results.append(self._result(child, converter_of(Any) if task is None else task.signature.result))
        return results
