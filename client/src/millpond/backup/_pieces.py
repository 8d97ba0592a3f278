"""Writes the data files of a backup, for `writing`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import count
from typing import Final

from crc32c import crc32c

from millpond._core.backup.snapshot import Piece, Snapshot
from millpond.backup.store import FILES, Store

FILE_BYTES: Final = 4 << 20
"""The size from which a file is written. Each file has a fixed cost in an object store, and an erasure
replaces whole files (rule E6).
"""
BUFFERED_BYTES_MAX: Final = 64 << 20
"""The size of all files that are being filled."""
TOPICS_MAX: Final = 100
SMALL_BYTES: Final = 64 << 10
"""While the files of TOPICS_MAX topics are being filled, smaller pieces of further topics share one."""


class PieceWriter:
    """Packs the pieces of each topic into files of about FILE_BYTES."""

    def __init__(self, store: Store, run: str) -> None:
        self.written_bytes = 0
        self.unwritten: dict[str, bytearray] = {}
        """The files that are not durable yet, by name."""
        self._store = store
        self._names = (f"{FILES}/{run}-{number:05}" for number in count())
        self._open: dict[str, str] = {}
        """By topic, the name of the file that is being filled."""

    async def add(self, topic: str, parts: Sequence[bytes], start: int, end: int) -> Piece:
        """Add a piece. It is durable after the next `flush`."""
        data = b"".join(parts)
        if topic not in self._open and len(self._open) >= TOPICS_MAX and len(data) < SMALL_BYTES:
            topic = ""
        name = self._open[topic] = self._open.get(topic) or next(self._names)
        content = self.unwritten.setdefault(name, bytearray())
        piece = Piece(name, len(content), len(data), crc32c(data), start, end)
        content += data
        if len(content) >= FILE_BYTES:
            await self._write(self._open.pop(topic))
        elif sum(len(self.unwritten[it]) for it in self._open.values()) > BUFFERED_BYTES_MAX:
            await self._write(
                self._open.pop(max(self._open, key=lambda it: len(self.unwritten[self._open[it]])))
            )
        return piece

    async def flush(self) -> None:
        """Write all pieces. No call of `add` may be under way."""
        self._open = {}
        for name in list(self.unwritten):
            await self._write(name)

    async def _write(self, name: str) -> None:
        await self._store.write(name, bytes(self.unwritten[name]))
        self.written_bytes += len(self.unwritten.pop(name))

    async def without_unused_bytes(self, snapshot: Snapshot, sizes: Mapping[str, int | None]) -> Snapshot:
        """Move a snapshot's pieces out of those files of `sizes` that also have other bytes (rule E6)."""
        by_file: dict[str, dict[Piece, str]] = {}
        for name, topic in snapshot.topics.items():
            for piece in (it for copy in topic.partitions for it in copy.pieces if it.file in sizes):
                by_file.setdefault(piece.file, {})[piece] = name
        moved: dict[Piece, Piece] = {}
        for file, pieces in by_file.items():
            if sum(it.size for it in pieces) != sizes[file]:
                data = await self._store.read(file)
                for piece, name in pieces.items():
                    new = await self.add(name, [data[piece.at : piece.at + piece.size]], 0, 0)
                    moved[piece] = piece._replace(file=new.file, at=new.at)  # its checksum still shows damage
        await self.flush()
        topics = {
            name: replace(
                topic,
                partitions=tuple(
                    replace(copy, pieces=tuple(moved.get(it, it) for it in copy.pieces))
                    for copy in topic.partitions
                ),
            )
            for name, topic in snapshot.topics.items()
        }
        return replace(snapshot, topics=topics)
