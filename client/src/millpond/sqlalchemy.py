"""The transactional outbox for SQLAlchemy.

Call `add_outbox` to define the outbox table. `task.using(outbox=session).enqueue(…)` then stores a job in the
session's transaction, and workers relay it after the commit.

For contributors: `InOutbox` inserts the jobs, for `millpond.tasks.deferral`. `_Outbox` has the statements
with which workers relay the rows. The relay itself is `millpond.tasks.outbox`.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, TypeVar

import sqlalchemy as sa
from sqlalchemy.orm import Session, class_mapper
from sqlalchemy.util import greenlet_spawn

from millpond._jobs.call import ID_CHARACTERS_MAX
from millpond.tasks.outbox import TABLE, Outbox, Postponed, Row, for_statements
from millpond.wire.errors import InvalidConfig

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncEngine

    from millpond.tasks import App
    from millpond.tasks.deferral import Deferred

__all__ = ["add_outbox"]

T = TypeVar("T")

_JOB_BYTES_MAX: Final = 2**24 - 1
"""The length of the column `job` on MySQL, which chooses a column's type by its length. Other databases need
no length.
"""


def add_outbox(app: App, engine: sa.Engine | AsyncEngine, metadata: sa.MetaData) -> sa.Table:
    """Add a transactional outbox to an app, so that jobs commit together with your data.

    `task.using(outbox=session).enqueue(…)` then stores a job in the session's transaction, and the app's
    workers relay it. Call this once per database, in a module that both callers and workers import.

    `enqueue` raises `InvalidConfig` for an engine whose URL has no outbox, and for a session that uses
    several databases without `twophase`. Pass the connection of your data instead of such a session. Do the
    same if the session overrides `get_bind`.

    Args:
        app: The app whose jobs use the outbox.
        engine: The database's engine. Workers relay jobs through its connection pool.
        metadata: The metadata to add the `millpond_outbox` table to.

    Returns:
        The table. Create it in the database the same way as your other tables.

    Raises:
        InvalidConfig: `engine` is not an `Engine` or `AsyncEngine`, or this SQLAlchemy version is not
            supported.
    """
    if not isinstance(getattr(engine, "sync_engine", engine), sa.Engine):
        raise InvalidConfig(key="engine", reason=f"must be an Engine or an AsyncEngine, not {engine!r}")
    _check_private_parts()
    table = metadata.tables.get(f"{metadata.schema}.{TABLE}" if metadata.schema else TABLE)
    if table is None:
        table = sa.Table(
            TABLE,
            metadata,
            sa.Column("id", sa.BigInteger().with_variant(sa.Integer(), "sqlite"), primary_key=True),
            sa.Column("app", sa.String(100), nullable=False),
            sa.Column("job_id", sa.String(ID_CHARACTERS_MAX), nullable=False),
            sa.Column(
                "job",
                sa.LargeBinary().with_variant(sa.LargeBinary(_JOB_BYTES_MAX), "mysql", "mariadb"),
                nullable=False,
            ),
            sa.Column("due_ms", sa.BigInteger, nullable=False, default=0),
            sa.Column("failures", sa.Integer, nullable=False, default=0),
            sa.Column("error", sa.Text, nullable=False, default=""),
            sa.Index(f"{TABLE}_due", "app", "due_ms", "id"),
            sqlite_autoincrement=True,  # a late relay must not delete a new row that has an old id
        )
    app.outboxes.append(_Outbox(app, engine, table))
    return table


def _check_private_parts() -> None:
    """Raise InvalidConfig unless a session tells which databases it uses. SQLAlchemy has no public way."""
    with Session() as session:
        try:
            session.begin()
            _begun_connections(session)
            _binds_by_class(session)
        except AttributeError as error:
            reason = f"the outbox does not work with SQLAlchemy {sa.__version__}; upgrade millpond ({error})"
            raise InvalidConfig(key="engine", reason=reason) from error


def _begun_connections(session: Session) -> list[sa.Connection]:
    """Return the connections of a session's transaction, on which it may have flushed rows."""
    transaction = session.get_transaction()
    begun = () if transaction is None else transaction._connections.values()  # noqa: SLF001 - it is checked
    return [connection for connection, *_ in begun]


def _binds_by_class(session: Session) -> Mapping[Any, Any]:
    name = "binds" if hasattr(session, "binds") else "_Session__binds"  # public since 2.1
    binds: Mapping[Any, Any] = getattr(session, name)
    return binds


class _Outbox(Outbox):
    """An app's outbox table in one database."""

    def __init__(self, app: App, engine: sa.Engine | AsyncEngine, table: sa.Table) -> None:
        super().__init__(app, repr(engine.url))  # `repr` hides the password
        self.is_async = not isinstance(engine, sa.Engine)
        self.table = table
        self._engine = engine if isinstance(engine, sa.Engine) else engine.sync_engine
        self._is_mysql = engine.dialect.name in ("mysql", "mariadb")
        if self._is_mysql:
            self._engine = self._engine.execution_options(isolation_level="READ COMMITTED")

    def is_in(self, engine: sa.Engine) -> bool:
        """Whether an engine is for this database, with whichever driver and user."""
        own = self._engine.url
        other = engine.url
        return all(
            getattr(own, part) == getattr(other, part) for part in ("host", "port", "database", "query")
        )

    def take(self, now_ms: int, until_ms: int, limit: int) -> list[Row]:
        table = self.table
        column = self.table.c
        due = (
            sa.select(column.id, column.job, column.failures)
            .where(column.app == self.app.name, column.due_ms <= now_ms)
            .order_by(column.due_ms, column.id)
            .limit(limit)
            .with_for_update(skip_locked=True)
        )
        with self._engine.begin() as connection:
            rows = [Row(*row) for row in connection.execute(due)]
            for ids in for_statements([row.id for row in rows], is_mysql=self._is_mysql):
                connection.execute(table.update().where(column.id.in_(ids)).values(due_ms=until_ms))
        return rows

    def peek(self, after_id: int, limit: int) -> list[Row]:
        column = self.table.c
        rows = sa.select(column.id, column.job, column.failures)
        rows = rows.where(column.app == self.app.name, column.id > after_id).order_by(column.id).limit(limit)
        with self._engine.begin() as connection:
            return [Row(*row) for row in connection.execute(rows)]

    def settle(self, sent: Sequence[int], postponed: Sequence[Postponed]) -> None:
        table = self.table
        with self._engine.begin() as connection:
            for ids in for_statements(sent, is_mysql=self._is_mysql):
                connection.execute(table.delete().where(table.c.id.in_(ids)))
            for row, due_ms, failures, error in postponed:
                change = table.update().where(table.c.id == row)
                connection.execute(change.values(due_ms=due_ms, failures=failures, error=error))

    async def acall(self, work: Callable[[], T]) -> T:
        return await greenlet_spawn(work) if self.is_async else work()

    def deferral_in(self, session: object, /) -> InOutbox:
        return InOutbox(self.app, session)


class InOutbox:
    """The `Deferral` for a session or a connection, which may be asynchronous."""

    is_outbox = True

    def __init__(self, app: App, session: Any) -> None:
        if not hasattr(session, "execute"):
            reason = f"must be a session or a connection, which has a transaction, not {session!r}"
            raise InvalidConfig(key="outbox", reason=reason)
        self._outboxes = [each for each in app.outboxes if isinstance(each, _Outbox)]
        self._app = app
        self._session = session

    def add(self, jobs: Deferred) -> None:
        if inspect.iscoroutinefunction(self._session.execute):
            raise InvalidConfig(key="outbox", reason="an asynchronous session needs `await ….aenqueue(…)`")
        self._insert(jobs)

    async def aadd(self, jobs: Deferred) -> None:
        if inspect.iscoroutinefunction(self._session.execute):
            await greenlet_spawn(self._insert, jobs)
        else:
            self._insert(jobs)

    def _insert(self, jobs: Deferred) -> None:
        # A scoped session is called to get the real one.
        given = self._session() if callable(self._session) else self._session
        # An asynchronous session or connection wraps a synchronous one.
        given = getattr(given, "sync_session", getattr(given, "sync_connection", given))
        if isinstance(given, Session):
            given = given.connection(bind_arguments={"bind": self._bind_of(given)})
        if given is None:
            raise InvalidConfig(key="outbox", reason="the connection is not open; use it in `async with`")
        self._app.session.expect(self._outboxes)
        rows = [{"app": job.app_name, "job_id": job.id, "job": bytes(job)} for job in jobs.prepared]
        given.execute(self._table_in(given.engine).insert(), rows)
        if jobs.is_noted:
            sa.event.listen(given, "commit", lambda _: jobs.note_committing(), once=True)

    def _bind_of(self, session: Session) -> sa.Engine | sa.Connection:
        """Return the engine or connection through which the session is to store the job. Raises
        InvalidConfig.

        A job must commit together with the program's rows. A session with several databases commits them one
        after another, and may write to any of them after the job is stored. So the choice has to be clear:
        the session commits in two phases, or it has only one database.
        """
        binds = _binds_of(session, [each.table for each in self._outboxes])
        relayed = [it for it in (*binds, *_begun_connections(session)) if self._has_outbox(it.engine)]
        if session.twophase and relayed:  # its databases commit together, so any outbox will do
            return relayed[0]
        binds += relayed
        if len({each.engine for each in binds}) != 1:
            reason = (
                "the session is not bound to exactly one database, so the job might commit without its rows; "
                'pass their connection, such as session.connection(bind_arguments={"mapper": Order})'
            )
            raise InvalidConfig(key="outbox", reason=reason)
        return binds[0]

    def _has_outbox(self, engine: sa.Engine) -> bool:
        return any(each.is_in(engine) for each in self._outboxes)

    def _table_in(self, engine: sa.Engine) -> sa.Table:
        """Return the outbox table for an engine. Raises InvalidConfig."""
        for outbox in self._outboxes:
            if outbox.is_in(engine):
                return outbox.table
        reason = (
            f"no worker would relay it; call millpond.sqlalchemy.add_outbox for {engine.url!r} too, even if"
            " that is only another address of the same database"
        )
        raise InvalidConfig(key="outbox", reason=reason)


def _binds_of(session: Session, tables: Sequence[sa.Table]) -> list[sa.Engine | sa.Connection]:
    """Return the engines and connections to which a session may write.

    A session with its own `get_bind` is asked about the classes of the objects that it holds. For a sharded
    session, the result is empty.
    """
    found: list[Any] = []
    questions: list[dict[str, Any]] = [
        {"clause": it} for each in tables for it in (each.insert(), each.update())
    ]
    if type(session).get_bind is Session.get_bind:
        found += [session.bind] if session.bind is not None else []
    elif hasattr(session, "shard_chooser"):
        return []
    else:
        mappers: list[Any] = [class_mapper(kind) for kind in set(map(type, session))]
        questions += [{"mapper": each, "clause": sa.update(each)} for each in mappers]
    for question in questions:
        with suppress(sa.exc.UnboundExecutionError):
            found.append(session.get_bind(**question))
    return [*found, *_binds_by_class(session).values()]
