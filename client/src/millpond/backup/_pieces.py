"""Writes the data files of a backup, for `writing`."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final

from crc32c import crc32c

from millpond._core.backup.snapshot import (
    Piece,
)
from millpond.backup.store import (
    FILES,
    Store,
)

FILE_BYTES: Final = 64 << 20
"""The size of a file. It holds pieces of many partitions, because each file has a fixed cost in an object
store.
"""


class PieceWriter:
    """Packs pieces of partitions into backup files of about FILE_BYTES."""

    def __init__(self, store: Store, run: str) -> None:
        self.written_bytes = 0
        self._store = store
        self._run = run
        self._number = 0
        self._parts: list[bytes] = []
        self._size = 0
        self._lock = asyncio.Lock()

    @property
    def name(self) -> str:
        """The name of the file being filled."""
        return f"{FILES}/{self._run}-{self._number:05}"

    async def add(self, parts: Sequence[bytes], start: int, end: int) -> Piece:
        """Add a piece. It is durable after the next `flush`."""
        data = b"".join(parts)
        async with self._lock:
            if self._size and self._size + len(data) > FILE_BYTES:
                await self._flush()
            piece = Piece(self.name, self._size, len(data), crc32c(data), start, end)
            self._parts.append(data)
            self._size += len(data)
            return piece

    async def flush(self) -> None:
        """Write the buffered pieces to the current file, if there are any."""
        async with self._lock:
            if self._size:
                await self._flush()

    async def _flush(self) -> None:
        await self._store.write(self.name, b"".join(self._parts))
        self.written_bytes += self._size
        self._number += 1
        self._parts = []
        self._size = 0
