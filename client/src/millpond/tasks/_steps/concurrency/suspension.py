"""Decides when the asyncio tasks of a job that wait in steps end their pass.

While other branches run steps, a wait stays within the pass, and ends on time. When no branch runs a step,
the pass ends.

A branch that is busy outside steps gets some time first. Nobody can tell whether it is only the reader of a
connection, or is about to ask for the job's signal. So it is then cut off, and the job gets further passes,
at growing intervals, each of which gives such a branch more time. No attempt fails for that.

`branches` recognises `Suspension._park` by its qualified name.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from typing import Any, Final, NoReturn

from millpond.tasks._raised import Suspended
from millpond.tasks._steps.concurrency.activity import Activity
from millpond.tasks._steps.concurrency.branches import Busy, busy_branches
from millpond.tasks._steps.concurrency.expiries import Expiries
from millpond.tasks._steps.concurrency.turns import StartHelper, let_others_run_shared, loop_time
from millpond.tasks._steps.stepper import BRANCH_SECONDS, Stepper

LIBRARY_SECONDS: Final = 0.2
"""How long a pass waits for any other busy branch, such as the reader of a connection."""
KEEP_OPEN_SHARE: Final = 0.1
"""A pass waits for a busy branch for at least this share of the time that the job has waited so far."""
NEXT_PASS_MS: Final = 5000
"""After a pass has cut off a branch, a further pass is planned at least this far ahead."""
NEXT_PASS_FACTOR: Final = 3
"""That pass is planned this many times as far ahead as the job has waited so far, if that is later."""
NEWS_SECONDS: Final = 1.0
"""How often a pass that continues asks the job's owner for signals, messages and children."""
POLL_SECONDS: Final = 0.01

_log: Final = logging.getLogger("millpond")


async def until_idle(activity: Activity, over: asyncio.Event, seconds: float | None = None) -> None:
    """Wait until no call is active, until somebody sets `over`, or for this time."""
    loop = asyncio.get_running_loop()

    def on_idle() -> None:
        with suppress(RuntimeError):  # a thread has outlived the loop
            loop.call_soon_threadsafe(over.set)

    over.clear()
    timer = None if seconds is None else loop.call_later(seconds, over.set)
    try:
        with activity.listening(on_idle):
            await over.wait()
    finally:
        if timer is not None:
            timer.cancel()


class Suspension:
    """The waiting calls of one pass on one event loop. A helper task watches them while there are any."""

    def __init__(self, job: object, stepper: Stepper, expiries: Expiries, start: StartHelper) -> None:
        self._expiries = expiries
        self._job = job
        self._stepper = stepper
        self._start = start
        self._waiting: dict[asyncio.Future[None], str | None] = {}
        """The future on which each call waits, with the name of its step. None stands for a call that gives
        way to another pass.
        """
        self._tasks: dict[str, asyncio.Task[Any]] = {}
        """The task of each wait, by the name of its step."""
        self._helper: asyncio.Task[None] | None = None
        self._has_new_wait = asyncio.Event()
        """Wakes the helper, since a new wait may end before the helper's next check."""
        self._asked_at = loop_time()
        """When the helper last asked the job's owner for news."""

    async def wait(self, name: str, task: asyncio.Task[Any]) -> None:
        """Return when a wait may be over. Raises Suspended if the pass ends first."""
        self._tasks[name] = task
        try:
            await self._park(name)
        finally:
            del self._tasks[name]

    async def give_way(self) -> None:
        """Raise Suspended when no other call is active."""
        while True:
            await self._park(None)

    async def _park(self, name: str | None) -> None:
        """Wait until the helper wakes this call. Raises Suspended if the pass has ended."""
        if self._stepper.has_ended:
            self._stepper.raise_suspended()
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting[future] = name
        self._has_new_wait.set()
        if self._helper is None:
            self._helper = self._start(self._watch())
            self._helper.add_done_callback(self._wake_all)
        try:
            with self._stepper.activity.waiting():
                await future
        finally:
            del self._waiting[future]
        if self._stepper.has_ended:
            self._stepper.raise_suspended()

    async def _watch(self) -> None:
        with suppress(Suspended):
            await self._watch_until_idle()

    def _wake_all(self, _helper: object) -> None:
        """When the helper has ended, wake all calls. Each then sees that the pass has ended, or
        waits again.
        """
        self._helper = None
        for future in self._waiting:
            if not future.done():
                future.set_result(None)

    async def _watch_until_idle(self) -> None:
        """The helper: wake the calls whose waits may be over, and end the pass when nothing else runs."""
        stepper = self._stepper
        activity = self._stepper.activity
        changes = -1
        quiet_since = 0.0
        while True:
            await let_others_run_shared()
            if not self._waiting or stepper.has_ended:
                return
            if self._wake_those_that_may_be_over():
                continue
            if activity.active:
                await self._keep_up(shows_waits=True)
                await until_idle(activity, self._has_new_wait, self._seconds_to_next_check())
                continue
            if None in self._waiting.values():  # a call gives way
                self._suspend(next_pass_ms=0)

            # All calls wait. Only a branch that is busy outside steps can keep the pass open.
            if changes != activity.changes:
                changes = activity.changes
                quiet_since = loop_time()
            busy = await busy_branches(self._job, stepper.environment.package)
            has_call_been_active = activity.active or changes != activity.changes
            if has_call_been_active or not self._waiting:  # during the search
                continue
            self._suspend_unless_busy(busy, loop_time() - quiet_since)
            await self._keep_up(shows_waits=False)
            await asyncio.sleep(POLL_SECONDS)

    def _wake_those_that_may_be_over(self) -> bool:
        rules = self._stepper.rules
        now_ms = self._stepper.now_ms()
        has_woken = False
        for future, name in self._waiting.items():
            if name is None or future.done():
                continue
            if rules.may_be_over(name, now_ms):
                future.set_result(None)
                has_woken = True
        return has_woken

    def _seconds_to_next_check(self) -> float:
        now_ms = self._stepper.now_ms()
        waits = list(self._stepper.rules.waits.values())
        ends = [(wait.wake_ms - now_ms) / 1000 for wait in waits if wait.wake_ms]
        return max(POLL_SECONDS, min([NEWS_SECONDS, *ends]))

    async def _keep_up(self, *, shows_waits: bool) -> None:
        """Ask the job's owner for news, if that is due. `shows_waits`: also ask at once if the start of a
        wait is unstored, since the question stores it.
        """
        rules = self._stepper.rules
        has_new_wait = shows_waits and any(entry.state == "waiting" for entry in rules.pending[:])
        if has_new_wait or loop_time() - self._asked_at >= NEWS_SECONDS:
            await self._stepper.aask(rules.refresh)
            self._asked_at = loop_time()

    def _suspend_unless_busy(self, busy: Busy, quiet_s: float) -> None:
        """End the pass, unless a busy branch still deserves time. No call has been active for `quiet_s`."""
        stepper = self._stepper
        awaits_people = any(wait.kind in ("signal", "message") for wait in list(stepper.rules.waits.values()))
        # A task at a lock may be waiting for a branch that sleeps, and then continues in the next pass. So it
        # counts as busy only if the job waits for a signal or a message, which that task may have to ask for.
        branch = busy.any if awaits_people else busy.beside_locks
        self._reject_timeouts(has_busy_branch=branch is not None)
        if branch is None:
            self._suspend()
        if stepper.environment.is_worker_stopping():
            self._suspend(next_pass_ms=0)

        waited_ms = stepper.rules.waited_ms(stepper.now_ms())
        is_program_busy = busy.of_program is not None and stepper.has_news
        keep_open_s = BRANCH_SECONDS if is_program_busy else LIBRARY_SECONDS
        if stepper.session.has_real_time:
            keep_open_s = max(keep_open_s, KEEP_OPEN_SHARE * waited_ms / 1000)
        if quiet_s >= stepper.bounded_keep_open_s(keep_open_s):
            if is_program_busy:
                template = "job %s cuts off a branch that is busy outside steps: %s"
                _log.warning(template, stepper.call.id, busy.of_program)
            self._suspend(max(NEXT_PASS_MS, NEXT_PASS_FACTOR * waited_ms))

    def _suspend(self, next_pass_ms: int | None = None) -> NoReturn:
        if self._stepper.failures.has_open and not self._stepper.has_ended:
            self._expiries.bind()  # the cancellations become final, so their causes do too
        self._stepper.suspend(next_pass_ms)

    def _reject_timeouts(self, *, has_busy_branch: bool) -> None:
        """Fail the job if a timeout of the event loop is to end a wait, since it would end with the pass. A
        busy branch may have timeouts of its own, and the tries of a function end by themselves.
        """
        stepper = self._stepper
        waits = {name: task for name, task in self._tasks.items() if stepper.rules.waits[name].kind != "step"}
        if not waits:
            return
        waiting = {stepper.environment.body_task, *waits.values()}
        for timer in self._expiries.timers.running():
            if timer.is_timeout and (timer.task in waiting or not has_busy_branch):
                name = next((name for name, task in waits.items() if task is timer.task), next(iter(waits)))
                stepper.fail(
                    f"the step {name!r} waits inside an asyncio timeout, which would never expire, because "
                    "the job leaves its worker. Pass timeout= to the wait, or use"
                    " using(timeout=…) for children"
                )
