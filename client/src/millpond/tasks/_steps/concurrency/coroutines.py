"""A call of a step in an asyncio task: `TaskBranch` implements `call.Branch`.

A cancellation must not cut off a write to the backend or a plain function in its thread. So a branch awaits
those to their end, and keeps the cancellation until then.

The coroutine calls of `current()` each make a `TaskBranch`. Call `let_branches_undo` and `close_loop` when an
`async` body has ended. `branches` recognises some methods of `TaskBranch` by their qualified names.
"""

from __future__ import annotations

import asyncio
import inspect
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Sequence
from contextlib import AbstractContextManager, ExitStack, asynccontextmanager, nullcontext
from contextvars import Context, copy_context
from functools import partial
from typing import Any, Final, TypeVar

from millpond._jobs.history import Cancellation, Entry
from millpond._platform.background import Tasks
from millpond.tasks._raised import RunningStep, running_branch, running_step
from millpond.tasks._rules.jobs import Jobs
from millpond.tasks._rules.passes import Overtaken
from millpond.tasks._steps.call import CATCH_UP_POLL_SECONDS, Function, Others, Ran, step_timeout
from millpond.tasks._steps.concurrency import branches
from millpond.tasks._steps.concurrency.expiries import Expiries
from millpond.tasks._steps.concurrency.suspension import Suspension, until_idle
from millpond.tasks._steps.concurrency.threads import run_plain
from millpond.tasks._steps.concurrency.turns import Turns, let_others_run, loop_time
from millpond.tasks._steps.stepper import BRANCH_SECONDS, Stepper
from millpond.wire.errors import MillpondError

T = TypeVar("T")

THREADS_PER_JOB: Final = 32
"""How many plain functions of one job `astep` runs at once."""
CANCEL_SLACK_SECONDS: Final = 10.0
"""A later pass waits for a stored cancellation twice as long as the first pass did, and this much more."""
LIBRARY_SPREAD_FACTOR: Final = 5
"""A failure gets this many times as long to cancel a call in `as_one_branch`, through a library's tasks."""
LOCK_SECONDS: Final = 0.25
"""How long busy branches hide one that waits at a lock. They may only be the tasks of a library."""
POLL_SECONDS: Final = 0.05

StepHook = Callable[[], AbstractContextManager[object]]


class OnLoop:
    """What the calls of one pass share on one event loop."""

    def __init__(self, job: object, stepper: Stepper) -> None:
        self.job = job
        self.began_at = loop_time()
        self.tasks = Tasks("steps")
        start = partial(_start_helper, self.tasks)
        self.turns = Turns(job, stepper, start)
        self.expiries = Expiries(job, stepper, self.turns, start)
        self.suspension = Suspension(job, stepper, self.expiries, start)
        self.threads = asyncio.Semaphore(THREADS_PER_JOB)
        self.line = asyncio.Lock()
        """Held by the new call that waits for stored ones."""
        self.callers: set[asyncio.Task[Any]] = set()
        """The asyncio tasks that are running the coroutine of a step's function."""


def _start_helper(tasks: Tasks, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
    # In an empty context, the helper does not count as a branch of the job.
    return Context().run(tasks.start, work, "steps")


async def let_branches_undo(stepper: Stepper) -> BaseException | None:
    """When one branch has ended the body with JobCancelled, wait until the others have undone their steps.

    Returns the exception of a branch that has failed while doing so. The wait ends early if no branch calls a
    step for some time.
    """
    activity = stepper.activity
    changes = -1
    undoing = stepper.undoing
    awaited = set(undoing.open_branches)
    await let_others_run()  # a branch may not have begun yet
    while not stepper.has_ended:
        tasks = {*undoing.open_branches, *undoing.other_branches()}
        if not tasks:
            break
        if not activity.open and activity.changes == changes:  # no call since the last round
            undoing.leave_branches()
            break
        changes = activity.changes
        awaited.update(undoing.open_branches)
        await asyncio.wait(tasks, timeout=stepper.bounded_keep_open_s(BRANCH_SECONDS))
        await let_others_run()
    awaited |= undoing.undoers
    errors = (task.exception() for task in awaited if task.done() and not task.cancelled())
    failures = (error for error in errors if isinstance(error, Exception) and not stepper.is_undone_by(error))
    return next(failures, None)


async def close_loop(stepper: Stepper, error: BaseException | None, *, cancels: bool) -> None:
    """When the body has ended, wait for the calls that are still active, and stop the helpers of this loop.

    `error` is the body's exception. `cancels`: first cancel the coroutines of steps that still run.
    """
    on_loop = stepper.loops.get(asyncio.get_running_loop())
    if on_loop is not None and cancels:
        for task in list(on_loop.callers):
            task.cancel()
    while stepper.activity.active:
        await until_idle(stepper.activity, asyncio.Event())
    if on_loop is not None:
        if error is not None:
            on_loop.expiries.withdraw_uncaught(error)
        await on_loop.tasks.stop()


class TaskBranch:
    """One call in the current asyncio task."""

    item = None

    def __init__(self, job: object, stepper: Stepper, hooks: Sequence[StepHook]) -> None:
        task = asyncio.current_task()
        assert task is not None, "a coroutine runs in one"
        self.task = task
        self.is_body = task is stepper.environment.body_task
        self._stepper = stepper
        self._hooks = hooks
        self._outer_job: object = None
        self._loop = loop = task.get_loop()
        if loop not in stepper.loops:
            stepper.loops[loop] = OnLoop(job, stepper)
        self._on_loop = stepper.loops[loop]
        self._cancellation: asyncio.CancelledError | None = None
        """The first cancellation that has come during work that must not be cut off."""
        self._causes: tuple[str, ...] = ()
        """The name of the timer that has brought it about, if any."""

    def offset_ms(self) -> int:
        return round(1000 * (self._loop.time() - self._on_loop.began_at))

    # --- work that a cancellation must not cut off ------------------------------------------------------

    async def _to_its_end(self, future: asyncio.Future[T], *, is_rule: bool = False) -> T:
        """Await a future although this task may be cancelled. The cancellation is kept."""
        while not future.done():
            ended: asyncio.Future[None] = self._loop.create_future()
            future.add_done_callback(partial(_end, ended))  # `asyncio.wait` does the same at twice the cost
            try:
                if self._cancellation is None:
                    await ended
                else:
                    with shield_of_anyio():
                        await ended
            except asyncio.CancelledError as cancellation:
                if is_rule and self._cancellation and self._stepper.is_given_up:  # the program is ending
                    # Its error would otherwise be logged as never retrieved.
                    future.add_done_callback(lambda done: done.cancelled() or done.exception())
                    raise
                self._causes = self._causes or self._on_loop.expiries.firing
                self._cancellation = self._cancellation or cancellation
        return future.result()

    async def ask(self, work: Callable[[Jobs], Awaitable[T]]) -> T:
        if self._stepper.is_over and not self._stepper.activity.active:  # the helpers may be stopped already
            self._stepper.raise_suspended()
        stepper = self._stepper
        try:
            answer = stepper.session.submit(stepper.with_retries(work), self._on_loop.tasks)
            return await self._to_its_end(answer, is_rule=True)
        except (Overtaken, MillpondError) as error:
            stepper.end_by(error)

    def raise_cancellation(self) -> None:
        if self._cancellation is not None:
            raise self._cancellation

    @property
    def is_cancelled(self) -> bool:
        return self._cancellation is not None

    def is_cancellation(self, error: BaseException) -> bool:
        return isinstance(error, asyncio.CancelledError)

    # --- functions --------------------------------------------------------------------------------------

    async def run(self, function: Function, step: RunningStep) -> Ran:
        if function.is_coroutine:
            return await self._run_coroutine(function.run, function, step)
        async with self._on_loop.threads:
            self._stepper.check()
            # That may have changed during the wait for a thread.
            if self._stepper.must_give_way and step.name not in self._stepper.order.insertions:
                await self.give_way()
            threads = self._stepper.environment.threads
            ran = await self._to_its_end(
                self._loop.run_in_executor(threads, copy_context().run, self._run_in_thread, function, step)
            )
        if not inspect.isawaitable(ran.result):
            return ran
        # The plain function has returned an awaitable, as a lambda around a coroutine function does.
        if self._cancellation is not None and inspect.iscoroutine(ran.result):
            ran.result.close()
        self.raise_cancellation()
        return await self._run_coroutine(lambda: ran.result, function, step)

    def _run_in_thread(self, function: Function, step: RunningStep) -> Ran:
        with ExitStack() as stack:
            for hook in self._hooks:
                stack.enter_context(hook())
            return run_plain(function, step)

    async def _run_coroutine(self, start: Callable[[], Any], function: Function, step: RunningStep) -> Ran:
        token = running_step.set(step)
        limit = None if function.timeout_s is None else asyncio.timeout(function.timeout_s)
        self._on_loop.callers.add(self.task)
        try:
            if limit is None:
                return Ran(await start())
            async with limit:
                return Ran(await start())
        except Exception as error:  # the step's failure
            if limit is not None and limit.expired() and isinstance(error, TimeoutError):
                return Ran(error=step_timeout(step.name, function))
            return Ran(error=error)
        finally:
            self._on_loop.callers.discard(self.task)
            running_step.reset(token)

    # --- failures ---------------------------------------------------------------------------------------

    async def let_failures_spread(self) -> None:
        for _ in range(1 if running_branch.get() is None else LIBRARY_SPREAD_FACTOR):
            await let_others_run()

    def unseen_errors(self, _code: object, failed: list[object]) -> Iterable[BaseException]:
        tasks = [branch for branch in failed if isinstance(branch, asyncio.Task)]
        return branches.unseen_errors(self._on_loop.job, tasks)

    # --- turns and waits --------------------------------------------------------------------------------

    def _needs_no_queue(self, *, overlaps: bool) -> bool:
        """Whether an outcome may skip the queue of turns. Only a lone call of the body's own task may.

        Any other branch would end at once in a later pass, and the body could see that with `timeout=0`.
        """
        return self.is_body and not overlaps and self._on_loop.turns.is_free

    async def deliver(self, turn: int, *, overlaps: bool) -> None:
        turns = self._on_loop.turns
        order = self._stepper.order
        await self._on_loop.expiries.keep_pace(turn)
        if self._needs_no_queue(overlaps=overlaps) and order.next == turn:
            order.deliver(turn)
            return
        await turns.take(turn)
        order.deliver(turn)
        turns.release()

    @asynccontextmanager
    async def new_turn(self, at_ms: int, *, overlaps: bool) -> AsyncIterator[int]:
        turns = self._on_loop.turns
        order = self._stepper.order
        if self._needs_no_queue(overlaps=overlaps) and order.next is None:
            yield order.claim_next()
            return
        turn = await turns.take(at_ms, is_new=True)
        try:
            yield turn
        finally:
            turns.release()

    async def until_maybe_over(self, name: str) -> None:
        await self._on_loop.suspension.wait(name, self.task)

    async def give_way(self) -> None:
        await self._on_loop.suspension.give_way()

    @asynccontextmanager
    async def in_line(self) -> AsyncIterator[None]:
        with self._stepper.holding_call():
            async with self._on_loop.line:
                yield

    async def pause_for_others(self, skipped: Entry, quiet_s: float) -> Others:
        await asyncio.sleep(CATCH_UP_POLL_SECONDS)
        await let_others_run()
        stepper = self._stepper
        if stepper.activity.active > stepper.path.held_calls or skipped.name in stepper.rules.called:
            return "busy"
        busy = await branches.busy_branches(self._on_loop.job, stepper.environment.package)
        if busy.beside_locks is not None:
            is_at_lock = quiet_s > LOCK_SECONDS and branches.marks_at_locks(self._on_loop.job)
            return "at locks" if is_at_lock else "busy"
        return "idle" if busy.any is None else "at locks"

    def marks_at_locks(self) -> set[int]:
        return set[int]().union(*branches.marks_at_locks(self._on_loop.job))

    def running_marks(self) -> set[int]:
        return branches.running_marks(self._on_loop.job)

    # --- timeouts of the event loop ---------------------------------------------------------------------

    def begin_call(self, name: str) -> None:
        self._outer_job = self._on_loop.expiries.begin_call(name)
        self._on_loop.turns.calling.add(self.task)

    def end_call(self) -> None:
        self._on_loop.turns.calling.discard(self.task)
        self._on_loop.expiries.end_call(self._outer_job)

    async def repeat_timeouts(self, name: str) -> None:
        self._on_loop.expiries.begin_repeats(name)

    async def settle_timeouts(self) -> None:
        stepper = self._stepper
        expiries = self._on_loop.expiries
        turns = self._on_loop.turns
        while expiries.repeats:
            await asyncio.wait(expiries.repeats)
            stepper.check()
        if stepper.unrepeated:
            await turns.take(stepper.order.after_stored)  # so that the other branches have made their calls
            turns.release()
            stepper.check_path()

    async def keep_expiries(self, name: str) -> None:
        expiries = self._on_loop.expiries
        if expiries.has_unstored:
            await let_others_run()  # so that each timeout has reached the calls that it cancels
        expiries.bind(name, self.task)

    # --- cancellations ----------------------------------------------------------------------------------

    async def describe_cancellation(self) -> Cancellation:
        causes = self._causes or self._on_loop.expiries.firing
        return Cancellation(self.offset_ms(), causes, is_from_function=not self.task.cancelling())

    async def turn_of_cancellation(self, turn: int) -> None:
        await self._to_its_end(self._on_loop.turns.enter(turn))
        self._on_loop.turns.release()

    async def repeat_cancellation(self, entry: Entry) -> None:
        """Cancel this call as in an earlier pass. The body sees the same as before only if its own timeout or
        `cancel` does that. A stored expiry has usually done it by now. Otherwise this waits for it.
        """
        stepper = self._stepper
        turns = self._on_loop.turns
        cancellation = entry.cancellation
        assert cancellation is not None, "the caller has found it"
        await self._to_its_end(turns.enter(entry.turn))
        try:
            if cancellation.is_from_function:
                self._cancellation = self._cancellation or asyncio.CancelledError()
            self.raise_cancellation()
            until = loop_time() + 2 * cancellation.after_ms / 1000 + CANCEL_SLACK_SECONDS
            with self._on_loop.expiries.causing_cancellation(cancellation.timers):
                while not stepper.has_ended and loop_time() < until:  # noqa: ASYNC110 - any thread may end the pass
                    await asyncio.sleep(POLL_SECONDS)
        finally:
            stepper.order.deliver(entry.turn)
            turns.release()


def _end(ended: asyncio.Future[None], _future: object) -> None:
    if not ended.done():
        ended.set_result(None)


def shield_of_anyio() -> AbstractContextManager[object]:
    """Return a shield against anyio's cancel scopes, if the program uses anyio. A cancelled scope would
    otherwise cancel its task again in every turn of the loop.
    """
    anyio = sys.modules.get("anyio")
    return nullcontext() if anyio is None else anyio.CancelScope(shield=True)
