"""The two kinds of `Deferral` for Django: after the commit, and in the outbox.

They implement `using(after_commit=…)` and `using(outbox=…)`.
"""

from __future__ import annotations

from asgiref.sync import sync_to_async
from django.apps import apps
from django.db import DEFAULT_DB_ALIAS, connections, transaction

from millpond.tasks import App, Prepared
from millpond.tasks.deferral import Deferred
from millpond.wire.errors import InvalidConfig, MillpondError


class _Sending:
    """The hook that sends jobs at the commit."""

    def __init__(self, jobs: Deferred) -> None:
        self.jobs = jobs
        self.has_run = False
        """Whether the hook has run. Django's tests can run the hooks of a transaction that stays open, and
        the hook then stays in the connection's list.
        """

    def __call__(self) -> None:
        self.has_run = True
        try:
            self.jobs.send()
        except MillpondError as error:
            job = f"job {self.jobs.prepared[0].id} of {self.jobs.prepared[0].call.task}"
            error.add_note(f"The transaction has committed without {job}; outbox= would have kept it.")
            raise


class AfterCommit:
    """Sends jobs when the transaction commits, or at once if there is none."""

    is_outbox = False

    def __init__(self, connection: object) -> None:
        self.alias = DEFAULT_DB_ALIAS if connection is True else _alias_of(connection, "after_commit")

    def add(self, jobs: Deferred) -> None:
        transaction.on_commit(_Sending(jobs), self.alias)

    def find(self, job_id: str) -> Prepared | None:
        """Return the job with this id if it waits for this thread's commit. A rollback removes its hook."""
        hooks = [entry[1] for entry in connections[self.alias].run_on_commit]
        waiting = [hook.jobs for hook in hooks if isinstance(hook, _Sending) and not hook.has_run]
        return next((job for jobs in waiting for job in jobs.prepared if job.id == job_id), None)

    async def aadd(self, jobs: Deferred) -> None:
        await sync_to_async(self.add)(jobs)


class InOutbox:
    """Stores jobs in the transaction."""

    is_outbox = True

    def __init__(self, app: App, connection: object) -> None:
        from millpond.django.outbox import DjangoOutbox  # noqa: PLC0415 - `after_commit` needs neither
        from millpond.django.project import attach  # noqa: PLC0415 - as above

        self.alias = _alias_of(connection, "outbox")
        outboxes = {each.alias: each for each in attach(app).outboxes if isinstance(each, DjangoOutbox)}
        if self.alias not in outboxes:
            reason = f"no worker would relay it; add {self.alias!r} to OUTBOXES in the setting MILLPOND"
            raise InvalidConfig(key="outbox", reason=reason)
        self.outbox = outboxes[self.alias]

    def add(self, jobs: Deferred) -> None:
        if not apps.is_installed("millpond.django"):
            raise InvalidConfig(key="outbox", reason='needs "millpond.django" in INSTALLED_APPS')
        self.outbox.app.session.expect([self.outbox])
        self.outbox.add(jobs.prepared)

    def find(self, job_id: str) -> Prepared | None:
        """Return the job with this id if it is still in the outbox."""
        return self.outbox.find(job_id)

    async def aadd(self, jobs: Deferred) -> None:
        await sync_to_async(self.add)(jobs)


def _alias_of(connection: object, option: str) -> str:
    """Return a connection's alias. Only the alias is kept, since each thread has connections of its own."""
    alias = connection if isinstance(connection, str) else getattr(connection, "alias", None)
    if not isinstance(alias, str) or alias not in connections.settings:
        raise InvalidConfig(key=option, reason=f"{connection!r} is not a connection or an alias of DATABASES")
    return alias
