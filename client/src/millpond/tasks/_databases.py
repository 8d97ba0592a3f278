"""Finds an open database transaction, without importing any database library."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any


def django_transactions() -> list[str]:
    """Return the aliases of the databases in which this thread has a transaction open. The one that Django's
    `TestCase` opens around each test does not count.
    """
    conf, db = sys.modules.get("django.conf"), sys.modules.get("django.db")
    if conf is None or db is None or not conf.settings.configured:
        return []
    return [each.alias for each in db.connections.all(initialized_only=True) if is_in_transaction(each)]


def _is_of_test_case(atomic_block: object) -> bool:
    return getattr(atomic_block, "_from_testcase", False)


def is_in_test_case(connection: Any) -> bool:
    return any(map(_is_of_test_case, connection.atomic_blocks))


def is_in_transaction(connection: Any) -> bool:
    if connection.in_atomic_block:
        return not all(map(_is_of_test_case, connection.atomic_blocks))
    return connection.connection is not None and not connection.autocommit


def open_transaction(arguments: Mapping[Any, object]) -> str | None:
    """Name a transaction around a step: one of Django, or the `begin()` block of SQLAlchemy's session or
    connection among the step's arguments.
    """
    if aliases := django_transactions():
        return f"the database {aliases[0]!r}"
    for value in arguments.values() if "sqlalchemy" in sys.modules else ():
        if any(kind.__module__.startswith("sqlalchemy.") for kind in type(value).__mro__):
            inner = getattr(value, "sync_session", getattr(value, "sync_connection", value))
            if getattr(inner, "_trans_context_manager", None) is not None:
                return f"its {type(value).__name__}"
    return None
