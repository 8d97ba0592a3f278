"""Waits until jobs have ended, also through an outage.

A caller waits for a change of the job's key. Nobody writes that key if the queue has lost a plain job's
message, so the caller also asks the queue now and then.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from millpond._jobs.backend_types import Stored
from millpond._jobs.status import JOB, Status, View, status_in
from millpond.tasks._rules import deadlocks
from millpond.tasks._rules.jobs import Jobs
from millpond.tasks._rules.owner_client import TOGETHER
from millpond.tasks._rules.port import earlier_now_ms
from millpond.wire.errors import MillpondError, UnknownJob

POLL_SECONDS: Final = (1.0, 2.0, 4.0)
"""The pauses after which a waiting caller asks the queue whether it has lost the job. The last
one repeats.
"""
OUTAGE_MS: Final = 60_000
"""How long a caller that waits without a timeout keeps trying while the cluster does not answer."""


async def wait(
    jobs: Jobs,
    job: str,
    lane: str | None,
    until_ms: int | None,
    *,
    is_coming: bool = False,
    is_enough: Callable[[Status], bool] | None = None,
    holder: str = "",
) -> View:
    """Return a job when it has ended, or as it is at `until_ms`. With a `lane`, the job is known to exist,
    unless it `is_coming` from an outbox. An unfinished job is returned as soon as its status `is_enough`.
    `holder` is the job that waits, if it holds an order value. Raises Deadlock if `job` needs that value.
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
            if holder and left_s:
                await deadlocks.check_wait(jobs.port, holder, job)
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
    holder: str = "",
) -> list[Status]:
    """Return the statuses of jobs when all have ended.

    It returns early, with only that job's status, if a job is unfinished at `until_ms`. Unless it `collects`,
    it does the same for a job that has ended without a result.

    A job whose `keep` has passed only after `since_ms`, by default now, counts while its status is stored.
    """
    since_ms = jobs.port.now_ms() if since_ms is None else since_ms
    ended: dict[str, Status] = {}
    for start in range(0, len(ids), TOGETHER):
        left = list(ids[start : start + TOGETHER])
        while left:
            # Each round reads all that are left, and then waits for one: a job that may have ended without a
            # result, or else the last, which probably ends last.
            awaited = left[-1]
            for job, stored in zip(left, await _get_or_nothing(jobs, left), strict=False):
                status = status_in(stored)
                if status is None or not status.is_final:
                    continue
                is_past_keep = collects and status.is_forgotten(earlier_now_ms(jobs.port))
                stays_ended = status.phase == "done" or is_past_keep  # any other may have been redriven
                if stays_ended and not status.is_forgotten(since_ms - max(0, jobs.port.skew_ms())):
                    ended[job] = status
                else:
                    awaited = job
            left = [job for job in left if job not in ended]
            if not left:
                break

            if awaited in ended:
                awaited = left[-1]
            status = (await wait(jobs, awaited, lane, until_ms, is_coming=is_coming, holder=holder)).status
            ended[awaited] = status
            is_collected = collects and status.is_final
            if status.phase != "done" and not is_collected:
                return [status]
            left = [job for job in left if job != awaited]
    return [ended[job] for job in ids]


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
