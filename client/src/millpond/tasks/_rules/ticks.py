"""Ticks: the messages that brokers repeat for a periodic task. A worker turns each into the job of one run.

The id of that job has the run's time, so a run happens once however many ticks it has. `releases` schedules
ticks and makes up missed runs. `attempts` and `schedules` enqueue the runs.

A schedule that comes back makes up all runs within `RECENT_MS`, or else the latest one. A run is not made up
if it is older than `MISSED_MS`, or older than both an hour and the task's `keep`.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from millpond._core.schedule_times import when_of
from millpond._jobs.backend_types import Outgoing
from millpond._jobs.call import Options, TaskCall, TaskInfo, call_of, encode, order_of_runs
from millpond._jobs.status import DONE_MS_MIN
from millpond.tasks._rules.jobs import Jobs
from millpond.tasks._rules.port import Port, Repeated
from millpond.tasks._rules.skips import count_skip
from millpond.wire.clocks import is_ahead

RECENT_MS: Final = 180_000
"""Missed runs up to this age are all made up. That is longer than it takes to notice a worker's death."""
MISSED_MS: Final = 86_400_000
"""A run that was missed longer ago than this is not made up."""


def key_of_ticks(task: str) -> str:
    """Return the id of a periodic task's scheduled message."""
    return f"periodic-{task}"


def is_key_of_ticks(key: str) -> bool:
    """Whether a scheduled message with this id is that of a periodic task."""
    return key.startswith(key_of_ticks(""))


def times_of(task: TaskInfo) -> Repeated | None:
    """Return when a task runs, if it is periodic."""
    if not (task.cron or task.every):
        return None
    return Repeated(task.cron, task.every, task.timezone)


def next_run(when: Repeated, after_ms: int) -> int:
    """Return the time of the first run after this one. Raises InvalidRequest."""
    from millpond.wire import cron  # noqa: PLC0415 - only schedules need its library

    parsed = when_of(delay=None, at=None, ttl=None, **when._asdict())
    return cron.next_run(parsed.cron, parsed.timezone, after_ms)


async def repeat(port: Port, task: TaskInfo) -> None:
    """Schedule the ticks of a task, if it is periodic."""
    when = times_of(task)
    if when is not None:
        tick = _tick_of(task)
        await port.repeat(Outgoing(task.queue, tick.id, encode(tick), task.priority), when)


async def enqueue_run(jobs: Jobs, call: TaskCall, name: str, due_ms: int, *, waits: bool = True) -> None:
    """Make the job for one run of the schedule with this name, or record that it is skipped. `waits`: the run
    takes turns with the schedule's other runs (rule J27).
    """
    job_id = f"{name}-{due_ms}"
    now_ms = jobs.port.now_ms()
    if is_ahead(due_ms, now_ms):
        # A wrong clock has sent the tick. A job that waited for that time would keep its unique key from all
        # later runs.
        due_ms = now_ms
    expires_ms = call.expires_ms
    if expires_ms:  # the time to live counts from this run
        expires_ms += due_ms - call.enqueued_ms
    job = replace(call, kind="job", id=job_id, token="", due_ms=due_ms, expires_ms=expires_ms)
    job = replace(job, enqueued_ms=min(due_ms, now_ms), schedule=name if waits and not call.is_unique else "")
    job = replace(job, order=job.order or order_of_runs(job))
    enqueued = await jobs.enqueue(job, is_named=False, is_stored=True, skips_overlap=call.is_unique)
    is_skipped = call.is_unique and not enqueued.is_new and await jobs.read(job_id) is None
    if is_skipped and await count_skip(jobs.port, job):
        jobs.on_skip(job)


async def make_up(jobs: Jobs, task: TaskInfo, after_ms: int, until_ms: int) -> None:
    """Enqueue the runs between two times, in case they have no job: all recent ones, or else
    the latest one.
    """
    tick = _tick_of(task)
    when = times_of(task)
    assert when is not None, "only a periodic task has runs"
    # Go back no further than a done job's status is stored, or a run that has happened would happen again.
    remembered_ms = min(MISSED_MS, max(tick.keep_ms, DONE_MS_MIN))
    after_ms = max(after_ms, until_ms - remembered_ms + RECENT_MS)
    runs = _runs_to_make_up(when, max(after_ms, until_ms - RECENT_MS), until_ms)
    if not runs:  # only then is it worth going through the whole time
        runs = _runs_to_make_up(when, after_ms, until_ms)
    for due_ms in runs:
        await enqueue_run(jobs, tick, task.name, due_ms)


def _runs_to_make_up(when: Repeated, after_ms: int, until_ms: int) -> list[int]:
    """Return the times of the recent runs in a span, and that of the latest older one."""
    runs: list[int] = []
    due_ms = next_run(when, after_ms)
    while due_ms <= until_ms:
        if due_ms <= until_ms - RECENT_MS:
            runs.clear()
        runs.append(due_ms)
        due_ms = next_run(when, due_ms)
    return runs


def _tick_of(task: TaskInfo) -> TaskCall:
    unique = task.unique or None
    if unique is None and task.overlap != "allow":
        unique = "periodic"  # a template without fields, so all runs have the same key
    call = call_of(replace(task, unique=unique), b"{}", Options(), key_of_ticks(task.name), 0)
    return replace(call, kind="tick")
