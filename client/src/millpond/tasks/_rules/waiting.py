"""Waits until jobs have ended, also through an outage.

A caller waits for a change of the job's key. Nobody writes that key if the queue has lost a plain job's
message, so the caller also asks the queue now and then.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from typing import Final

from millpond._jobs.backend_types import Stored
from millpond._jobs.status import JOB, Status, View, status_in
from millpond.tasks._rules import deadlocks
from millpond.tasks._rules.batches import AT_ONCE
from millpond.tasks._rules.jobs import Jobs
from millpond.tasks._rules.owner_client import TOGETHER, call_in
from millpond.tasks._rules.port import Port, earlier_now_ms
from millpond.wire.errors import MillpondError, UnknownJob

POLL_SECONDS: Final = (1.0, 2.0, 4.0)
"""The pauses after which a waiting caller asks the queue whether it has lost the job. The last
one repeats.
"""
OUTAGE_MS: Final = 60_000
"""How long a caller that waits without a timeout keeps trying while the cluster does not answer."""
DEAD_LETTERS_PER_SEARCH: Final = 100
"""Reading this many dead letters costs about as much as searching a queue for one job."""


async def wait(
    jobs: Jobs,
    job: str,
    lane: str | None,
    until_ms: int | None,
    *,
    is_coming: bool = False,
    is_enough: Callable[[Status], bool] | None = None,
    waiter: deadlocks.Waiter | None = None,
) -> View:
    """Return a job when it has ended, or as it is at `until_ms`. With a `lane`, the job is known to exist,
    unless it `is_coming` from an outbox. An unfinished job is returned as soon as its status `is_enough`.
    Raises Deadlock if `job` cannot end before the `waiter` has.
    """
    view: View | None = None
    if lane is None:
        view = await jobs.inspect(job)
    next_status = jobs.port.wait_for_end if is_enough is None else jobs.port.wait
    is_enough = is_enough or (lambda _: False)
    version = 0
    polls = 0
    answered_ms = jobs.port.now_ms()
    is_outdated = False  # whether the job has changed since `view` was made
    while view is None or not (view.status.is_final or is_enough(view.status)):
        if view is not None:
            lane = view.status.call.lane
            job = view.status.call.id  # another job may stand for a stored call
        poll_s = POLL_SECONDS[min(polls, len(POLL_SECONDS) - 1)]
        left_s = poll_s
        if until_ms is not None:
            left_s = max(0.0, (until_ms - jobs.port.now_ms()) / 1000)
        has_current_view = view is not None and not is_outdated
        if left_s == 0 and has_current_view:
            break
        try:
            if waiter and left_s and (polls or waiter.call.holds_order):  # a short wait needs no search
                await deadlocks.check_wait(jobs.port, waiter, [job])
            stored = await next_status(JOB + job, version, min(poll_s, left_s)) if left_s else None
            if stored is None:
                polls += 1
            else:
                status = status_in(stored)
                version = stored.version
                if status is not None and status.phase == "done":
                    if status.is_forgotten(answered_ms - max(0, jobs.port.skew_ms())):
                        raise UnknownJob(id=job)
                    return View(status)
                if status is not None and status.ends_by_owner:  # so the queue need not be asked
                    if is_enough(status):
                        return View(status)
                    is_outdated = True
                    answered_ms = jobs.port.now_ms()
                    continue
            view = await jobs.inspect(job, lane)
            is_outdated = False
            answered_ms = jobs.port.now_ms()
        except MillpondError as error:  # a fail-over must not end a long wait
            was_never_seen = view is None and not version
            may_be_unsent = is_coming and was_never_seen
            limit_ms = answered_ms + OUTAGE_MS if until_ms is None else until_ms
            if not _is_transient(error, may_be_unsent=may_be_unsent) or jobs.port.now_ms() >= limit_ms:
                raise
    assert view is not None, "the loop ends only with a view"
    return view


def _is_transient(error: MillpondError, *, may_be_unsent: bool) -> bool:
    """Whether an error may go away. A job is unknown until its outbox has sent it."""
    if error.retriable:
        return True
    return may_be_unsent and isinstance(error, UnknownJob)


def view_if_done(stored: Stored, now_ms: int) -> View | None:
    """Return what `wait` would return for this stored status, or None if `wait` would have to ask further."""
    status = status_in(stored)
    if status is None or status.phase != "done":
        return None
    if status.is_forgotten(now_ms):
        return None
    return View(status)


async def wait_for_all(
    jobs: Jobs,
    ids: Sequence[str],
    lane: str | None,
    until_ms: int | None,
    *,
    collects: bool,
    is_coming: bool = False,
    since_ms: int | None = None,
    waiter: deadlocks.Waiter | None = None,
) -> list[Status]:
    """Return the statuses of jobs when all have ended.

    It returns early, with only that job's status, if a job is unfinished at `until_ms`. Unless it `collects`,
    it does the same for a job that has ended without a result.

    A job whose `keep` has passed only after `since_ms`, by default now, counts while its status is stored.
    """
    since_ms = jobs.port.now_ms() if since_ms is None else since_ms
    ended: dict[str, Status] = {}
    dead_letters = _DeadLetters(jobs.port, ids)
    for start in range(0, len(ids), TOGETHER):
        left = list(ids[start : start + TOGETHER])
        while left:
            # Each round reads all that are left, and then waits for those that may have ended without a
            # result, or else for the last, which probably ends last.
            doubtful: dict[str, Status] = {}
            for job, stored in zip(left, await _get_or_nothing(jobs, left), strict=False):
                status = status_in(stored)
                if status is None or not status.is_final:
                    continue
                is_past_keep = collects and status.is_forgotten(earlier_now_ms(jobs.port))
                may_be_redriven = status.depends_on_message and not dead_letters.has(status)
                stays_ended = status.phase == "done" or is_past_keep or (collects and not may_be_redriven)
                if stays_ended and not status.is_forgotten(since_ms - max(0, jobs.port.skew_ms())):
                    ended[job] = status
                else:
                    doubtful[job] = status
            left = [job for job in left if job not in ended]
            if collects and await dead_letters.search(doubtful.values()):
                continue  # a status counts only if it was read after its dead letter

            awaited = list(doubtful) or left[-1:]
            if not collects:
                awaited = awaited[-1:]
            for at in range(0, len(awaited), AT_ONCE):
                part = awaited[at : at + AT_ONCE]
                waits = [wait(jobs, job, lane, until_ms, is_coming=is_coming, waiter=waiter) for job in part]
                for job, (status, _) in zip(part, await jobs.port.together(waits), strict=True):
                    ended[job] = status
                    is_collected = collects and status.is_final
                    if status.phase != "done" and not is_collected:
                        return [status]
            left = [job for job in left if job not in ended]
    return [ended[job] for job in ids]


class _DeadLetters:
    """The dead letters that were seen of some jobs. Each shows that its job was not redriven."""

    def __init__(self, port: Port, ids: Sequence[str]) -> None:
        self._port = port
        self._unseen = set(ids)
        self._searched: set[str] = set()
        self._keys: set[str] = set()

    def has(self, status: Status) -> bool:
        return status.call.message_key in self._keys

    async def search(self, statuses: Collection[Status]) -> bool:
        """Read the dead letters of the failed jobs among these, for as long as that is cheaper than searching
        for each job. It looks for each job once. Returns whether it has found new dead letters.
        """
        known = len(self._keys)
        calls = [it.call for it in statuses if it.phase == "failed" and it.call.id not in self._searched]
        self._searched.update(call.id for call in calls)
        for lane in sorted({call.lane for call in calls}):
            with suppress(MillpondError):  # `wait` raises it if it lasts
                await self._read(lane, {call.id for call in calls if call.lane == lane})
        return len(self._keys) > known

    async def _read(self, lane: str, wanted: set[str]) -> None:
        cursor = None
        passed = 5 * DEAD_LETTERS_PER_SEARCH  # the cost of a page, which few jobs are not worth
        while passed < DEAD_LETTERS_PER_SEARCH * len(wanted):
            found, _, cursor = await self._port.page(lane, "dead", cursor)
            calls = [call for call in map(call_in, found) if call is not None and call.id in self._unseen]
            self._keys.update(call.message_key for call in calls)
            self._unseen.difference_update(call.id for call in calls)
            wanted &= self._unseen
            passed += len(found) - len(calls)
            if cursor is None:
                return


async def _get_or_nothing(jobs: Jobs, ids: Sequence[str]) -> list[Stored]:
    try:
        return await jobs.port.get([JOB + job for job in ids])
    except MillpondError as error:
        if not error.retriable:
            raise
        return []  # `wait` decides how long to keep trying


async def job_of_edit(jobs: Jobs, job: str, until_ms: int | None) -> str | None:
    """Wait until the debounced call that waits for the end of `job` has got a job of its own, and return the
    id of that. If no call waits, return `job`. At `until_ms`, return None.
    """
    port = jobs.port
    answered_ms = jobs.port.now_ms()
    while True:
        try:
            (stored,) = await port.get([JOB + job])
            status = status_in(stored)
            answered_ms = port.now_ms()
            if status is None or status.owned is None:
                return job
            if not status.has_waiting_edit:
                return status.owned.successor or job
            seconds = POLL_SECONDS[-1]
            if until_ms is not None:
                if answered_ms >= until_ms:
                    return None
                seconds = min((until_ms - answered_ms) / 1000, seconds)
            await port.wait(JOB + job, stored.version, seconds)
        except MillpondError as error:
            limit_ms = until_ms or answered_ms + OUTAGE_MS
            if not error.retriable or port.now_ms() >= limit_ms:
                raise
