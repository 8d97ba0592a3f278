"""Holds jobs back until a database transaction commits: by default in Django, and otherwise for
`using(after_commit=…)` and `using(outbox=…)`.

`task` passes such jobs to a `Deferral`. `millpond.django` and `millpond.sqlalchemy` implement that. The
first is imported only when it is asked for, and the second is reached through the app's outboxes.

The arguments are checked and the id is chosen at `enqueue`, and a `delay` counts from then. A signal to a job
in an outbox raises UnknownJob until its row is relayed.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from functools import partial
from importlib import import_module
from typing import TYPE_CHECKING, Any, Literal, Protocol

from millpond.tasks._body_sends import UNNOTED
from millpond.tasks._databases import blocked_thread, django_transactions
from millpond.tasks._rules.jobs import Enqueued
from millpond.tasks.job import Job, job_of
from millpond.wire.errors import InvalidConfig, InvalidRequest

if TYPE_CHECKING:
    from millpond.tasks._steps.sending.sends import Once
    from millpond.tasks.app import App
    from millpond.tasks.task import Prepared, Task

_DJANGO = "millpond.django.transactions"


class Deferred:
    """Jobs that wait for a commit, and their handles."""

    def __init__(self, app: App, prepared: Sequence[Prepared], noted: Once, *, is_coming: bool) -> None:
        """`is_coming`: the jobs go into an outbox, so their handles also wait for the relay."""
        self._app = app
        self.prepared = prepared
        self.jobs = [job_of(app, job.call, Enqueued(job.id, is_new=True), is_sent=False) for job in prepared]
        for job, each in zip(self.jobs, prepared, strict=True):
            job.is_coming = is_coming
            if has_chosen_id(each) or each.call.key:
                job._find_is_new = partial(_find_is_new, each)  # noqa: SLF001 - it is not for programs
        self.noted = noted
        """Tells the body that has enqueued the jobs that its transaction has committed."""

    def note_committed(self) -> None:
        """Note that the jobs are sent, or in an outbox for good."""
        self.noted.note(self.jobs[0].id, self.jobs[0]._is_new)  # noqa: SLF001 - it may be a guess

    @property
    def is_noted(self) -> bool:
        return self.noted is not UNNOTED

    def note_committing(self) -> None:
        """Note that the jobs' transaction is about to commit. If that fails, so does the body's attempt."""
        self.noted.note_at_pause(self.jobs[0].id, self.jobs[0]._is_new)  # noqa: SLF001 - it may be a guess

    def send(self, *, is_stored: bool = False) -> None:
        """Enqueue the jobs. If `unique=` or `debounce=` finds another job, the handle then stands for that
        job. `is_stored`: an outbox may send them too.
        """
        is_stored |= self.noted.is_repeatable
        try:
            sent = self._app.session.call(self._app.sending(self.prepared, is_stored=is_stored))
        except InvalidRequest as error:
            if has_chosen_id(self.prepared[0]):  # the handles would show the other work that has this id
                self.noted = UNNOTED
                for job in self.jobs:
                    _set_is_new(job, is_new=False)
                    job._check_commit = partial(_reject, error.reason)  # noqa: SLF001 - for adapters
            raise
        for job, prepared, enqueued in zip(self.jobs, self.prepared, sent, strict=True):
            # A job with a generated id is this call's own, even if a relay has sent it first.
            _set_is_new(
                job, is_new=enqueued.is_new or (enqueued.id == prepared.id and not has_chosen_id(prepared))
            )
            job.id = enqueued.id


class Deferral(Protocol):
    """Holds jobs back until the caller's transaction has committed."""

    is_outbox: bool

    def add(self, jobs: Deferred) -> None:
        """Store the jobs in the transaction, or send them after its commit."""

    async def aadd(self, jobs: Deferred) -> None:
        """The same as `add`, in a coroutine."""


def _set_is_new(job: Job[Any], *, is_new: bool) -> None:
    job._is_new, job._find_is_new = is_new, None  # noqa: SLF001 - it is not for programs


def _find_is_new(call: Prepared, job: Job[Any]) -> bool:
    """Return whether a call that this process has not sent made its job. Raises as `Job.info` does."""
    if has_chosen_id(call):
        _reject(f"whether job {call.id} is new is known only if this process has sent it, after the commit")
    return job.info().id == call.id


def _reject(reason: str) -> None:
    raise InvalidRequest(reason=reason)


def has_chosen_id(job: Prepared) -> bool:
    """Whether the caller has named this job or its batch."""
    return job.is_named or (job.batch is not None and bool(job.batch.name))


def default_deferral(task: Task[Any, Any]) -> Deferral | None:
    """Return the outbox of this thread's Django transaction, if it has one open. Raises InvalidConfig."""
    aliases = django_transactions()
    return import_module(_DJANGO).outbox_for(task, aliases) if aliases else None


async def adefault_deferral(task: Task[Any, Any]) -> Deferral | None:
    """The same in a coroutine, which is inside a transaction only if `async_to_sync` has called it there."""
    if blocked_thread() is None:
        return None
    asgiref = sys.modules["asgiref.sync"]
    deferral: Deferral | None = await asgiref.sync_to_async(default_deferral)(task)
    return deferral


def deferral_of(app: App, after_commit: object, outbox: object) -> Deferral | Literal[False]:
    """Return the deferral for these options of `using`, or False if they ask for none. Raises
    InvalidConfig.
    """
    deferral: Deferral | Literal[False] = False
    if outbox is None:
        if after_commit is True or _is_of_django(after_commit):
            deferral = import_module(_DJANGO).AfterCommit(after_commit)
        elif after_commit is not None and after_commit is not False:
            reason = "must be True, False or a connection of Django; with SQLAlchemy, use outbox="
            raise InvalidConfig(key="after_commit", reason=reason)
    elif after_commit:
        raise InvalidConfig(key="outbox", reason="cannot be combined with after_commit=")
    elif _is_of_django(outbox):
        deferral = import_module(_DJANGO).InOutbox(app, outbox)
    elif _is_of(outbox, "sqlalchemy"):
        deferral = _deferral_in(app, outbox)
    else:
        kinds = "a connection or database alias of Django, or a session or connection of SQLAlchemy"
        raise InvalidConfig(key="outbox", reason=f"must be {kinds}, not {outbox!r}")
    return deferral


def _deferral_in(app: App, session: object) -> Deferral:
    """Return the deferral for a session or connection of SQLAlchemy. Raises InvalidConfig."""
    for outbox in app.outboxes:
        if (deferral := outbox.deferral_in(session)) is not None:
            return deferral
    reason = f"no worker would relay it; call millpond.sqlalchemy.add_outbox for app {app.name} first"
    raise InvalidConfig(key="outbox", reason=reason)


def _is_of_django(connection: object) -> bool:
    """Whether this is a connection of Django, or a string, which is the alias of one of its databases."""
    return isinstance(connection, str) or _is_of(connection, "django")


def _is_of(value: object, package: str) -> bool:
    """Whether a value's class, or one of its bases, comes from this package. It imports nothing."""
    return any(kind.__module__.partition(".")[0] == package for kind in type(value).__mro__)
