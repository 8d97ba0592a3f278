"""Runs the body of one attempt: decodes its arguments, calls its hooks and function, and encodes its result.

Any exception of the program becomes an `AttemptOutcome`. Only an exception from a signal, such as Ctrl-C, is
raised again. A process that the body forks never returns into the worker: it exits when the body ends in it.

`run_plain` runs in a thread, `run_async` on the program's event loop, and `run_in_process` in a process of
the pool.
"""

from __future__ import annotations

import asyncio
import atexit
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from contextvars import copy_context
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any, Final, NamedTuple, cast

from msgspec import Raw, json

from millpond._jobs.call import NULL, TaskCall
from millpond._jobs.owner.commands import Delivery
from millpond._jobs.sizes import too_large
from millpond._runner.job import (
    call_with_hooks,
    end_forked_child,
    finished,
    is_from_signal,
    needs_awaiting,
    surrounded,
)
from millpond._runner.variables import free_variables
from millpond._runtime import process
from millpond.tasks._bulk import BulkTask
from millpond.tasks._bulk_call import BulkCall
from millpond.tasks._including import import_all
from millpond.tasks._raised import Deadlock, Snooze, Suspended, described
from millpond.tasks._rules.attempts import AttemptOutcome
from millpond.tasks._rules.passes import Admission
from millpond.tasks._steps.concurrency.coroutines import THREADS_PER_JOB, close_loop, let_branches_undo
from millpond.tasks._steps.concurrency.timers import Timers, watched
from millpond.tasks._steps.sql_transactions import watch_sqlalchemy
from millpond.tasks._working.last_lines import Line, watch_logging
from millpond.tasks._working.logs import LogOptions, active_logging, process_logging
from millpond.tasks._working.trackers import trackers
from millpond.tasks.app import App, apps
from millpond.tasks.context import Current, Fail, running
from millpond.tasks.hooks import LoopUser, enter_lifespans, manager_of
from millpond.tasks.task import Task
from millpond.wire.errors import InvalidArguments, InvalidConfig, InvalidRecord, RecordTooLarge

_CANCELLED: Final = AttemptOutcome("cancelled")

_pool: tuple[App, LoopUser] | None = None
"""In a process of the pool: the app, and the loop of its coroutines and hooks."""


def run_plain(task: Task[Any, Any], job: Current, arguments: Raw, loop: LoopUser) -> AttemptOutcome:
    """Run an attempt in this thread, in a context of its own. Asynchronous hooks run on `loop`."""
    # `is_running` is set before `cancelled` is read. The worker does the reverse: it sets `is_stopped`, and
    # then reads `is_running`. So either the body does not begin, or the worker waits for it.
    job.is_running = True
    started_ms = None
    forks = process.forks  # this count differs in a process that the body forks
    try:
        if job.cancelled:
            return _CANCELLED
        running.set(job)
        watch_sqlalchemy()
        args, kwargs = _decoded(task, job, arguments)

        def call(_job: object) -> Any:
            with _Passing(job):
                result = task.function(*args, **kwargs)
                if result is not None and needs_awaiting(result):  # as from a decorated `async def`
                    return loop.run(watched(job, finished(result)))
                return result

        started_ms = task.app.session.now_ms()
        if not (trackers or task.app.arounds):
            outcome = _returned(task, job, call(job))
        else:
            hooks = [partial(_synchronous_hook, loop, hook) for hook in _arounds(task.app)]
            outcome = _returned(task, job, call_with_hooks(call, hooks, job))  # type: ignore[arg-type] # only passed on
    except BaseException as error:  # the job's failure
        if process.forks != forks:
            end_forked_child(error)
        outcome = _failed(task, error, has_begun=started_ms is not None)
    finally:
        job.is_running = False
    if process.forks != forks:
        end_forked_child(None)
    outcome = outcome._replace(started_ms=started_ms, progress=job.last_progress)
    return _conclude(job, outcome, is_awaited=not job.is_stopped)


def _decoded(task: Task[Any, Any], job: Current, arguments: Raw) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Return the arguments for the task's function. Raises InvalidArguments.

    A bulk task gets the items that can be decoded. The jobs of the others have their outcomes from here on.
    """
    if not isinstance(job, BulkCall):
        is_strict = job.message.is_strict and task.settings.is_strict
        return task.signature.decode(arguments, job.message.shape, is_strict=is_strict)
    items = []
    for index, call in enumerate(job.calls):
        try:
            is_strict = call.is_strict and task.settings.is_strict
            args, kwargs = task.signature.decode(call.arguments, call.shape, is_strict=is_strict)
        except InvalidArguments as error:
            job.of_items[index] = outcome_of_error("unfit", error)
        else:
            items += [*args, *kwargs.values()]
    if not items:
        raise InvalidArguments(task=task.name, reason="no item of the call can be decoded")
    return (items,), {}


def _returned(task: Task[Any, Any], job: Current, returned: object) -> AttemptOutcome:
    """Return the outcome of a function that has returned. Raises if a bulk task's list is not right."""
    if not isinstance(job, BulkCall):
        has_stopped = job.stepper is not None and job.stepper.stop is not None  # then no result counts
        return AttemptOutcome("snooze") if has_stopped else _done(task, returned)
    passed = [index for index, outcome in enumerate(job.of_items) if outcome is None]
    results = cast("BulkTask[Any, Any]", task).results_in(returned, len(passed))
    for index, result in zip(passed, results, strict=True):
        if isinstance(result, BaseException):
            job.of_items[index] = _failed(task, result, has_begun=True)
        else:
            job.of_items[index] = _done(task, result)
    return AttemptOutcome("done")


def _arounds(app: App) -> list[Callable[..., Any]]:
    """Return the hooks around an attempt, from the outermost: those of error trackers, then the app's."""
    if not trackers:
        return app.arounds
    return [*(tracker.around for tracker in trackers), *app.arounds]


def _synchronous_hook(loop: LoopUser, hook: Callable[..., Any], job: object) -> Any:
    return loop.synchronous(manager_of(hook, job))


async def run_async(task: Task[Any, Any], job: Current, arguments: Raw) -> AttemptOutcome:
    """Run an attempt of an `async` task, in an asyncio task of its own."""
    job.is_running = True  # before `cancelled` is read, as in `run_plain`
    started_ms = None
    forks = process.forks
    try:
        if job.cancelled:
            return _CANCELLED
        running.set(job)
        watch_sqlalchemy()
        args, kwargs = _decoded(task, job, arguments)
        started_ms = task.app.session.now_ms()
        hooks = [partial(manager_of, hook) for hook in _arounds(task.app)]

        async def call(_job: object) -> Any:
            with closing(Timers(job)) as timers:
                async with _Passing(job):
                    try:
                        return await task.function(*args, **kwargs)
                    finally:
                        timers.end_body()

        call_in_hooks: Callable[[Any], Any] = surrounded(call, hooks) if hooks else call
        outcome = _returned(task, job, await call_in_hooks(job))
    except GeneratorExit:
        raise
    except BaseException as error:  # the job's failure; also a cancellation, since its caller no longer waits
        if process.forks != forks:
            end_forked_child(error)
        outcome = _failed(task, error, has_begun=started_ms is not None)
    finally:
        job.is_running = False
    if process.forks != forks:
        end_forked_child(None)
    outcome = outcome._replace(started_ms=started_ms, progress=job.last_progress)
    return _conclude(job, outcome, is_awaited=not _is_being_cancelled())


def _is_being_cancelled() -> bool:
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0


class _Passing:
    """Surrounds a task's function, inside the hooks, and ends the pass of a job that has steps.

    At the function's end, it waits for the steps that still run, and stores the job's output and the entries
    that cannot travel with the attempt's outcome. It also swallows the exception that has suspended the pass,
    so that hooks see no failure. It does nothing for a job without steps and output.
    """

    def __init__(self, job: Current) -> None:
        self._job = job

    def __enter__(self) -> None:
        self._job._begin_body()  # noqa: SLF001 - not for users

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> bool:
        steps = self._job._end_body()  # noqa: SLF001 - as above
        if steps is None or _is_interrupt(error):
            return False
        steps.leave(error)
        steps.activity.block_until_idle()  # steps that other threads have begun still store their results
        if steps.emitter.end_body():
            with suppress(Suspended):
                steps.ask(steps.emitter.store)
            steps.emitter.warn_of_missed_items(error)
        if steps.end_pass(error):
            with suppress(Suspended):
                steps.ask(steps.rules.flush)
        return steps.hides_exception()

    async def __aenter__(self) -> None:
        # A timeout of the body must not expire while the stored outcomes are still being read.
        steps = self._job._begin_body(asyncio.current_task())  # noqa: SLF001 - as above
        if steps is not None and not steps.rules.is_loaded:
            with suppress(Suspended):  # the body's first call of a step raises it again
                await steps.aask(steps.rules.load)

    async def __aexit__(self, _kind: object, error: BaseException | None, _trace: object) -> bool:
        steps = self._job._end_body()  # noqa: SLF001 - as above
        if steps is None:
            return False
        failure = None  # of another branch, while that undoes its steps
        try:
            if steps.is_undone_by(error):
                failure = await let_branches_undo(steps)
        finally:
            error = failure or error
            steps.leave(error)
        if isinstance(error, GeneratorExit) or _is_interrupt(error):
            return False
        is_cancelled = isinstance(error, asyncio.CancelledError) and _is_being_cancelled()
        await close_loop(steps, error, cancels=is_cancelled)
        if steps.emitter.end_body():
            with suppress(Suspended):
                await steps.aask(steps.emitter.store)
            steps.emitter.warn_of_missed_items(error)
        if steps.end_pass(error):
            with suppress(Suspended):
                await steps.aask(steps.rules.flush)
        is_hidden = not is_cancelled and steps.hides_exception()
        if failure is not None and not is_hidden:
            raise failure
        return is_hidden


def _is_interrupt(error: BaseException | None) -> bool:
    """Whether a body has ended because a signal, such as Ctrl-C, has hit it."""
    if error is None or isinstance(error, Suspended):
        return False
    return is_from_signal(error)


def _conclude(job: Current, body_outcome: AttemptOutcome, *, is_awaited: bool) -> AttemptOutcome:
    """Return the attempt's outcome, and free the local variables of all exceptions that nobody will report.

    `is_awaited`: the worker still waits for this outcome, and will report its exception.
    """
    outcome = _after_steps(job, body_outcome)
    if isinstance(job, BulkCall):
        is_refused = job.refusal is not None and outcome.exception is job.refusal
        outcome = outcome._replace(kind="fail" if is_refused else outcome.kind, of_items=tuple(job.of_items))
    errors = [] if job.stepper is None else job.stepper.failures.errors()
    if body_outcome.exception is not None:
        errors.append(body_outcome.exception)
    if errors:
        to_report = outcome.exception if is_awaited else None
        free_variables(*errors, sparing=to_report)
    job._let_go()  # noqa: SLF001 - not for users
    return outcome


def _after_steps(job: Current, outcome: AttemptOutcome) -> AttemptOutcome:
    """Correct a body's outcome by what its steps know. If they have stopped the pass, their reason counts,
    whatever the body has returned or raised afterwards.
    """
    steps = job.stepper
    if steps is None:
        return outcome
    stop = steps.stop
    if stop is None:
        kind = outcome.kind
        if outcome.exception is not None and steps.failures.is_final(outcome.exception):
            kind = "fail"  # another attempt would get the same stored failure
            if advice := steps.failures.advice_for(outcome.exception):
                name, message, trace = outcome.error
                outcome = outcome._replace(error=(name, f"{message}. {advice}", trace))
        runs_again = kind == "done" and steps.environment.runs_again and steps.rules.has_taken_message
        return outcome._replace(kind=kind, has_steps=True, entries=steps.rest(), runs_again=runs_again)
    if stop.error is None:
        return AttemptOutcome(
            stop.kind,
            seconds=stop.seconds,
            started_ms=outcome.started_ms if stop.kind == "cancelled" else None,
            progress=outcome.progress,
            has_steps=True,
            pause=stop.pause,
            entries=steps.rest(),
            is_retrying=stop.is_retrying,
            next_run=stop.next_run,
            lack_of_space=stop.lack_of_space,
        )
    started_ms = None if stop.kind == "unfit" else outcome.started_ms
    entries = tuple(entry for entry in steps.rest() if entry.state != "waiting")  # the job will not wait
    failed = outcome_of_error(stop.kind, stop.error)
    return failed._replace(started_ms=started_ms, has_steps=True, entries=entries)


def _done(task: Task[Any, Any], result: object) -> AttemptOutcome:
    """Return the outcome of a body that has returned. A result that cannot be stored fails the job at once,
    since another attempt would only repeat the body's effects.
    """
    try:
        data, shape = task.signature.encode_result(result)
    except InvalidRecord as error:
        return outcome_of_error("fail", InvalidRecord(reason=f"the result cannot be encoded: {error}"))
    if len(data) > task.app.value_bytes_max:
        reason = f"the result is too large: {too_large(len(data), task.app.value_bytes_max)}"
        return AttemptOutcome("fail", error=(RecordTooLarge.__name__, reason, ""))
    outcome = AttemptOutcome("done", data)
    return outcome if shape is NULL else outcome._replace(shape=bytes(shape))


def _failed(task: Task[Any, Any], error: BaseException, *, has_begun: bool) -> AttemptOutcome:
    """Return the outcome of an attempt that has raised. `has_begun`: its arguments were decoded."""
    if is_from_signal(error):
        raise error
    if isinstance(error, InvalidArguments) and not has_begun:  # another release may take these arguments
        return outcome_of_error("unfit", error)
    if isinstance(error, Snooze):
        return AttemptOutcome("snooze", seconds=error.seconds)
    if isinstance(error, (Fail, Deadlock, *task.settings.fail_on)):  # these are not retried
        return outcome_of_error("fail", error)
    return outcome_of_error("error", error)


def outcome_of_error(kind: Any, error: BaseException) -> AttemptOutcome:
    """Return an outcome of this kind for an exception, whose texts are cut to the limits of a status."""
    return AttemptOutcome(
        kind, error=described(error), module=type(error).__module__, raised=(error, copy_context())
    )


def time_limit_outcome(task: Task[Any, Any], remark: str = "") -> AttemptOutcome:
    """Return the outcome of an attempt that took too long. It is retried, unless the task retries no error.

    `remark` is added to the error's message.
    """
    seconds = task.settings.time_limit
    kind = "fail" if BaseException in task.settings.fail_on else "error"
    error = TimeoutError(f"the job took longer than its time limit of {seconds:g} s{remark}")
    return outcome_of_error(kind, error)._replace(cause="time_limit")


# --- in the processes of the pool -------------------------------------------------------------------------


class Called:
    """Makes the process that unpickles it call a function, before it unpickles what follows."""

    def __init__(self, function: Callable[[], object]) -> None:
        self._function = function

    def __reduce__(self) -> tuple[Callable[[], object], tuple[()]]:
        return self._function, ()


def importable(task: Task[Any, Any]) -> object:
    """Return a value that, when another process unpickles it, imports the task's module there.

    Raises InvalidConfig if importing that module would not define the task.
    """
    exported: Any = sys.modules.get(task.function.__module__)  # becomes what the module has under its name
    for name in task.function.__qualname__.split("."):
        exported = getattr(exported, name, None)
    # With `django.tasks`, the module has Django's own task object, whose `func` our function wraps.
    if getattr(exported, "func", None) is getattr(task.function, "__wrapped__", task):
        return Called(partial(import_module, task.function.__module__))
    if exported is not task and exported is not task.function:
        raise InvalidConfig(key="run_in", reason=f"{task.name} is not a function at the top of a module")
    return exported


def starter_of(app: App, tasks: list[Task[Any, Any]]) -> Callable[[], None]:
    """Return the function that prepares a new process of the pool for these tasks.

    The new process gets this one's connection options, since those may come from the command line. The
    options `on_stats` and `tracing` stay in this process.
    """
    included = Called(partial(import_all, app._include))  # noqa: SLF001 - it is not for programs
    imported = [*map(Called, app.initializers), included, *map(importable, tasks)]
    options = {
        name: value for name, value in app.connect_options.items() if name not in ("on_stats", "tracing")
    }
    logs = active_logging()
    log_options = None if logs is None else logs.options
    return partial(_start_process, app.name, tasks[0].name, options, app.timeout, log_options, imported)


def _start_process(
    app_name: str,
    task_name: str,
    options: dict[str, Any],
    timeout: float,
    log_options: LogOptions | None,
    _imported: object,
) -> None:
    """In a new process of the pool: find the app, and begin its lifespans. Unpickling `_imported` has already
    imported the modules of the tasks. `log_options` is None if the worker is part of another program.
    """
    global _pool  # noqa: PLW0603 - one per process
    app = next(known for known in apps if known.name == app_name and task_name in known.tasks)
    app.connect_options = app.connect_options | options
    app.timeout = timeout
    app._only_works = True  # noqa: SLF001 - it is not for programs
    loop_user = LoopUser(asyncio.new_event_loop())
    _pool = app, loop_user
    loop_user.loop.set_default_executor(ThreadPoolExecutor(THREADS_PER_JOB))
    watch_logging(_send_line)
    logs = None
    if log_options is not None:
        until_exit = ExitStack()
        atexit.register(until_exit.close)
        logs = until_exit.enter_context(process_logging(log_options))
    atexit.register(loop_user.loop.close)
    atexit.register(enter_lifespans(app, loop_user).close)  # exit handlers run in reverse: the loop ends last
    if logs is not None:
        logs.take_root()


def _send_line(_job: Current, line: Line) -> None:
    """Send a log line to the worker at once, so that it outlasts a crash or a kill at the time limit."""
    from millpond.runner import Runner  # noqa: PLC0415 - tests in memory do not need it

    Runner.note(line)


class InProcess(NamedTuple):
    """What a process of the pool gets for one attempt."""

    delivery: bytes
    """The JSON of the `Delivery`, which has the job's call."""
    attempt: int
    is_last_attempt: bool
    deliveries: int
    """As `Current.delivery`."""
    stop_flag: str
    """The path of a file that exists once the worker is stopping."""
    has_output: bool = False
    notes_renames: bool = False
    """As `Admission.notes_renames`."""


class BulkInProcess(NamedTuple):
    """What a process of the pool gets for one call of a bulk task."""

    calls: bytes
    """The JSON of a list with each job's `TaskCall`."""
    attempt: int
    is_last_attempt: bool


def run_in_process(given: InProcess | BulkInProcess) -> AttemptOutcome:
    """In a process of the pool: run an attempt, and return its outcome without the exception objects."""
    assert _pool is not None, "the process has started"
    app, loop = _pool
    job = _job_in_process(app, given)
    task = app.find_task(job.task)
    assert task is not None, "its module was imported at the start"
    if task.is_async:
        outcome = loop.run(run_async(task, job, job.message.arguments))
    else:
        outcome = run_plain(task, job, job.message.arguments, loop)
    if outcome.exception is not None:
        free_variables(outcome.exception)
    of_items = tuple(own and own._replace(raised=None) for own in outcome.of_items)
    return outcome._replace(raised=None, of_items=of_items)


def _job_in_process(app: App, given: InProcess | BulkInProcess) -> Current:
    from millpond.runner import Runner  # noqa: PLC0415 - tests in memory do not need it

    if isinstance(given, BulkInProcess):
        calls = json.decode(given.calls, type=list[TaskCall])
        return BulkCall(app, calls, given.attempt, given.is_last_attempt)
    delivery = json.decode(given.delivery, type=Delivery)
    job = Current(
        app,
        delivery.call,
        given.attempt,
        given.is_last_attempt,
        given.deliveries,
        lease=None,
        report=lambda _job, progress: Runner.note(progress),
        admission=Admission(delivery, notes_renames=given.notes_renames),
        has_output=given.has_output,
    )
    job._place(Path(given.stop_flag).exists, None)  # noqa: SLF001 - not for users
    return job
