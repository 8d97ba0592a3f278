"""Converts the handle of a job or of a batch to JSON and back, so that a step or a task can return one."""

from __future__ import annotations

import sys
from typing import Any, Final

from msgspec import Struct, convert

from millpond.tasks._raised import running_job
from millpond.tasks._rules.batches import Record

JOB: Final = "millpond.tasks:Job"
BATCH: Final = "millpond.tasks:Batch"
"""The names of the two classes in a shape."""


class _Member(Struct, array_like=True, omit_defaults=True):
    """A job without its app. It is an array, because a batch has many."""

    id: str
    is_new: bool = False
    lane: str | None = None
    edits: str = ""
    is_coming: bool = False


class _Job(Struct):
    app: str
    job: _Member


class _Batch(Struct, omit_defaults=True):
    app: str
    jobs: list[_Member]
    then: _Member | None = None
    collects: bool = False
    lane: str | None = None
    since_ms: int | None = None
    record: Record | None = None
    is_new: bool = False


def stored_handle(handle: Any, name: str) -> Struct:
    """Return the JSON form of a handle. `name` is that of its class."""
    app = handle._app.name  # noqa: SLF001 - not for users
    if name == JOB:
        return _Job(app, _member(handle))
    then = None if handle.then is None else _member(handle.then)
    state = handle._collects, handle._lane, handle._since_ms, handle._record  # noqa: SLF001 - as above
    return _Batch(app, [_member(job) for job in handle.jobs], then, *state, handle.is_new)


def _member(job: Any) -> _Member:
    return _Member(job.id, job.is_new, job._lane, job._edits, job.is_coming)  # noqa: SLF001 - not for users


def restored_handle(read: Any, name: str, reader: object) -> object:
    """Return a handle, given its parsed JSON. Raises LookupError if this process lacks its app.

    `reader` is the app that reads it, or None for that of the running job.
    """
    tasks = sys.modules["millpond.tasks"]  # the modules of apps and handles import this package
    app = _app_named(read["app"], reader or getattr(running_job.get(), "_app", None))

    def job_of(member: _Member) -> object:
        job = tasks.Job(app, member.id, member.lane, is_new=member.is_new, edits=member.edits)
        job.is_coming = member.is_coming
        return job

    if name == JOB:
        return job_of(convert(read, _Job).job)
    it = convert(read, _Batch)
    jobs, then = [job_of(member) for member in it.jobs], it.then and job_of(it.then)
    state = {"collects": it.collects, "lane": it.lane, "since_ms": it.since_ms, "record": it.record}
    return tasks.Batch(app, jobs, then, is_new=it.is_new, **state)


def _app_named(name: str, own: Any) -> object:
    if own is not None and own.name == name:
        return own
    found = [app for app in sys.modules["millpond.tasks.app"].apps if app.name == name]
    if len(found) != 1:
        raise LookupError(
            f"a job belongs to the app {name!r}, and this process has {len(found)} of that name"
        )
    return found[0]
