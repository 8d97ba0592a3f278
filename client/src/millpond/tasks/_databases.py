"""Finds an open database transaction, without importing any database library.

Django, asgiref and SQLAlchemy tell some of this only through private attributes. A release that drops one
must raise an error here, and not switch a safety check off unnoticed.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import Context
from functools import cache
from typing import Any

from millpond.wire.errors import InvalidConfig


def _unsupported(library: str, part: str) -> InvalidConfig:
    advice = f"upgrade millpond, or install an earlier {library}"
    return InvalidConfig(key=library, reason=f"millpond needs {part}, which this version lacks; {advice}")


def _private_part(owner: object, name: str, library: str) -> Any:
    """Return a private attribute of a library's object. Raises InvalidConfig."""
    try:
        return getattr(owner, name)
    except AttributeError as error:
        raise _unsupported(library, f"{getattr(owner, '__name__', type(owner).__name__)}.{name}") from error


def _uses_django() -> bool:
    # Another thread may be importing it.
    is_imported = hasattr(sys.modules.get("django.db"), "connections")
    return is_imported and sys.modules["django.conf"].settings.configured


def is_in_django_tests() -> bool:
    """Whether a test runner has set up Django's test environment. Raises InvalidConfig."""
    utils = sys.modules.get("django.test.utils")
    if not hasattr(utils, "teardown_test_environment"):  # it is not imported, or only in part
        return False
    return hasattr(_private_part(utils, "_TestState", "Django"), "saved_data")


def django_transactions() -> list[str]:
    """Return the aliases of the databases in which this thread has a transaction open. The one that Django's
    `TestCase` opens around each test does not count.
    """
    if not _uses_django():
        return []
    db = sys.modules["django.db"]
    return [each.alias for each in db.connections.all(initialized_only=True) if is_in_transaction(each)]


def _is_of_test_case(atomic_block: object) -> bool:
    return bool(_private_part(atomic_block, "_from_testcase", "Django"))


def is_in_test_case(connection: Any) -> bool:
    return any(map(_is_of_test_case, connection.atomic_blocks))


def depth_of_transaction(connection: Any) -> int:
    """Return how many `atomic` blocks of a `TestCase` surround the program's own transaction."""
    return sum(map(_is_of_test_case, connection.atomic_blocks))


def is_in_transaction(connection: Any) -> bool:
    if connection.in_atomic_block:
        return not all(map(_is_of_test_case, connection.atomic_blocks))
    return connection.connection is not None and not connection.autocommit


def blocked_thread() -> threading.Thread | None:
    """Return the thread of a Django project that waits for the caller in `async_to_sync`, if there is one.
    Raises InvalidConfig.
    """
    asgiref = sys.modules.get("asgiref.sync")
    if asgiref is None or not _uses_django():
        return None
    _check_asgiref(asgiref)
    return _blocked_thread(asgiref)


def _blocked_thread(asgiref: Any) -> threading.Thread | None:
    executors = _private_part(asgiref.AsyncToSync, "executors", "asgiref")
    executor = getattr(executors, "current", None)  # it exists only inside `async_to_sync`
    return None if executor is None else _private_part(executor, "_work_thread", "asgiref")


@cache
def _check_asgiref(asgiref: Any) -> None:
    """Raise InvalidConfig unless `_blocked_thread` finds the thread in a real call of `async_to_sync`."""

    async def find() -> threading.Thread | None:
        return _blocked_thread(asgiref)

    def is_found() -> bool:
        return asgiref.async_to_sync(find)() is threading.current_thread()

    # `async_to_sync` rejects a thread that runs an event loop. Under gevent, or at exit, there is no other.
    with suppress(RuntimeError), ThreadPoolExecutor(1) as pool:
        if not pool.submit(Context().run, is_found).result():
            raise _unsupported("asgiref", "AsyncToSync.executors.current")


def open_transaction(arguments: Callable[[], list[object]]) -> str | None:
    """Name a transaction around a step: one of Django, or the `begin()` block of SQLAlchemy's session or
    connection among the step's arguments. Raises InvalidConfig.
    """
    if aliases := django_transactions():
        return f"the database {aliases[0]!r}"
    for value in arguments() if "sqlalchemy" in sys.modules else ():
        if any(kind.__module__.startswith("sqlalchemy.") for kind in type(value).__mro__):
            inner = getattr(value, "sync_session", getattr(value, "sync_connection", value))
            if not _is_session_or_connection(inner):
                continue
            if _private_part(inner, "_trans_context_manager", "SQLAlchemy") is not None:
                return f"its {type(value).__name__}"
    return None


def is_autocommit(connection: object) -> bool:
    """Whether a connection of SQLAlchemy commits each statement. Raises InvalidConfig."""
    return bool(_private_part(connection, "_is_autocommit_isolation", "SQLAlchemy")())


def _is_session_or_connection(value: object) -> bool:
    is_session = isinstance(value, getattr(sys.modules.get("sqlalchemy.orm"), "Session", ()))
    return is_session or isinstance(value, sys.modules["sqlalchemy.engine"].Connection)
