"""The synchronous lazy table."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Generic, TypeVar

from millpond import lazy_table as asyncio_table
from millpond._core.durations import Duration
from millpond._core.keys.entries import Entry, Write
from millpond._runtime.loop_thread import LoopThread
from millpond.sync.closing import Closing
from millpond.wire.errors import VersionConflict

K = TypeVar("K")
V = TypeVar("V")


class LazyTable(Closing, Generic[K, V]):
    """Single keys of a topic. Made by `client.table(…, lazy=True)`; see `millpond.LazyTable`.

    It is thread-safe, and the calls of several threads share batches. Serializers, and the `change` of
    `update`, run in the client's own thread, where they cannot wait for the client.
    """

    def __init__(self, inner: asyncio_table.LazyTable[K, V], thread: LoopThread) -> None:
        self._inner: asyncio_table.LazyTable[K, V] = inner
        self._thread = thread

    def get(self, key: K, *, timeout: Duration | None = None) -> Entry[V] | None:
        """Return a key's entry, or None if it is absent. It reflects every acknowledged write."""
        return self._thread.run(lambda: self._inner.get(key, timeout=timeout))

    def get_many(self, keys: Iterable[K], *, timeout: Duration | None = None) -> list[Entry[V] | None]:
        """Return what `get` would for each key, in order."""
        taken = list(keys)
        return self._thread.run(lambda: self._inner.get_many(taken, timeout=timeout))

    def wait(self, key: K, version: int, *, timeout: Duration | None = None) -> Entry[V] | None:
        """Return a key's entry as soon as its version is another than `version`. Raises OperationTimeout."""
        return self._thread.run(lambda: self._inner.wait(key, version, timeout=timeout))

    def set(
        self,
        key: K,
        value: V,
        *,
        if_version: int | None = None,
        ttl: Duration | None = None,
        timeout: Duration | None = None,
    ) -> int:
        """Store a value, and return its version once it is committed. Raises VersionConflict."""
        return self._thread.run(
            lambda: self._inner.set(key, value, if_version=if_version, ttl=ttl, timeout=timeout)
        )

    def delete(self, key: K, *, if_version: int | None = None, timeout: Duration | None = None) -> None:
        """Remove a key, whether or not it exists. Raises VersionConflict."""
        self._thread.run(lambda: self._inner.delete(key, if_version=if_version, timeout=timeout))

    def set_many(
        self, writes: Iterable[Write[K, V]], *, timeout: Duration | None = None
    ) -> list[int | VersionConflict]:
        """Make several writes, each on its own, and return each one's version or conflict, in order."""
        taken = list(writes)
        return self._thread.run(lambda: self._inner.set_many(taken, timeout=timeout))

    def update(
        self,
        key: K,
        change: Callable[[V | None], V | None],
        *,
        ttl: Duration | None = None,
        timeout: Duration | None = None,
    ) -> V | None:
        """Replace a key's value by `change(value)` atomically, and return the new value."""
        return self._thread.run(lambda: self._inner.update(key, change, ttl=ttl, timeout=timeout))

    def close(self, timeout: Duration | None = None) -> None:
        """Do nothing, since the connections belong to the client."""
