"""Notices that a step leaves its writes uncommitted in a SQLAlchemy transaction of the body.

A wait or a crash would roll them back, and the step would not run again. SQLAlchemy's events tell which
transactions a body begins, and where a step writes, however the step has got its session or connection. A
step may read in such a transaction, and may commit it.
"""

from __future__ import annotations

import sys
import threading
from contextvars import ContextVar
from typing import Any, Final
from weakref import WeakKeyDictionary, WeakSet, ref

from millpond.tasks._databases import is_autocommit
from millpond.tasks._raised import RunningStep, running_job, running_step

_owners: Final[ContextVar[tuple[ref[Any], ...]]] = ContextVar("millpond_sql_transactions", default=())
"""The sessions and connections in which this branch of a body has begun a transaction, outside steps."""
_connections: Final = WeakKeyDictionary[Any, list[Any]]()
"""The connections of each transaction of a session."""
_watched: Final[set[str]] = set()
"""The modules of SQLAlchemy whose events are listened to."""
_lock: Final = threading.Lock()


def watch_sqlalchemy() -> None:
    """Before a body runs: listen to the parts of SQLAlchemy that the program has imported."""
    if "sqlalchemy" not in sys.modules:
        return
    with _lock:
        _listen("sqlalchemy", "Engine", begin=_note_begin, after_cursor_execute=_note_statement)
        _listen(
            "sqlalchemy.orm", "Session", after_transaction_create=_note_begin, after_begin=_note_connection
        )


def _listen(module: str, name: str, **listeners: Any) -> None:
    target = getattr(sys.modules.get(module), name, None)  # another thread may be importing it
    if target is not None and module not in _watched:
        _watched.add(module)
        for event, listener in listeners.items():
            sys.modules["sqlalchemy.event"].listen(target, event, listener)


def _open_owners() -> list[Any]:
    return [owner for weak in _owners.get() if (owner := weak()) is not None and owner.in_transaction()]


def _note_begin(owner: Any, _transaction: object = None) -> None:
    if running_job.get() is not None and running_step.get() is None:
        _owners.set(tuple(map(ref, {*_open_owners(), owner})))


def _note_connection(_session: object, transaction: object, connection: object) -> None:
    if running_job.get() is not None:
        _connections.setdefault(transaction, []).append(connection)


def _note_statement(
    connection: object, cursor: Any, _text: str, _parameters: object, context: object, _is_many: bool
) -> None:
    step = running_step.get()
    if step is None or step.written_connections is None:
        return
    has_changed_rows = cursor.description is None and cursor.rowcount > 0  # for SQL that is given as text
    if has_changed_rows or getattr(context, "is_crud", False):
        step.written_connections.add(connection)


def _unflushed(owner: Any) -> set[int]:
    """Return the IDs of the objects that a session has yet to write. A connection has none."""
    return {id(row) for name in ("new", "dirty", "deleted") for row in getattr(owner, name, ())}


class BodyTransactions:
    """The transactions that the calling branch has open when a step's function starts."""

    def __init__(self, step: RunningStep) -> None:
        self._step = step
        self._open = [(owner, owner.get_transaction(), _unflushed(owner)) for owner in _open_owners()]
        if self._open:
            step.written_connections = WeakSet()

    def with_uncommitted_writes(self) -> str | None:
        """Name a transaction that holds writes of the function. Raises InvalidConfig."""
        written = self._step.written_connections or ()
        for owner, transaction, unflushed in self._open:
            if owner.get_transaction() is not transaction:
                continue
            connections = _connections.get(transaction, [owner])
            has_written = any(it in written and not is_autocommit(it) for it in connections)
            if has_written or _unflushed(owner) - unflushed:
                return f"the body's {type(owner).__name__}"
        return None
