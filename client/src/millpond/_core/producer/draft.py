"""A transaction's view of tables: the tasks inside the transaction see its changes before the commit.

A draft also records what was read, so that a commit can detect that a value has changed since.
`_transactions` writes the drafts, and `table` reads through them.
"""

from __future__ import annotations

from collections.abc import Mapping
from copy import deepcopy
from typing import Any, TypeVar

from millpond._core.scopes import Scope, entered

T = TypeVar("T")


class TableDraft:
    """What one transaction has read of one table, and what it has changed. The value None means a missing
    key.
    """

    def __init__(self, table: Any, below: Mapping[Any, Any]) -> None:
        """`below`: the changes that precede this draft's in the same commit. They hide the table's values."""
        self.table = table
        self.changed: dict[Any, Any] = {}
        """The new value of each key that the transaction has set or deleted."""
        self._below = below
        self._read: dict[Any, Any] = {}
        """The value that each key had when it was first looked up."""
        self._read_all_at: int | None = None
        """The version of the table when its keys were first listed."""
        self._copies: dict[Any, tuple[Any, Any]] = {}
        """By key: the value that was last read, and the copy of it that the program got. The program gets the
        same copy again until the value is replaced.
        """

    def get(self, key: Any, values: Mapping[Any, Any]) -> Any:
        """Return the value of a key as the transaction sees it, or None. `values` are the table's own.

        The result is a copy: a program that changes it in place, and then aborts, must not have changed the
        table.
        """
        if key in self.changed:
            return copied(self.changed[key])
        try:
            value = self._below[key] if key in self._below else values[key]
        except KeyError:
            value = None
        self._read.setdefault(key, value)
        if (cached := self._copies.get(key)) is not None:
            original, copy = cached
            if original is value:
                return copy
        copy = copied(value)
        self._copies[key] = value, copy
        return copy

    def keys(self, values: dict[Any, Any], version: int) -> list[Any]:
        """Return all keys that have a value for the transaction. `values` and `version` are the table's."""
        if self._read_all_at is None:
            self._read_all_at = version
        visible = {**values.copy(), **self._below, **self.changed}
        return [key for key, value in visible.items() if value is not None]

    def is_stale(self, values: Mapping[Any, Any], version: int, changed: Mapping[Any, Any]) -> bool:
        """Whether the transaction has read something that is out of date.

        Its reads are compared with the table's current `values` and `version`, and with `changed`: the
        changes that would precede it in the commit. Once the keys were listed, any change that the listing
        has not seen counts.
        """
        has_unseen_changes = bool(changed) and changed is not self._below
        has_listed_keys = self._read_all_at is not None
        if has_listed_keys and (has_unseen_changes or self._read_all_at != version):
            return True
        return any(differs(value, changed.get(key, values.get(key))) for key, value in self._read.items())


class Draft(Scope):
    """The table drafts of one transaction, and the scope of the tasks and threads inside it.

    `producer` identifies the transaction's producer. `below` has the changes that precede these in the same
    commit.
    """

    def __init__(self, producer: object, below: Draft | None = None) -> None:
        self.producer = producer
        self.tables: dict[int, TableDraft] = {}
        """By the `id()` of the table."""
        self._below = below

    def of(self, table: object) -> TableDraft:
        """Return the transaction's draft of a table, created if needed."""
        if (known := self.tables.get(id(table))) is not None:
            return known
        below = {} if self._below is None else self._below.of(table).changed
        return self.tables.setdefault(id(table), TableDraft(table, below))


def current_draft(producer: object = None) -> Draft | None:
    """The draft of the caller's innermost open transaction; with `producer`, only of that producer."""
    for scope in reversed(entered()):
        if not (scope.is_open and isinstance(scope, Draft)):
            continue
        if producer in (None, scope.producer):
            return scope
    return None


def copied(value: T) -> T:
    """Return a deep copy of a value, or the value itself if it cannot be copied."""
    try:
        return bytes(value) if isinstance(value, memoryview) else deepcopy(value)  # type: ignore[return-value]  # sent alike
    except Exception:  # copying runs the program's code, and fails for a value with a lock, for instance
        return value


def differs(old: object, new: object) -> bool:
    """Whether two values of a table differ. Values that cannot be compared count as different."""
    try:
        return old is not new and bool(old != new)
    except Exception:  # comparing runs the program's code, and fails for arrays, for instance
        return True
