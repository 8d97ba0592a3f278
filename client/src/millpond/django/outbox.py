"""Implements the outbox in one of Django's databases.

`transactions` adds jobs to it, and a worker's relay (`tasks/outbox.py`) takes them out.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, TypeVar

from asgiref.sync import sync_to_async
from django.apps import apps
from django.db import DatabaseError, ProgrammingError, connections, transaction

from millpond.tasks import App, Prepared
from millpond.tasks.outbox import Outbox, Postponed, Row, for_statements
from millpond.wire.errors import InvalidConfig

T = TypeVar("T")


class DjangoOutbox(Outbox):
    """An outbox that uses the calling thread's connection, and therefore that connection's transaction."""

    def __init__(self, app: App, alias: str) -> None:
        super().__init__(app, f"the database {alias!r}")
        self.alias = alias

    @property
    def _table(self) -> Any:
        """The model is looked up late, since tasks may be defined while Django loads its apps."""
        return apps.get_model("millpond.OutboxRow").objects.using(self.alias)

    @property
    def _rows(self) -> Any:
        return self._table.filter(app=self.app.name)

    def add(self, jobs: Sequence[Prepared]) -> list[int]:
        """Insert rows, and return their ids. MySQL tells none."""
        rows = [self._table.model(app=job.app_name, job_id=job.id, job=bytes(job)) for job in jobs]
        try:
            self._table.bulk_create(rows, 500)
        except DatabaseError as error:
            if _may_lack_table(error):
                reason = f"run `manage.py migrate millpond --database {self.alias}` first: {error}"
                raise InvalidConfig(key="outbox", reason=reason) from error
            raise
        return [row.id for row in rows if row.id is not None]

    def find(self, job_id: str) -> Prepared | None:
        """Return the job with this id if it is still in the outbox."""
        found = self._rows.filter(job_id=job_id).values_list("job", flat=True).first()
        return None if found is None else Prepared.from_bytes(found)

    def take(self, now_ms: int, until_ms: int, limit: int) -> list[Row]:
        due = self._rows.filter(due_ms__lte=now_ms).order_by("due_ms", "id")
        with self._transaction():
            due = due.select_for_update(skip_locked=True) if self._has_locks else due
            rows = [Row(row.id, bytes(row.job), row.failures) for row in due[:limit]]
            for ids in for_statements([row.id for row in rows], is_mysql=self._is_mysql):
                self._table.filter(id__in=ids).update(due_ms=until_ms)
        return rows

    def peek(self, after_id: int, limit: int) -> list[Row]:
        rows = self._rows.filter(id__gt=after_id).order_by("id")[:limit]
        return [Row(row.id, bytes(row.job), row.failures) for row in rows]

    def settle(self, sent: Sequence[int], postponed: Sequence[Postponed]) -> None:
        with self._transaction():
            for ids in for_statements(sent, is_mysql=self._is_mysql):
                self._table.filter(id__in=ids).delete()
            for row, due_ms, failures, error in postponed:
                self._table.filter(id=row).update(due_ms=due_ms, failures=failures, error=error)

    @property
    def _is_mysql(self) -> bool:
        return connections[self.alias].vendor == "mysql"

    @property
    def _has_locks(self) -> bool:
        return connections[self.alias].features.has_select_for_update_skip_locked

    @contextmanager
    def _transaction(self) -> Iterator[None]:
        # SQLite fails a transaction that reads before it writes, if another one runs at the same time.
        if not self._has_locks:
            yield
            return
        is_own = connections[self.alias].get_autocommit()  # false inside a test's transaction
        with transaction.atomic(self.alias):
            if self._is_mysql and is_own:
                with connections[self.alias].cursor() as cursor:
                    cursor.execute("SET TRANSACTION ISOLATION LEVEL READ COMMITTED")
            yield

    async def acall(self, work: Callable[[], T]) -> T:
        return await sync_to_async(work)()

    def close(self) -> None:
        connections[self.alias].close()


def _may_lack_table(error: DatabaseError) -> bool:
    """Whether the database has rejected the statement itself. SQLite has only its generic code for that."""
    sqlite_code = getattr(error.__cause__, "sqlite_errorname", None)
    return isinstance(error, ProgrammingError) or sqlite_code == "SQLITE_ERROR"
