"""Prints jobs for people: the table of `millpond tasks list`, and the page of `millpond tasks show`."""

from __future__ import annotations

import json
from collections.abc import Sequence
from datetime import datetime
from typing import TYPE_CHECKING, Final

from millpond.cli.output import counted, print_table, printable

if TYPE_CHECKING:
    from millpond.tasks import JobInfo, Progress, StepInfo

ERROR_CHARACTERS_MAX: Final = 60
"""How much of the last error a table shows."""
CHANNELS_MAX: Final = 10
"""How many channels with unread messages are named."""

_EVENT_TEXTS = {"failed for good": "failed permanently"}
"""Programs may compare `JobEvent.what`, so only the printed text differs."""


def print_jobs(jobs: Sequence[JobInfo]) -> None:
    """Print a table with a row for each job."""
    columns = "ID TASK QUEUE STATE ATTEMPTS ENQUEUED STEP WAITING ERROR".split()
    rows = [_job_row(job) for job in jobs]
    if not any(job.is_waiting for job in jobs):
        columns.remove("WAITING")
    if not any(row["STEP"] for row in rows):
        columns.remove("STEP")
    print_table(columns, [[row[column] for column in columns] for row in rows])


def _job_row(job: JobInfo) -> dict[str, object]:
    waiting = _waiting_text(job)
    return {
        "ID": job.id,
        "TASK": job.task,
        "QUEUE": job.queue,
        "STATE": job.state,
        "ATTEMPTS": job.attempts,
        "ENQUEUED": time_text(job.enqueued_at),
        "STEP": job.step[:ERROR_CHARACTERS_MAX] if job.step and job.state == "running" else None,
        "WAITING": waiting and waiting[:ERROR_CHARACTERS_MAX],
        "ERROR": last_error(job),
    }


def _waiting_text(job: JobInfo) -> str | None:
    if not job.is_waiting:
        return None
    if job.waits_for in ("order", "turn") and job.step is None:
        return "for its order"
    return "for its batch" if job.step is None else f"in step '{job.step}'"


def time_text(at: datetime | None) -> str | None:
    """Return a time to the second."""
    return None if at is None else at.isoformat(timespec="seconds")


def last_error(job: JobInfo) -> str:
    """Return the beginning of the latest error, unless the job is done."""
    if not job.errors or job.state == "done":
        return ""
    return f"{job.errors[-1].type}: {job.errors[-1].message}".partition("\n")[0][:ERROR_CHARACTERS_MAX]


def print_job(info: JobInfo) -> None:
    """Print all that is known about one job."""
    from millpond.tasks import failure_kind  # noqa: PLC0415 - --help does not need it

    kind = failure_kind(info)
    facts = {
        "id": info.id,
        "task": info.task,
        "queue": f"{info.queue}, priority {info.priority}",
        "state": info.state,
        "waiting": _waiting_text(info),
        "step": info.step if info.state == "running" else None,
        "why": info.why,
        "unread": _unread_text(info),
        "arguments": json.dumps(info.arguments, ensure_ascii=False),
        "result": json.dumps(info.result, ensure_ascii=False) if info.state == "done" else None,
        "progress": info.progress and _progress_text(info.progress),
        "attempts": _attempts_text(info),
        "worker": info.worker,
        "enqueued": time_text(info.enqueued_at),
        "due": time_text(info.due_at),
        "started": time_text(info.started_at),
        "finished": time_text(info.finished_at),
        "batch": info.batch,
        "failure": kind and kind.id,
    }
    for label, text in facts.items():
        if text:
            print(f"{label:10} {printable(text).rstrip()}")
    if info.children:
        _print_children(info)
    print()
    for event in info.timeline:
        print(f"{time_text(event.at)}  {printable(_EVENT_TEXTS.get(event.what, event.what))}")
    if info.steps:
        _print_steps(info.steps)
    for error in info.errors:
        print(f"\nattempt {error.attempt} failed at {time_text(error.at)}:")
        for line in (error.traceback or f"{error.type}: {error.message}").splitlines():
            print(f"  {printable(line)}")
        if error.log:
            print(f"\nthe last lines that attempt {error.attempt} has logged:")
            for line in error.log.splitlines():
                print(f"  {printable(line)}")


def _attempts_text(info: JobInfo) -> str:
    """Return the number of attempts. A dead worker stores no error, so that only this count tells of it."""
    ended = info.attempts - (info.state == "running")
    last_told = info.errors[-1].attempt if info.errors else 0
    if info.state not in ("running", "retrying") or info.steps or ended <= last_told:
        return str(info.attempts)
    return f"{info.attempts}; attempt {ended} left no error, as when its worker dies or is killed for memory"


def _unread_text(info: JobInfo) -> str | None:
    if not info.unread_messages:
        return None
    parts = [f"{counted(count, 'message')} on '{name}'" for name, count in info.unread_channels.items()]
    if len(parts) > CHANNELS_MAX:
        parts[CHANNELS_MAX:] = [f"and more on {counted(len(parts) - CHANNELS_MAX, 'other channel')}"]
    return ", ".join(parts)


def _print_children(info: JobInfo) -> None:
    print()
    rows = [(child.id, child.task, child.state, child.why) for child in info.children]
    print_table("CHILD TASK STATE WHY".split(), rows)
    if (more := info.unfinished_children - len(info.children)) > 0:
        print(f"and {more:,} more")


def _print_steps(steps: Sequence[StepInfo]) -> None:
    print()
    print_table("STEP KIND STATE OUTCOME".split(), [_step_row(step) for step in steps])
    for step in steps:
        if step.failed_tries:
            print(f"\nfailed tries of step '{printable(step.name)}':")
        for each in step.failed_tries:
            print(f"  {time_text(each.finished_at)}  {printable(each.error)}")


def _step_row(step: StepInfo) -> tuple[str, ...]:
    kind = step.kind if step.channel is None else f"{step.kind} on '{step.channel}'"
    return step.name, kind, step.state, _outcome_text(step)[:ERROR_CHARACTERS_MAX]


def _outcome_text(step: StepInfo) -> str:
    if step.state == "running":
        return f"since {time_text(step.started_at)}"
    if step.state == "waiting" and step.until is not None:
        return f"{'next try at' if step.kind == 'step' else 'until'} {time_text(step.until)}"
    if step.result_bytes is not None:
        return f"({step.result_bytes:,} bytes left out; see --all-results)"
    if step.error:
        return step.error
    return "" if step.result is None else json.dumps(step.result, ensure_ascii=False)


def _progress_text(progress: Progress) -> str:
    whole = "" if progress.of is None else f" of {progress.of:g}"
    return f"{progress.done:g}{whole} {progress.note}"
