"""The synchronous table."""

from __future__ import annotations

from collections.abc import ItemsView, Iterator, Mapping, ValuesView
from typing import Generic, TypeVar

from millpond import table as asyncio_table
from millpond._runtime.loop_thread import LoopThread
from millpond._transactions.parts import HasPart, part_of
from millpond._transactions.tables import TablePart
from millpond.sync.closing import Closing
from millpond.wire.durations import Duration

K = TypeVar("K")
V = TypeVar("V")


class Table(Closing, Mapping[K, V], HasPart[TablePart], Generic[K, V]):
    """The latest value of each key of a topic. Made by `client.table(…)`; it is thread-safe. See
    `millpond.Table`.

    A lookup runs in the caller's thread, and waits only while changes are being applied.
    """

    def __init__(self, inner: asyncio_table.Table[K, V], thread: LoopThread) -> None:
        self._inner: asyncio_table.Table[K, V] = inner
        self._part = part_of(inner)
        self._thread = thread
        thread.run(inner._opened)  # noqa: SLF001 - the equivalent of awaiting it

    def __getitem__(self, key: K) -> V:
        return self._inner[key]

    def __iter__(self) -> Iterator[K]:
        return iter(self._inner)

    def __len__(self) -> int:
        return len(self._inner)

    def __contains__(self, key: object) -> bool:
        return key in self._inner

    def copy(self) -> dict[K, V]:
        """Return a copy of the current contents as a plain dict."""
        return self._inner.copy()

    def items(self) -> ItemsView[K, V]:
        """The current (key, value) pairs."""
        return self._inner.items()

    def values(self) -> ValuesView[V]:
        """The current values."""
        return self._inner.values()

    def set(self, key: K, value: V, *, timeout: Duration | None = None) -> None:
        """Store a value. When this returns, it is durable, and this table has it; as `millpond.Table.set`."""
        self._thread.run(lambda: self._inner.set(key, value, timeout=timeout))

    def delete(self, key: K, *, timeout: Duration | None = None) -> None:
        """Delete a key, even if it is absent. Waits and raises as `set` does."""
        self._thread.run(lambda: self._inner.delete(key, timeout=timeout))

    def catch_up(self, *, timeout: Duration | None = None) -> None:
        """Wait until the table has applied all records written to its topic before this call."""
        self._thread.run(lambda: self._inner.catch_up(timeout=timeout))

    def close(self, timeout: Duration | None = None) -> None:
        """Stop following the topic. The values can still be looked up."""
        self._end(lambda: self._inner.close(timeout))
