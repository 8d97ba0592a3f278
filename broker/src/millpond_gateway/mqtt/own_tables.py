"""Tables for a session pool whose credential may not read the cluster's, such as that of a device that only
publishes. They have the methods of `millpond.Table` that a pool uses.
"""

from __future__ import annotations

from collections.abc import Callable

import millpond


class MemoryTable(dict[bytes, bytes]):
    """A table that only this pool knows, and that ends with it."""

    def __init__(self, on_change: Callable[[bytes, bytes | None], None]) -> None:
        super().__init__()
        self._on_change = on_change

    async def set(self, key: bytes, value: bytes) -> None:
        """Store a value."""
        self[key] = value
        self._on_change(key, value)

    async def delete(self, key: bytes) -> None:
        """Remove a key, whether or not the table has it."""
        self.pop(key, None)
        self._on_change(key, None)


class WriteOnlyTable(dict[bytes, bytes]):
    """A table of the cluster that this pool sees as empty. Writes raise Forbidden unless they are allowed."""

    def __init__(self, producer: millpond.Producer[bytes, bytes], topic: str) -> None:
        super().__init__()
        self._producer = producer
        self._topic = topic

    async def set(self, key: bytes, value: bytes) -> None:
        """Store a value."""
        await self._producer.send(self._topic, value, key=key)

    async def delete(self, key: bytes) -> None:
        """Remove a key."""
        await self._producer.send(self._topic, None, key=key)
