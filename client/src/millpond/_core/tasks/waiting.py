"""Waits until jobs have ended, also through an outage.

A caller waits for a change of the job's key. Nobody writes that key if the queue has lost a plain job's
message, so the caller also asks the queue now and then. `tasks.job` and `tasks.admin` call this module.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from millpond._core.tasks.jobs import Jobs
from millpond._core.tasks.owner_client import TOGETHER
from millpond._core.tasks.port import Stored
from millpond._core.tasks.status import JOB, Status, View, status_in
from millpond.wire.errors import MillpondError, UnknownJob

POLL_SECONDS: Final = (1.0, 2.0, 4.0)
"""The pauses after which a waiting caller asks the queue whether it has lost the job. The last
one repeats.
"""
OUTAGE_MS: Final = 60_000
"""How long a caller that waits without a timeout keeps trying while the cluster does not answer."""


async def wait(
    jobs: Jobs, job: str, lane: str | None, until_ms: int | None, *, is_coming: bool = False
) -> View:
    """Return a job when it has ended, or as it is at `until_ms`. With a `lane`, the job is known to exist,
    unless it `is_coming` from an outbox.
    """
    view = await jobs.inspect(job) if lane is None else None
    version = 0
    turn = 0
    answered_ms = jobs.port.now_ms()
    is_outdated = False
    while view is None or not view.status.is_final:
        lane = lane if view is None else view.status.call.lane
        seconds = POLL_SECONDS[min(turn, len(POLL_SECONDS) - 1)]
        left = seconds if until_ms is None else max(0.0, (until_ms - jobs.port.now_ms()) / 1000)
        if left == 0 and view is not None and not is_outdated:
            break
        try:
            stored = await jobs.port.wait(JOB + job, version, min(seconds, left)) if left else None
            turn += stored is None
            status, version = (None, version) if stored is None else (status_in(stored), stored.version)
            if status is not None and status.phase == "done":
                if status.is_forgotten(answered_ms):
                    raise UnknownJob(id=job)
                return View(status)
            if status is not None and status.owned is not None and not status.is_final:
                is_outdated, answered_ms = True, jobs.port.now_ms()  # its owner will write its end
                continue
            view = await jobs.inspect(job, lane)
            is_outdated = False
            answered_ms = jobs.port.now_ms()
        except MillpondError as error:  # a fail-over must not end a long wait
            limit_ms = answered_ms + OUTAGE_MS if until_ms is None else until_ms
            is_unsent = is_coming and view is None and not version and isinstance(error, UnknownJob)
            if not (error.retriable or is_unsent) or jobs.port.now_ms() >= limit_ms:
                raise
    return view


def view_if_done(stored: Stored, now_ms: int) -> View | None:
    """Return what `wait` would return for this stored status, or None if `wait` would have to ask further."""
    status = status_in(stored)
    if status is None or status.phase != "done" or status.is_forgotten(now_ms):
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
            doubtful = left[-1]
            for job, stored in zip(left, await _get_or_nothing(jobs, left), strict=False):
                status = status_in(stored)
                if status is None or not status.is_final:
                    continue
                is_past_keep = collects and status.is_forgotten(jobs.port.now_ms())
                if (status.phase == "done" or is_past_keep) and not status.is_forgotten(since_ms):
                    ended[job] = status
                else:
                    doubtful = job
            if left := [job for job in left if job not in ended]:
                doubtful = left[-1] if doubtful in ended else doubtful
                view = await wait(jobs, doubtful, lane, until_ms, is_coming=is_coming)
                status = ended[doubtful] = view.status
                if status.phase != "done" and not (collects and status.is_final):
                    return [status]
                left = [job for job in left if job != doubtful]
    return [ended[job] for job in ids]


async def _get_or_nothing(jobs: Jobs, ids: Sequence[str]) -> list[Stored]:
    try:
        return await jobs.port.get([JOB + job for job in ids])
    except MillpondError as error:
        if not error.retriable:
            raise
        return []  # `wait` decides how long to bear with it


async def job_of_edit(jobs: Jobs, job: str, until_ms: int | None) -> str | None:
    """Wait until the debounced call that waits for the end of `job` has got a job of its own, and return the
    id of that. If no call waits, return `job`. At `until_ms`, return None.
    """
    port = jobs.port
    answered_ms = jobs.port.now_ms()
    while True:
        try:
            (stored,) = await port.get([JOB + job])
            status, answered_ms = status_in(stored), port.now_ms()
            owned = None if status is None else status.owned
            if owned is None or owned.edit_ms is None:
                return job if owned is None else owned.successor or job
            if until_ms is not None and answered_ms >= until_ms:
                return None
            left = POLL_SECONDS[-1] if until_ms is None else (until_ms - answered_ms) / 1000
            await port.wait(JOB + job, stored.version, min(left, POLL_SECONDS[-1]))
        except MillpondError as error:
            if not error.retriable or port.now_ms() >= (until_ms or answered_ms + OUTAGE_MS):
                raise
