"""The two kinds of `Deferral` for Django: after the commit, and in the outbox."""

from __future__ import annotations

from asgiref.sync import sync_to_async
from django.apps import apps
from django.db import DEFAULT_DB_ALIAS, connections, transaction

from millpond.tasks import App
from millpond.tasks.deferral import Deferred
from millpond.wire.errors import InvalidConfig, MillpondError


class AfterCommit:
    """Sends jobs when the transaction commits, or at once if there is none."""

    is_outbox = False

    def __init__(self, connection: object) -> None:
        self.alias = DEFAULT_DB_ALIAS if connection is True else _alias_of(connection, "after_commit")

    def add(self, jobs: Deferred) -> None:
        def send_or_explain() -> None:
            try:
                jobs.send()
            except MillpondError as error:
                job = f"job {jobs.prepared[0].id} of {jobs.prepared[0].call.task}"
                error.add_note(f"The transaction has committed without {job}; outbox= would have kept it.")
                raise

        transaction.on_commit(send_or_explain, self.alias)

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

    async def aadd(self, jobs: Deferred) -> None:
        await sync_to_async(self.add)(jobs)


def _alias_of(connection: object, option: str) -> str:
    """Only the alias counts, since each thread has connections of its own."""
    alias = connection if isinstance(connection, str) else getattr(connection, "alias", None)
    if not isinstance(alias, str) or alias not in connections.settings:
        raise InvalidConfig(key=option, reason=f"{connection!r} is not a connection or an alias of DATABASES")
    return alias
