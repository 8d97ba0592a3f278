"""A call of a step in a thread: `ThreadBranch` implements `call.Branch`, with methods that block.

Threads run in no order that a later pass could repeat, so each gets its outcome as soon as that is there.
Nothing cancels a thread, and it has no timeouts of an event loop.

The blocking calls of `current()` each make a `ThreadBranch`, and run their `StepCall` with `blocking`.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable
from contextlib import asynccontextmanager
from typing import Any, Final, TypeVar

from millpond._jobs.history import Cancellation, Entry
from millpond.tasks._raised import RunningStep, running_job, running_step
from millpond.tasks._rules.jobs import Jobs
from millpond.tasks._steps.call import CATCH_UP_POLL_SECONDS, Function, Others, Ran
from millpond.tasks._steps.sending.emitting import is_on_event_loop, running_task
from millpond.tasks._steps.stepper import Stepper

T = TypeVar("T")

QUIET_SECONDS: Final = 0.05
"""A thread that has to wait ends the pass when no other thread has begun a step for this long."""
SECONDS_IN_TESTS: Final = 1.0
"""The longest that a waiting thread keeps the pass open for other threads in tests, where waits
take no time.
"""
REFRESH_SECONDS: Final = 1.0
"""How often a waiting thread asks the job's owner for news while other threads keep the pass going."""


def blocking(work: Coroutine[Any, Any, T]) -> T:
    """Run the coroutine of a call whose branch is a `ThreadBranch`."""
    try:
        work.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    raise AssertionError("a thread blocks, and never suspends")


def run_plain(function: Function, step: RunningStep) -> Ran:
    """Call a plain function in this thread. Nothing interrupts it, so its timeout only tells it to stop."""
    token = running_step.set(step)
    job_token = running_job.set(step.job)  # the thread of a pool has no context of the job
    step.start_clock(function.timeout_s)
    try:
        return Ran(function.run())
    except BaseException as error:  # `StepCall.compute` decides what it means
        return Ran(error=error)
    finally:
        step.stop_clock()
        running_job.reset(job_token)
        running_step.reset(token)


class ThreadBranch:
    """One call in the current thread."""

    task = None
    is_cancelled = False

    def __init__(self, stepper: Stepper) -> None:
        self._stepper = stepper
        is_body_thread = threading.get_ident() == stepper.environment.body_thread
        self.is_body = is_body_thread and running_task() is stepper.environment.body_task
        self.item = None
        if not is_body_thread:
            stepper.has_threads = True
            self.item = stepper.failures.note_call_in_thread()

    @asynccontextmanager
    async def in_line(self) -> AsyncIterator[None]:
        with self._stepper.holding_call():
            yield

    async def pause_for_others(self, skipped: Entry, quiet_s: float) -> Others:
        time.sleep(CATCH_UP_POLL_SECONDS)  # noqa: ASYNC251 - a thread blocks
        may_have_threads = self._stepper.has_threads or skipped.overlaps
        longest_s = math.inf if self._stepper.session.has_real_time else SECONDS_IN_TESTS
        return "busy" if quiet_s < (longest_s if may_have_threads else QUIET_SECONDS) else "idle"

    def marks_at_locks(self) -> set[int]:
        return set()

    def running_marks(self) -> set[int]:
        return set()

    def offset_ms(self) -> int:
        return 0

    async def ask(self, work: Callable[[Jobs], Awaitable[T]]) -> T:
        return self._stepper.ask(work)

    async def run(self, function: Function, step: RunningStep) -> Ran:
        return run_plain(function, step)

    def raise_cancellation(self) -> None:
        pass  # nothing cancels a thread

    def is_cancellation(self, _error: BaseException) -> bool:
        return False

    async def let_failures_spread(self) -> None:
        pass  # nobody can tell when a thread has got an exception

    def unseen_errors(self, code: object, _branches: list[object]) -> Iterable[BaseException]:
        return self._stepper.failures.spare_in_pools(code)

    async def deliver(self, turn: int, *, overlaps: bool) -> None:
        self._stepper.order.deliver(turn)

    @asynccontextmanager
    async def new_turn(self, _at_ms: int, *, overlaps: bool) -> AsyncIterator[int]:
        with self._stepper.settling:  # so that two threads do not take the same message
            yield self._stepper.order.claim_next()

    async def until_maybe_over(self, name: str) -> None:
        stepper = self._stepper
        if not self._may_block():  # no other thread can continue meanwhile, so the pass ends at once
            stepper.suspend()
        keep_open_s = QUIET_SECONDS
        if stepper.call.has_threads:  # an earlier pass has ended too soon for a thread, so allow more time
            waited_s = stepper.rules.waited_ms(stepper.now_ms()) / 1000
            longest_s = math.inf if stepper.session.has_real_time else SECONDS_IN_TESTS
            keep_open_s = stepper.bounded_keep_open_s(min(max(keep_open_s, waited_s), longest_s))
        self._block(keep_open_s, lambda: stepper.rules.may_be_over(name, stepper.now_ms()))

    async def give_way(self) -> None:
        if self._may_block():
            self._block(0.0, lambda: False, next_pass_ms=0)
        self._stepper.suspend(next_pass_ms=0)

    def _may_block(self) -> bool:
        """Whether to keep the pass open by blocking this thread. That is only of use if the body has other
        threads, and the thread of an event loop must not block.
        """
        return self._stepper.has_threads and not is_on_event_loop()

    def _block(
        self, keep_open_s: float, is_over: Callable[[], bool], next_pass_ms: int | None = None
    ) -> None:
        """Block until `is_over()`. End the pass instead once no call has been active for `keep_open_s`."""
        stepper = self._stepper
        activity = self._stepper.activity
        changes = -1
        quiet_since = time.monotonic()
        refreshed_at = quiet_since
        with activity.waiting():
            while not is_over():
                now = time.monotonic()
                if stepper.has_ended:
                    stepper.raise_suspended()
                if activity.active or changes != activity.changes:
                    changes = activity.changes
                    quiet_since = now
                elif now - quiet_since >= keep_open_s:
                    stepper.suspend(next_pass_ms)
                if now - refreshed_at >= REFRESH_SECONDS:
                    stepper.ask(stepper.rules.refresh)
                    refreshed_at = time.monotonic()
                time.sleep(QUIET_SECONDS / 5)

    def begin_call(self, _name: str) -> None:
        pass

    def end_call(self) -> None:
        pass

    async def repeat_timeouts(self, _name: str) -> None:
        pass  # a thread has no timeouts of an event loop

    async def settle_timeouts(self) -> None:
        pass

    async def keep_expiries(self, _name: str) -> None:
        pass

    async def describe_cancellation(self) -> Cancellation:
        raise AssertionError("nothing cancels a thread")

    async def turn_of_cancellation(self, _turn: int) -> None:
        raise AssertionError("nothing cancels a thread")

    async def repeat_cancellation(self, _entry: Entry) -> None:
        pass  # the earlier pass has called this step in a coroutine, and nothing cancels it now
