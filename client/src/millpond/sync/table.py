"""The synchronous table.

`make docs` copies the docstrings of the methods here from the asyncio classes. Edit those.
"""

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
    """An in-memory mapping with the latest value of each key in a compacted topic.

    Create one with `Client.table`. It is thread-safe.

    Lookups run in the calling thread, never contact a broker, and block only while changes are being applied.
    Iteration uses a snapshot taken when it starts. A record whose key cannot be deserialized or hashed is
    logged and ignored. If a value cannot be deserialized, its key stays, and reading the value raises
    `DeserializationError` until the key is set or deleted. `on_change` is not called for such a value.

    A transaction's changes become visible atomically, and those from the table's own client are visible as
    soon as they are committed. Inside a transaction, the table also reflects that transaction's
    `transaction.set` and `transaction.delete` calls, and lookups return copies of values. The table does not
    read past an open transaction. Overlapping transactions may reach `on_change` out of order, but a key
    never reverts to an older value. `on_change` can look up keys but cannot set them.

    Keys that are removed from the topic, even by retention or trimming, are removed from the table. During
    an outage, the table keeps its last values. If it can no longer follow its topic, because that was deleted
    or the cluster was retired, every call raises that error. Open a new table then.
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
        """Return a snapshot of the table as a plain `dict`."""
        return self._inner.copy()

    def items(self) -> ItemsView[K, V]:
        """Return a snapshot of the table's `(key, value)` pairs."""
        return self._inner.items()

    def values(self) -> ValuesView[V]:
        """Return a snapshot of the table's values."""
        return self._inner.values()

    def set(self, key: K, value: V, *, timeout: Duration | None = None) -> None:
        """Set a key's value and wait until the write is durable.

        When the call returns, this table contains the value, unless a later change has replaced it.
        Inside a transaction, it is `transaction.set`, and takes effect with the commit.

        Args:
            key: The key to write.
            value: The new value. To remove a key, use `Table.delete`.
            timeout: Seconds to wait. None means the client's timeout.

        Raises:
            TypeError: The key or the value is None.
            OperationTimeout: The write was acknowledged, but this table did not apply it in time. The error's
                `outcome` is unknown.
            MillpondError: Any error that `Producer.send` raises, or the error that stopped the table from
                updating.
        """
        self._thread.run(lambda: self._inner.set(key, value, timeout=timeout))

    def delete(self, key: K, *, timeout: Duration | None = None) -> None:
        """Delete a key and wait until the deletion is durable.

        When the call returns, the key is gone from this table, unless a later change has set it again.
        Inside a transaction, it is `transaction.delete`, and takes effect with the commit.

        Args:
            key: The key to delete. It does not have to exist.
            timeout: Seconds to wait. None means the client's timeout.

        Raises:
            TypeError: The key is None.
            OperationTimeout: The write was acknowledged, but this table did not apply it in time. The error's
                `outcome` is unknown.
            MillpondError: Any error that `Producer.send` raises, or the error that stopped the table from
                updating.
        """
        self._thread.run(lambda: self._inner.delete(key, timeout=timeout))

    def catch_up(self, *, timeout: Duration | None = None) -> None:
        """Wait until the table reflects everything that any client wrote to its topic before this call.

        Like a consumer with `stop="end"`, this also waits for open transactions.

        Args:
            timeout: Seconds to wait. None means the client's timeout.

        Raises:
            OperationTimeout: The table did not catch up in time.
            InvalidRequest: The call was made from `on_change`.
            MillpondError: The error that stopped the table from updating, if any.
        """
        self._thread.run(lambda: self._inner.catch_up(timeout=timeout))

    def close(self, timeout: Duration | None = None) -> None:
        """Stop updating the table from its topic. Lookups still work afterward.

        Args:
            timeout: Maximum seconds to wait. None means the client's timeout.
        """
        self._end(lambda: self._inner.close(timeout))
