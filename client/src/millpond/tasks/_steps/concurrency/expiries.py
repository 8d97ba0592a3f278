"""Puts the timers of a body into the order of its outcomes, and repeats that order (rule J11).

An *expiry* is the firing of a timer that has run beside a call. It takes a turn as an outcome does, and is
stored with the next new call, since only then can anything follow from it. A later pass fires the same timer
at the same place, at once, and lets no other timer overtake a stored outcome.

If the timer is gone, the job stops unless the body takes the stored path all the same. A *pause* is exempt: a
sleep after which its task has continued. Deploys remove those, and most of them decide nothing.

A timer is known by its length, so it may move to another function. If its length has changed, a timer of the
same kind fires after a second. A heartbeat beside a step repeats all its beats in each pass.

These timers can turn out differently in each pass: one around a step in a thread of the body's own, or
followed only by the plain `step`; one that runs while a newly deployed step holds another branch back; and
one that began before the first step on a loop that the body has made.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from millpond._jobs.history import Entry, Expiry
from millpond.tasks._raised import leaves_of
from millpond.tasks._steps.concurrency.timers import Timer, Timers
from millpond.tasks._steps.concurrency.turns import (
    POLL_SECONDS,
    TIMER_RANK,
    StartHelper,
    Turns,
    let_others_run,
    loop_time,
)
from millpond.tasks._steps.replay.order import rank_of
from millpond.tasks._steps.stepper import Stepper

SLACK_SECONDS: Final = 1.0
"""A later pass waits for a stored timer twice as long as the first pass did, and this much more."""
UNSTORED_MAX: Final = 10_000
"""Beyond this many expiries between two new calls, pauses are left out, so that they fill no history."""
RECORDED: Final = "\n"
"""Begins `Expiry.next_step`. No step has such a name, so an SDK that still searches frames for timeouts finds
that the body has left its path, and leaves the job to a newer one.
"""


class _Fired(NamedTuple):
    """An expiry of this pass, and the task that has set its timer."""

    entry: Entry
    expiry: Expiry
    task: asyncio.Task[Any] | None


class Expiries:
    """The expiries of one pass on one event loop."""

    def __init__(self, job: object, stepper: Stepper, turns: Turns, start: StartHelper) -> None:
        self._stepper = stepper
        self._turns = turns
        self._start = start
        self.timers = Timers.of(job) or Timers(job)
        """On a loop that the body has made itself, timers are seen from its first call on."""
        self.timers.on_due = self._keep_helper
        self._latest_step = ""
        self._changed_at = loop_time()
        """When a call last began or ended, or a timer last fired."""
        self._helper: asyncio.Task[None] | None = None
        self._fires_at_once = False
        self.firing: tuple[str, ...] = ()
        """The name of the timer to which the body is reacting, if any."""
        self._unstored: list[_Fired] = []
        self._held: dict[asyncio.Task[Any], Entry] = {}
        """By task: its latest stored expiry, while only other branches have continued since."""
        self._paces_s: dict[int, float] | None = None
        self._missed: set[str] = set()
        """The names for which a repeat has waited in vain, and their kinds. No repeat waits again."""
        self.repeats: set[asyncio.Task[None]] = set()
        """A task for each stored expiry that is still to be repeated."""

    def begin_call(self, step: str) -> object:
        """Note that a call begins. Returns the argument for `end_call`."""
        self._latest_step = step
        self._changed_at = self.timers.loop.time()
        return self.timers.begin_call()

    def end_call(self, outer_job: object) -> None:
        self.timers.end_call(outer_job)
        self._changed_at = self.timers.loop.time()

    # --- timers that are due ----------------------------------------------------------------------------

    def _keep_helper(self) -> None:
        if self._fires_at_once or self._stepper.has_ended:
            self.timers.fire_due()
        elif self._helper is None and self.timers.first_due():
            self._helper = self._start(self._fire_in_turns())
            self._helper.add_done_callback(self._after_helper)

    def _after_helper(self, helper: asyncio.Task[None]) -> None:
        self._helper = None
        self._fires_at_once |= helper.cancelled()  # the loop is closing
        self._keep_helper()

    async def _fire_in_turns(self) -> None:
        """Fire each due timer in a turn of its own, but never before a stored outcome that is on its way."""
        stepper = self._stepper
        while self.timers.first_due() and not stepper.has_ended:
            await self._turns.take(TIMER_RANK)
            must_wait = stepper.rules.is_loaded and stepper.order.is_repeating
            try:
                if not must_wait and (timer := self.timers.first_due()):
                    await (self._fire_anew(timer) if timer.has_run_beside_call else self._fire(timer))
            finally:
                self._turns.release()
            await (asyncio.sleep(POLL_SECONDS) if must_wait else self._turns.let_next_go())

    async def _fire_anew(self, timer: Timer) -> None:
        """Fire a timer, note its expiry, and let the body react."""
        stepper = self._stepper
        is_beside_call = self.timers.begun_calls > self.timers.ended_calls
        until = timer.when - timer.seconds if is_beside_call else loop_time()
        after_ms = max(0, round(1000 * (until - self._changed_at)))
        expiry = Expiry(_name_of(timer, self.timers.running()), after_ms, is_beside_call)
        after = stepper.order.delivered if stepper.rules.is_loaded else 0
        entry = Entry(self._latest_step, "expired", stepper.now_ms(), after=after)
        self.firing = (expiry.timer,)
        try:
            timer.fire()
            self._changed_at = loop_time()
            await asyncio.sleep(0)  # the task that has slept continues, or ends
            is_pause = self.timers.is_sleep(timer) and timer.task is not None and not timer.task.done()
            self._note(_Fired(replace(entry, kind="sleep" if is_pause else "step"), expiry, timer.task))
            await let_others_run()
        finally:
            self.firing = ()

    async def _fire(self, timer: Timer) -> None:
        timer.fire()
        self._changed_at = loop_time()
        await let_others_run()

    def _note(self, fired: _Fired) -> None:
        """Keep an expiry for `bind`. Those of a loop that polls become one, with a count."""
        last = self._unstored[-1] if self._unstored else None
        if last is not None and fired.expiry.is_beside_call and _place_of(last) == _place_of(fired):
            after_ms = max(fired.expiry.after_ms, last.expiry.after_ms)
            expiry = replace(last.expiry, after_ms=after_ms, count=last.expiry.count + 1)
            self._unstored[-1] = last._replace(expiry=expiry)
        elif fired.entry.kind != "sleep" or len(self._unstored) < UNSTORED_MAX:
            self._unstored.append(fired)

    # --- storing expiries -------------------------------------------------------------------------------

    @property
    def has_unstored(self) -> bool:
        return bool(self._unstored or self.firing)

    def bind(self, next_step: str = "", caller: object = None) -> None:
        """Let the next write store the expiries so far, since the task `caller` now calls `next_step`."""
        body_task = self._stepper.environment.body_task
        unstored = self._unstored
        self._unstored = []
        for entry, expiry, task in unstored:
            stored = replace(entry, expiry=replace(expiry, next_step=RECORDED + next_step))
            self._stepper.rules.add_expiry(stored)
            if task is not None and entry.kind != "sleep" and (task is not body_task or task.cancelling()):
                self._held[task] = stored
        if self._held:
            self._held = {task: it for task, it in self._held.items() if caller not in (task, body_task)}

    def withdraw_uncaught(self, error: BaseException) -> None:
        """Withdraw each held expiry whose own TimeoutError has ended the body. The next attempt then gives
        its block the whole time again, and still has to keep to the stored path.
        """
        if not self._held or self._stepper.stop is not None or self._stepper.failures.has_ended_body(error):
            return
        timeouts = [leaf for leaf in leaves_of(error) if isinstance(leaf, TimeoutError)]
        for task, entry in self._held.items() if timeouts else ():
            has_raised_it = task.done() and not task.cancelled() and task.exception() in timeouts
            if has_raised_it or task is self._stepper.environment.body_task:
                self._stepper.rules.add_expiry(_withdrawal_of(entry))

    # --- repeating stored expiries ----------------------------------------------------------------------

    def begin_repeats(self, step: str) -> None:
        """Start a task for each expiry that is stored under a step."""
        entries = self._stepper.rules.history.expiries.get(step)
        if not entries:
            return
        withdrawals = [replace(entry, index=0) for entry in entries if not _expiry_of(entry).count]
        for entry in entries:
            expiry = _expiry_of(entry)
            if entry.kind != "sleep":
                next_step = expiry.next_step.removeprefix(RECORDED) or step
                checked = replace(entry, expiry=replace(expiry, next_step=next_step))
                self._stepper.unrepeated[entry.index] = checked
            if withdrawals and _withdrawal_of(entry) in withdrawals:
                self._stepper.order.skip(rank_of(entry))
                continue
            self._stepper.order.claim(rank_of(entry))
            repeat = self._start(self._repeat(entry, expiry))
            self.repeats.add(repeat)
            repeat.add_done_callback(self.repeats.discard)

    async def _repeat(self, entry: Entry, expiry: Expiry) -> None:
        """Repeat an expiry in its turn. Unless its very timer is there, it stays in `stepper.unrepeated`."""
        find = self._find if _is_recorded(expiry) else self._find_by_deadline
        await self._turns.take(rank_of(entry))
        try:
            for _ in range(expiry.count):
                timer = await find(expiry)
                if timer is None or not timer.is_running:
                    return
                await self._fire(timer)
            if expiry.timer not in self._missed:
                self._stepper.unrepeated.pop(entry.index, None)
        finally:
            self._stepper.order.skip(rank_of(entry))
            self._turns.release()

    async def _find(self, expiry: Expiry) -> Timer | None:
        """Wait for the timer that an expiry names. If none of its length is set in time, one of its kind will
        do, since a length may be computed.
        """
        by_length, _, by_kind = expiry.timer.partition(",")
        until = loop_time() + 2 * expiry.after_ms / 1000 + SLACK_SECONDS
        while (timer := _named(self.timers.running(), "length", by_length)) is None:
            timer = _named(self.timers.running(), "kind", by_kind)
            if timer is not None and not (expiry.is_beside_call or timer.has_outlived_call):
                timer = None  # it belongs to a call that began after the expiry
            has_waited = expiry.timer in self._missed or (timer is not None and by_kind in self._missed)
            if has_waited or loop_time() >= until or self._stepper.has_ended:
                self._missed.update((expiry.timer, by_kind))
                break
            await asyncio.sleep(POLL_SECONDS)
        if timer is not None and not expiry.is_beside_call:  # so that it cancels the same `await`
            await asyncio.sleep(self._changed_at + expiry.after_ms / 1000 - loop_time())
        return timer

    @contextmanager
    def causing_cancellation(self, names: tuple[str, ...]) -> Iterator[None]:
        """Surround the wait for a stored cancellation that no stored expiry has brought about. The timers
        with these names fire now, and others when they are due.
        """
        running = self.timers.running()
        for name in names:
            by_length, is_recorded, _ = name.partition(",")
            only_timer = running[0] if len(running) == 1 else None
            timer = _named(running, "length", by_length) if is_recorded else only_timer
            if timer is not None and timer.is_running:
                timer.fire()
        self._fires_at_once = True
        self._keep_helper()
        try:
            yield
        finally:
            self._fires_at_once = False

    # --- expiries whose names are places in frames, as SDKs have stored them before timers were recorded -

    async def keep_pace(self, turn: int) -> None:
        """Before such an expiry, let each step within a timer take as long as at first."""
        if self._paces_s is None:
            history = self._stepper.rules.history
            stored = (entry for entries in history.expiries.values() for entry in entries)
            last = max((entry.after for entry in stored if not _is_recorded(_expiry_of(entry))), default=0)
            steps = (entry for entry in history.steps.values() if entry.kind == "step")
            self._paces_s = {it.turn: (it.at_ms - it.started_ms) / 1000 for it in steps if it.turn <= last}
        if turn in self._paces_s:
            await let_others_run()
            if self.timers.running():
                await asyncio.sleep(self._paces_s[turn])

    async def _find_by_deadline(self, expiry: Expiry) -> Timer | None:
        """Wait for the next timeout that is due, or the next sleep if the expiry names one. If none is due in
        time, the nearest will do.
        """
        is_sleep = (
            expiry.timer.startswith("sleep/") and expiry.timer.count("/") == 3
        )  # as in `sleep/checkout/0.5/1`
        until = loop_time() + 2 * expiry.after_ms / 1000 + SLACK_SECONDS
        while loop_time() < until and not self._stepper.has_ended:
            timer = self.timers.first_due()
            if timer is None:
                await asyncio.sleep(POLL_SECONDS)
            elif self.timers.is_sleep(timer) == is_sleep:
                return timer
            else:
                await self._fire(timer)
        self._missed.add(expiry.timer)
        alike = (timer for timer in self.timers.running() if self.timers.is_sleep(timer) == is_sleep)
        return min(alike, key=lambda timer: timer.when, default=None)


def _expiry_of(entry: Entry) -> Expiry:
    assert entry.expiry is not None, "the entry is one of an expiry"
    return entry.expiry


def _is_recorded(expiry: Expiry) -> bool:
    return expiry.next_step.startswith(RECORDED)


def _withdrawal_of(entry: Entry) -> Entry:
    return replace(entry, index=0, expiry=replace(_expiry_of(entry), count=0))


def _place_of(fired: _Fired) -> tuple[object, ...]:
    return fired.entry.name, fired.entry.after, fired.expiry.timer


def _name_of(timer: Timer, running: list[Timer]) -> str:
    """Return a name such as `2.00 0 1,Timeout._on_timeout 1 3`: a timer's length and its kind, each with its
    index among the running timers that share it, and their number.
    """
    parts = []
    for trait in ("length", "kind"):
        value = getattr(timer, trait)
        same = [other for other in running if getattr(other, trait) == value]
        parts.append(f"{value} {same.index(timer)} {len(same)}")
    return ",".join(parts)


def _named(running: list[Timer], trait: str, part: str) -> Timer | None:
    """Return the timer that one part of a name stands for."""
    value, index, number = part.rsplit(" ", 2)
    same = [timer for timer in running if getattr(timer, trait) == value]
    return same[int(index)] if len(same) == int(number) else None
