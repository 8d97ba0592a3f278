"""What all calls of one pass share: its rules, its way to the backend, and why it ends early.

A pass ends early by `Stepper.end`, which records a `Stop` and raises Suspended in the calling branch. Every
later call raises Suspended too, so a body that catches it cannot proceed. No error of the backend reaches the
body.

`context.Current` makes a `Stepper` at a job's first step. `body` tells it when the body has ended, and turns
its `Stop` into the attempt's outcome.
"""

from __future__ import annotations

import logging
import sys
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple, NoReturn, TypeVar

from msgspec.structs import replace

from millpond._jobs.call import Pause
from millpond._jobs.history import Entry, Kind
from millpond.tasks._raised import JobCancelled, Snooze, Suspended, WorkflowStopped, leaves_of
from millpond.tasks._rules.attempts import NextRun
from millpond.tasks._rules.jobs import Jobs
from millpond.tasks._rules.passes import Admission, Overtaken, Pass
from millpond.tasks._rules.running_steps import running_key
from millpond.tasks._steps.concurrency.activity import Activity
from millpond.tasks._steps.outcomes.errors import Doubt
from millpond.tasks._steps.outcomes.failures import Failures
from millpond.tasks._steps.replay import paths
from millpond.tasks._steps.replay.in_tests import is_replay_due
from millpond.tasks._steps.replay.order import Order
from millpond.tasks._steps.sending.emitting import Emitter
from millpond.tasks._steps.sending.sends import Sends
from millpond.tasks._steps.undoing import Undoing, Unwinding
from millpond.tasks.session import AppSession, Work
from millpond.wire.errors import InvalidArguments, InvalidRecord, InvalidRequest, MillpondError

if TYPE_CHECKING:
    from concurrent.futures import Executor

    from millpond.tasks._steps.concurrency.coroutines import OnLoop

T = TypeVar("T")

OUTAGE_MS: Final = 300_000
"""How long a pass tries to reach the backend. Then the pass ends, and its unstored steps run again."""
AGAIN_SECONDS: Final = 1.0
"""The pause between those tries, and before the pass that follows them."""
DELIVERIES_MAX: Final = 100
"""A job that makes progress after this many deliveries of one message continues with a new message. Its
task's count of retries starts again at each result, but its queue counts all failures of a message.
"""
BRANCH_SECONDS: Final = 10.0
"""How long a pass that has got further than the last one waits for a branch that runs the program's own code
outside steps.
"""
KEEP_OPEN_SECONDS_MAX: Final = 60.0
"""The longest that a pass whose calls all wait is kept open for branches that are busy outside steps."""
THREAD_NEXT_PASS_MS: Final = 1000
"""If a thread has come to its step after the pass had ended, another pass follows after this time, or after
as long as the job has waited if that is longer.
"""

_asyncio_log: Final = logging.getLogger("asyncio")


def _is_no_suspension(record: logging.LogRecord) -> bool:
    """A filter for asyncio's log that drops Suspended. The loop logs the exception of a branch that nobody
    has awaited, and error trackers would report that.
    """
    error = record.exc_info[1] if record.exc_info else None
    return error is None or not all(isinstance(leaf, Suspended) for leaf in leaves_of(error))


class Stop(NamedTuple):
    """Why a pass has ended early. The `kind` becomes that of the attempt's outcome.

    - `snooze`: the job gets another pass after `seconds`, when its `pause` is over, or as its `next_run`.
    - `cancelled`: the job was cancelled gracefully, and has undone its steps.
    - `error`: the attempt has failed with `error`. `fail`: the job has, without retries.
    - `unfit`: the job is unrunnable in this release of the program, and waits for another.
    """

    kind: Literal["snooze", "cancelled", "fail", "error", "unfit"]
    error: BaseException | None = None
    pause: Pause | None = None
    seconds: float = 0.0
    is_orderly: bool = False
    """Whether the pass still has its job, and stores the entries that are left."""
    is_retrying: bool = False
    """Whether a function waits for its next try, and no step has got a new result in this pass."""
    next_run: NextRun | None = None
    lack_of_space: str = ""
    """The backend's error, if the pass's output has waited for space in vain."""


REPLAY: Final = Stop("snooze", is_orderly=True)
"""Ends a pass for the replay of a test. The fixture knows it by its identity."""


def unrunnable(reason: str) -> Stop:
    """Return the end of a pass whose body does not fit the job's history."""
    return Stop("unfit", WorkflowStopped(reason))


class BodyEnvironment(NamedTuple):
    """What a pass needs to know of the process that runs it."""

    is_cancelled: Callable[[], bool]
    """Whether the body has to stop at once: the job was cancelled, or the worker has stopped the body."""
    is_worker_stopping: Callable[[], bool]
    limit_s: float
    """The task's time limit."""
    package: str
    """The top-level package of the task's module. Its code counts as the program's own."""
    body_thread: int
    body_task: object
    """The asyncio task of the body, if that is a coroutine."""
    threads: Executor | None
    """Where `astep` runs plain functions. None: in the default executor of its event loop."""
    sends: Sends
    runs_again: bool
    """Whether the task has `on_unread="run_again"`."""
    outer_error: BaseException | None
    """The exception in whose `except` block the program runs its worker, if any. The body has not
    caught it.
    """
    value_bytes_max: int


class Stepper:
    """The state of one pass in the process of its body."""

    def __init__(
        self,
        session: AppSession,
        admission: Admission,
        attempt: int,
        delivery: int,
        environment: BodyEnvironment,
    ) -> None:
        """`delivery` is as `Current.delivery`."""
        _asyncio_log.addFilter(_is_no_suspension)  # adding it again does nothing
        self.call = admission.delivery.call
        self.rules = Pass(admission, attempt, is_redelivery=delivery > 0)
        self.path = paths.Path(self.rules)
        self.session = session
        self.environment = environment
        self.activity = Activity()
        self.failures = Failures(self.rules, self.call.task, environment.body_thread)
        self._undoing: Undoing | None = None
        self.emitter = Emitter(self)
        self.note = running_key(self.call, attempt), environment.limit_s
        """Where `session.slow_steps` names the functions of this pass."""
        self.loops: dict[object, OnLoop] = {}
        """The helpers of each event loop on which the body has called a step."""
        self.stop: Stop | None = None
        """Why the pass has ended early, if it has."""
        self.is_over = False
        """Whether the body has ended. Branches that it has left behind begin no step."""
        self.has_returned = False
        """Whether the body has ended with the job's result."""
        self.has_news = False
        """Whether a step or a wait has begun or ended for the first time in this pass."""
        self.has_advanced = False
        """Whether this pass has stored a new result of a function."""
        self.new_function_outcomes = 0
        """How many results and failures of functions the body has got for the first time in this pass."""
        self.has_threads = self.call.has_threads
        """Whether the body is known to call steps in a thread other than its own."""
        self.divergence: str | None = None
        """Set if this pass has cancelled a call from whose outcome an earlier pass continued. The body must
        then not continue, and this text says why.
        """
        self.unrepeated: dict[int, Entry] = {}
        """The stored expiries of timeouts that this pass has not repeated, by their numbers."""
        self.stand_ins: list[tuple[Entry, Doubt]] = []
        """The stored failures that the body has got with a class that may not be their own, and why."""
        self.agent_runs: dict[str, Any] = {}
        """The `_agents.runs.Runs` of each agent, by its name."""
        self.unrunnable_since_ms = admission.status and admission.status.unfit_since_ms
        self._delivery = delivery
        self._lock = threading.Lock()
        self.settling = threading.RLock()
        """Held by a thread while it settles the end of a wait."""
        self._backend_lock = session.new_lock()
        """Held while a rule runs, since the rules of a pass must not run side by side."""
        self._order: Order | None = None
        self._suspended_threads: set[int] = set()
        """The threads in which this pass has raised Suspended to end a call."""
        self._has_cut_off_thread = False
        """Whether another thread has come to a step after the pass had ended."""

    @property
    def order(self) -> Order:
        """The turns of this pass. Use it only once the history is loaded, since it is made from that."""
        if self._order is None:
            with self._lock:
                self._order = self._order or Order(self.rules.history)
        return self._order

    @property
    def undoing(self) -> Undoing:
        """It is made at its first use, which most passes never have."""
        if self._undoing is None:
            with self._lock:
                self._undoing = self._undoing or Undoing(self)
        return self._undoing

    @property
    def has_refused(self) -> bool:
        return self._undoing is not None and self._undoing.has_refused

    @property
    def is_given_up(self) -> bool:
        """Whether a worker that stops waits for this pass no longer."""
        return self.environment.is_cancelled() and self.environment.is_worker_stopping()

    @property
    def is_job_cancelled(self) -> bool:
        """Whether the job is known to be cancelled gracefully (rule J13)."""
        return self.rules.is_undoing or self.has_refused

    @property
    def is_replaying(self) -> bool:
        """Whether an earlier pass has come further: nothing is new yet, and a stored call is still to be
        made, or is under way in another branch.
        """
        if self.has_news or not self.rules.is_loaded:
            return False
        stored = list(self.rules.history.steps.values())
        called = self.rules.called
        return self.activity.open > 0 or any(entry.name not in called for entry in reversed(stored))

    def now_ms(self) -> int:
        """Return the time by the clock of the job's owner, by which waits end."""
        return self.session.now_ms() + self.rules.skew_ms

    # --- beginning calls --------------------------------------------------------------------------------

    def check(self) -> None:
        """Raise Suspended if no further step may begin."""
        if self.has_ended:
            self._note_refusal()
            raise Suspended
        if self.environment.is_cancelled():
            self.end(Stop("snooze"))
        if self.divergence is not None:
            self.end(Stop("error", InvalidRequest(reason=self.divergence)))

    def _note_refusal(self) -> None:
        """Note that a call is refused because the pass has ended. If its thread has not been suspended
        itself, that call may be the one that would ask for the job's signal. The job then needs a further
        pass.
        """
        is_cleaning_up = _has_suspension(sys.exception())
        if not is_cleaning_up and threading.get_ident() not in self._suspended_threads:
            self._has_cut_off_thread = True

    def begin(self, name: str, kind: Kind, after: int, callee: int, marks: tuple[int, ...]) -> Entry | None:
        """Note that a step is called, and return what is stored about it. `after`: the latest turn that the
        body has got.
        """
        self.check()
        try:
            with self._lock:
                known = self.rules.begin(name, kind, after, callee, marks)
        except InvalidArguments as error:
            self.end(unrunnable(error.reason))
        except InvalidRequest as error:
            self.end(Stop("fail", error))
        if known is None and (stop := self._stop_for_other_class()) is not None:
            self.end(stop)
        return known

    @property
    def must_give_way(self) -> bool:
        """Whether the pass is to end before the next function, so that another pass runs that."""
        return self.environment.is_worker_stopping() or self._needs_new_message

    def skipped(self, position: int) -> Entry | None:
        """As `Path.skipped`, in any thread."""
        with self._lock:
            return self.path.skipped(position)

    def skipped_by_body(self, position: int, callee: int) -> Entry | None:
        with self._lock:
            return self.path.skipped_by_body(position, callee)

    @contextmanager
    def holding_call(self) -> Iterator[None]:
        """Surround the wait of a new call for stored ones."""
        with self._lock:
            self.path.held_calls += 1
        try:
            yield
        finally:
            with self._lock:
                self.path.held_calls -= 1

    @property
    def _needs_new_message(self) -> bool:
        return self.has_advanced and self._delivery >= DELIVERIES_MAX

    # --- ending early -----------------------------------------------------------------------------------

    @property
    def has_ended(self) -> bool:
        return self.stop is not None or self.is_over

    def end(self, stop: Stop) -> NoReturn:
        """End the pass, and raise Suspended. The first reason counts, unless it was orderly and this one is
        not.
        """
        self._note_stop(stop)
        self.raise_suspended()

    def end_by(self, error: Exception) -> NoReturn:
        """End the pass because a rule has raised."""
        self.end(_stop_for(error))

    def note_error(self, error: Exception) -> None:
        """End the pass because a rule has raised in the background. The body learns it at its next call."""
        self._note_stop(_stop_for(error))

    def note_full_disk(self, error: MillpondError, seconds: float) -> None:
        """As `note_error`, for output that has found no space. The job goes back for `seconds`."""
        self._note_stop(Stop("snooze", seconds=seconds, lack_of_space=str(error)))

    def _note_stop(self, stop: Stop) -> None:
        with self._lock:
            if self.stop is None or (self.stop.is_orderly and not stop.is_orderly):
                self.stop = stop

    def raise_suspended(self) -> NoReturn:
        """Unwind the calling branch of a pass that has ended."""
        self._suspended_threads.add(threading.get_ident())
        raise Suspended

    def suspend(self, next_pass_ms: int | None = None) -> NoReturn:
        """End the pass in an orderly way, because all its branches wait or give way. Raises Suspended.

        `next_pass_ms`: the next pass begins after this time at the latest.
        """
        if self.has_ended:
            self.raise_suspended()
        self.failures.bind((), lambda _: ())  # the calls that the body has cancelled become final
        now_ms = self.now_ms()
        can_go_on_at_once = next_pass_ms == 0 or not self.rules.waits
        goes_back = can_go_on_at_once and self.environment.is_worker_stopping()
        if self._needs_new_message:  # a sleep of no time, after which the owner produces a new message
            self.end(Stop("snooze", pause=Pause("sleep", "", now_ms, now_ms, 0, ""), is_orderly=True))
        if goes_back:  # the message goes back to its queue
            self.end(Stop("snooze", is_orderly=True))
        pause = self.rules.pause(now_ms)
        if next_pass_ms is not None:
            pause = _not_after(pause, now_ms + next_pass_ms)
        awaits_try = any(wait.kind == "step" for wait in list(self.rules.waits.values()))
        is_retrying = awaits_try and not self.has_advanced
        self.end(Stop("snooze", pause=pause, is_orderly=True, is_retrying=is_retrying))

    def bounded_keep_open_s(self, wanted_s: float) -> float:
        """Bound the time for which a pass is kept open for branches that are busy outside steps."""
        return min(wanted_s, KEEP_OPEN_SECONDS_MAX, self.environment.limit_s / 4)

    def fail(self, reason: str) -> NoReturn:
        """Fail the job for a mistake of its body, which the body must not catch."""
        self.end(Stop("fail", InvalidRequest(reason=reason)))

    def refuse(self, reason: str) -> NoReturn:
        """Stop the job, because its body uses a value that is not stored."""
        if self.is_over:  # no pass is left to end, as when the body has returned that value
            raise InvalidRecord(reason=reason)
        self.end(Stop("fail", InvalidRecord(reason=reason)))

    def end_unrunnable(self, name: str, why: object) -> NoReturn:
        """End the pass, and leave the job to another release, since what a step has stored does not fit this
        one.
        """
        reason = f"what its step {name!r} has stored does not fit this release: {why}"
        self.end(unrunnable(reason))

    def check_changes(self, repeated: str | None = None) -> None:
        """Stop the job if the body may depend on a stored change of an object, which no replay restores.

        repeated: the stored step that the body is about to get. None: it is about to begin a new step, which
            may share an object with any other.
        """
        names = self.path.undeclared_changes()
        if not names or repeated not in (None, *names):
            return
        name = repeated or names[0]
        reason = (
            f"an earlier version of millpond has stored that its step {name!r} changed an object, and a "
            "replay no longer restores such changes. Let a worker of that version finish the job. Or, if the "
            f"body does not need that change, first call current().patched(old={name!r}, new={name!r}). "
            "Otherwise let the step return what it changes, and call job.cancel(force=True) and "
            f"job.retry(from_step={name!r}), which runs that step and all later ones again"
        )
        self.end(unrunnable(reason))

    def check_path(self) -> None:
        """Stop the job if its body has taken another path than before, because a timeout has not expired
        again.
        """
        stop = self._stop_for_other_path()
        if stop is not None:
            self.end(stop)

    def _stop_for_other_path(self) -> Stop | None:
        missed = (expiry.name for expiry in self.unrepeated.values() if self.path.has_left(expiry))
        name = next(missed, None)
        if name is None:
            return None
        reason = (
            f"a timeout around its step {name!r} has expired in an earlier pass. Now that timeout is gone, "
            "or what it waits for outside steps has ended in time, and the body takes another path"
        )
        return unrunnable(reason)

    def _stop_for_other_class(self) -> Stop | None:
        """Return a stop if the body has left the stored path after an exception of another class."""
        while self.stand_ins:
            failure, doubt = self.stand_ins.pop()
            left = paths.left_call(self.rules.history, self.rules.called, failure)
            if left is not None:
                reason = (
                    f"its step {failure.name!r} has raised {doubt.reason}. With another class in its place, "
                    f"the body no longer goes on to {left!r}. {doubt.advice}"
                )
                return unrunnable(reason)
        return None

    # --- the end of the body ----------------------------------------------------------------------------

    def leave(self, error: BaseException | None) -> None:
        """Note that the body has returned, or has raised `error`, and decide whether its steps
        overrule that.
        """
        owes_replay = error is None and is_replay_due(self)
        self.is_over = True
        self.failures.bind_caught_in_threads(error)
        self._decide_end(error)
        if self.stop is None:
            self.stop = self._stop_for_other_class() or (REPLAY if owes_replay else None)
        stop = self.stop
        self.has_returned = stop is None and error is None
        if stop is not None and stop.kind == "snooze" and stop.is_orderly and stop.next_run is None:
            self.environment.sends.store_rest(self.rules)

    def _decide_end(self, error: BaseException | None) -> None:
        is_paused = self.stop is not None and self.stop.is_orderly and self.stop.next_run is None
        has_step_failed = False
        if error is not None and not self.is_undone_by(error):
            has_step_failed = self.failures.has_ended_body(error)
        # If a step's failure has ended the body, the attempt fails, although another branch has paused the
        # pass. But not if a Suspended came with the failure: a TaskGroup with a suspended branch is still
        # waiting for that branch, and the body may catch the group's errors afterwards.
        if is_paused and has_step_failed and not _has_suspension(error):
            self.stop = None
        if self.stop is not None:
            return
        if error is not None:
            if self.is_undone_by(error):
                self.stop = self.stop_after_undoing()
        elif self.divergence is not None:
            self.stop = Stop("error", InvalidRequest(reason=self.divergence))
        elif self.is_undone_by(None):
            self.stop = self.stop_after_undoing()
        else:
            self.stop = self._stop_for_other_path()

    def is_undone_by(self, error: BaseException | None) -> bool:
        """Whether this end of the body makes the job cancelled: a call has raised JobCancelled, and the body
        has returned, or has raised nothing else.
        """
        if not self.has_refused:
            return False
        return error is None or _is_cancellation_of_job(error)

    def stop_after_undoing(self) -> Stop:
        """Return how a cancelled job ends. It fails if some of its steps may not have been undone."""
        doubt = self.undoing.why_in_doubt()
        if doubt is not None:
            return Stop("fail", InvalidRequest(reason=doubt))
        return Stop("cancelled", is_orderly=True)

    def end_pass(self, error: BaseException | None) -> bool:
        """Note that no step runs any more. Returns whether the caller has to store the remaining entries with
        a command of their own, because they cannot travel with the attempt's outcome.
        """
        stop = self.stop
        if stop is None or stop.kind == "cancelled":
            self.rules.end_failures()
        elif stop.pause is not None and self._has_cut_off_thread:
            now_ms = self.now_ms()
            pause = _not_after(stop.pause, now_ms + max(THREAD_NEXT_PASS_MS, self._waited_ms))
            self.stop = stop._replace(pause=replace(pause, has_threads=True))

        # A job that only goes back to its queue sends its owner no command that could carry the entries.
        if stop is None:
            goes_back = isinstance(error, Snooze)
        else:
            goes_back = stop.kind == "snooze" and stop.pause is None and stop.next_run is None
        if not (self._is_writing and self.rules.unstored):
            return False
        return goes_back or self.rules.is_rest_large

    @property
    def _waited_ms(self) -> int:
        """For how long the youngest of the stored waits has lasted."""
        waits = [entry for entry in self.rules.history.steps.values() if entry.state == "waiting"]
        return self.now_ms() - max((entry.at_ms for entry in waits), default=self.now_ms())

    @property
    def _is_writing(self) -> bool:
        """Whether the pass may still store something."""
        return self.stop is None or self.stop.is_orderly

    def rest(self) -> tuple[Entry, ...]:
        """Return the unstored entries that travel with the attempt's outcome."""
        if not self._is_writing or self.rules.is_rest_large:
            return ()
        return tuple(self.rules.unstored)

    def let_go(self) -> None:
        """After the attempt: cut the references that lead back here or to the job, unless something still
        continues. The pass is then freed at once, which costs far less than a garbage collection.
        """
        if self.is_given_up:  # a rule may still run, and ends only if it sees the cancellation
            return
        if self.is_over and not self.activity.open and self.emitter.let_go():
            for on_loop in list(self.loops.values()):
                on_loop.expiries.timers.on_due = None
            self.loops = {}
            self._undoing = None
            self.environment = self.environment._replace(is_cancelled=bool, body_task=None)

    def hides_exception(self) -> bool:
        """Whether to swallow the body's exception, because the pass has ended early. If its steps have failed
        the attempt, this raises their error instead, so that the hooks see it.
        """
        stop = self.stop
        if stop is None:
            return False
        if stop.error is not None and stop.kind != "unfit":
            raise stop.error from None
        return True

    # --- the backend ------------------------------------------------------------------------------------

    def ask(self, work: Callable[[Jobs], Awaitable[T]]) -> T:
        """Run a rule, and block until it has ended. An error of the backend ends the pass. It must not reach
        the body, which would take it for its step's own.
        """
        try:
            return self.session.call(self.with_retries(work))
        except (Overtaken, MillpondError) as error:
            self.end_by(error)

    async def aask(self, work: Callable[[Jobs], Awaitable[T]]) -> T:
        """The same as `ask`, in a coroutine."""
        try:
            return await self.session.acall(self.with_retries(work))
        except (Overtaken, MillpondError) as error:
            self.end_by(error)

    def with_retries(self, work: Callable[[Jobs], Awaitable[T]]) -> Work[T]:
        """Return a work that runs a rule under the pass's lock, and again after each retriable error."""

        async def retrying(jobs: Jobs) -> Any:
            until_ms = jobs.port.now_ms() + OUTAGE_MS
            while True:
                try:
                    async with self._backend_lock:
                        # Another branch has given up (see `_stop_for`).
                        if self.stop is not None and self.stop.seconds:
                            raise Overtaken
                        return await work(jobs)
                except MillpondError as error:
                    is_in_vain = self.environment.is_cancelled() or jobs.port.now_ms() >= until_ms
                    if is_in_vain or not error.retriable:
                        raise
                import asyncio  # noqa: PLC0415 - a program that only enqueues does not load it

                await asyncio.sleep(AGAIN_SECONDS)

        return retrying


def _not_after(pause: Pause, wake_ms: int) -> Pause:
    """Return the pause, changed so that the next pass begins by `wake_ms` at the latest."""
    return replace(pause, wake_ms=min(pause.wake_ms or wake_ms, wake_ms))


def _has_suspension(error: BaseException | None) -> bool:
    """Whether an exception is Suspended, or a group that has one."""
    return error is not None and any(isinstance(leaf, Suspended) for leaf in leaves_of(error))


def _is_cancellation_of_job(error: BaseException) -> bool:
    """Whether an exception is JobCancelled, stands for it or was raised `from` it, or is a group of such."""
    return all(
        isinstance(leaf, JobCancelled | Unwinding) or isinstance(leaf.__cause__, JobCancelled)
        for leaf in leaves_of(error)
    )


def _stop_for(error: Exception) -> Stop:
    """Return how a pass ends whose rule has raised. Only these stops, and that of a full disk, have
    `seconds`.
    """
    if isinstance(error, Overtaken):
        return Stop("snooze", seconds=0.001)
    if isinstance(error, MillpondError) and not error.retriable:
        return Stop("fail" if isinstance(error, InvalidRequest) else "error", error)
    return Stop("snooze", seconds=AGAIN_SECONDS)
