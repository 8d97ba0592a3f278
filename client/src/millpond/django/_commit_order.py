"""Tells in which order the transactions of several databases commit: the reverse of their `atomic` blocks.

Django keeps no order across databases, so `apps` has each block note when it is entered.
"""

from __future__ import annotations

from functools import cache
from itertools import count
from typing import Final

from django.db import connections, transaction

from millpond.tasks._databases import depth_of_transaction

_ENTRIES: Final = "_millpond_entries"
"""A connection's attribute: for each depth, the number of the latest block that was entered there."""


@cache
def watch_atomic_blocks() -> None:
    """Number the `atomic` blocks from now on."""
    enter, numbers = transaction.Atomic.__enter__, count()

    def numbered(block: transaction.Atomic) -> None:
        connection = transaction.get_connection(block.using)
        vars(connection).setdefault(_ENTRIES, {})[len(connection.atomic_blocks)] = next(numbers)
        enter(block)

    transaction.Atomic.__enter__ = numbered  # type: ignore[method-assign] # Django has no signal


def outermost_first(aliases: list[str]) -> list[str] | None:
    """Sort databases that are in a transaction. Returns None if one of several is committed by hand."""
    numbers = {}
    for alias in aliases:
        connection = connections[alias]
        if connection.in_atomic_block and connection.commit_on_exit:
            numbers[alias] = vars(connection).get(_ENTRIES, {}).get(depth_of_transaction(connection), -1)
        elif len(aliases) > 1:
            return None
    return sorted(aliases, key=lambda alias: numbers.get(alias, -1))
