"""A transaction's view of tables: the tasks inside the transaction see its changes before the commit.

A draft also records what was read, so that a commit can detect that a value has changed since.
`_transactions` writes the drafts, and `table` reads through them.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from copy import deepcopy
from typing import Any, TypeVar

from millpond._core.scopes import Scope, entered
from millpond._core.tables.stored_values import value_of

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
        self.read: dict[Any, Any] = {}
        """What the table held for each key when it was first looked up."""
        self.listed: set[Any] | None = None
        """The keys that the table had when they were first listed."""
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
        value = self._look_up(key, values)
        if (cached := self._copies.get(key)) is not None:
            original, copy = cached
            if original is value:
                return copy
        copy = copied(value_of(value))
        self._copies[key] = value, copy
        return copy

    def has(self, key: Any, values: Mapping[Any, Any]) -> bool:
        """Whether a key has a value for the transaction, even an unreadable one."""
        return (self.changed[key] if key in self.changed else self._look_up(key, values)) is not None

    def _look_up(self, key: Any, values: Mapping[Any, Any]) -> Any:
        value = self._below[key] if key in self._below else values.get(key)
        self.read.setdefault(key, value)
        return value

    def keys(self, values: dict[Any, Any]) -> list[Any]:
        """Return all keys that have a value for the transaction. `values` are the table's own."""
        if self.listed is None:
            self.listed = set(_keys(values, self._below))
        return _keys(values, self._below, self.changed)

    def is_stale(self, values: dict[Any, Any], changed: Mapping[Any, Any]) -> bool:
        """Whether the transaction has read something that is out of date.

        Its reads are compared with the table's current `values`, and with `changed`: the changes that would
        precede it in the commit.
        """
        if self.listed is not None and self.listed != set(_keys(values, changed)):
            return True
        return any(differs(value, changed.get(key, values.get(key))) for key, value in [*self.read.items()])

    def absorb(self, later: TableDraft, values: dict[Any, Any]) -> None:
        """Add the reads and changes of a draft that is not stale. `values` are the table's own."""
        if later.listed is not None:
            self.keys(values)
        for key in later.read.keys() - self.changed.keys():
            self.read.setdefault(key, later.read[key])
        self.changed.update(later.changed)


def _keys(values: dict[Any, Any], *changes: Mapping[Any, Any]) -> list[Any]:
    visible = values.copy()
    for each in changes:
        visible.update(each)
    return [key for key, value in visible.items() if value is not None]


class Draft(Scope):
    """The table drafts of one transaction, and the scope of the tasks and threads inside it.

    `producer` identifies the transaction's producer. `below` has the changes that precede these in the same
    commit. `change_table` adds a table's change to the transaction, on the cluster `cluster_id`.
    """

    def __init__(
        self,
        producer: object,
        below: Draft | None,
        cluster_id: bytes,
        change_table: Callable[[Any, Any, Any], None],
    ) -> None:
        self.producer = producer
        self.cluster_id = cluster_id
        self.change_table = change_table
        self.tables: dict[int, TableDraft] = {}
        """By the `id()` of the table."""
        self.lazy_reads: set[tuple[str, bytes]] = set()
        """The topic and the key of each value that a lazy table has read inside the transaction."""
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
