"""Keeps a mirror's records, blobs and heads in the standby's topic `__standby` (rule M2).

A head is written after all that it names, and nothing is trimmed that the last written head names. One
`Staging` serves one holder of the role: after any error, it is given up, and the next loads the last head.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Sequence
from typing import Final, NamedTuple

from crc32c import crc32c

from millpond._core.backup.snapshot import Piece
from millpond._core.mirror import copies
from millpond._core.mirror.head import Head, blob_name, check_format, encode_json, head_of, values_of
from millpond._transport.backup import restoring, standby
from millpond._transport.backup.standby import Summary
from millpond._transport.connection.connection import Connection
from millpond.backup._concurrency import run_bounded
from millpond.wire.errors import BrokerNotReady, CorruptBatch
from millpond.wire.records.batch import encode_batch, seal
from millpond.wire.records.compression import Codec
from millpond.wire.records.copied_batches import REQUEST_BATCHES_MAX
from millpond.wire.records.header import HEADER_BYTES
from millpond.wire.records.record import TopicPartition
from millpond.wire.standby import HEADS_PARTITION, RECORDS_PARTITION, STANDBY_TOPIC, STATES_PARTITION

RECORD_BYTES: Final = 4 << 20
"""The size of a staged record, unless a single piece is larger."""
OBSOLETE_BYTES: Final = 16 << 20
"""The blobs are staged again once obsolete ones between them take this much more room than they do."""
TRIM_SECONDS: Final = 10.0
"""The least time between two trims, unless a record of full size was staged."""


def now_ms() -> int:
    return time.time_ns() // 1_000_000


class _Blob(NamedTuple):
    """Where a blob is staged."""

    offset: int
    records: int
    size_bytes: int


class _Log:
    """One partition of `__standby`, to which nobody else appends."""

    def __init__(self, connection: Connection, partition: int) -> None:
        self._connection = connection
        self.partition: Final = partition
        self._key = TopicPartition(STANDBY_TOPIC, partition)
        self.bounds = restoring.Bounds(0, 0)
        self._is_in_doubt = False
        """Whether an append has failed or was cancelled, so that its records may yet arrive."""

    async def open(self) -> None:
        self.bounds = await standby.trim(self._connection, self._key, 0)

    async def append(
        self, values: Sequence[bytes], codec: Codec = Codec.NONE, key: bytes | None = None
    ) -> None:
        """Append a record for each value, in one call."""
        if self._is_in_doubt:
            raise BrokerNotReady(reason=f"an earlier write to {STANDBY_TOPIC} has got no answer")
        self._is_in_doubt = True
        end = self.bounds.log_end
        batches = []
        for offset, value in enumerate(values, end):
            batch = encode_batch([value], now_ms(), keys=None if key is None else [key], codec=codec)
            batches.append(seal(batch.header._replace(base_offset=offset), batch.data[HEADER_BYTES:]).data)
        self.bounds = await restoring.append(self._connection, self._key, end, b"".join(batches))
        if self.bounds.log_end != end + len(values):
            raise BrokerNotReady(reason=f"{STANDBY_TOPIC} has got a new leader while the mirror wrote to it")
        self._is_in_doubt = False

    async def read(self, offset: int | None) -> bytes | None:
        return await standby.read_staged(self._connection, self.partition, offset)

    async def trim(self, before: int) -> None:
        if before > self.bounds.log_start:
            self.bounds = await standby.trim(self._connection, self._key, before)


class Staging:
    """The standby's `head`, which its users change in memory and then `save`."""

    def __init__(self, connection: Connection) -> None:
        self.head = Head(source="")
        self.summary = Summary()
        """What the next head says besides its own fields: the problem, and the progress."""
        self.written: Summary | None = None
        """What the last head that this object has written says."""
        self._connection = connection
        self._records = _Log(connection, RECORDS_PARTITION)
        self._states = _Log(connection, STATES_PARTITION)
        self._heads = _Log(connection, HEADS_PARTITION)
        self._parts: list[bytes] = []
        """The pieces for the next record."""
        self._size_bytes = 0
        self._blobs: dict[str, _Blob] = {}
        self._unstaged: dict[str, bytes] = {}
        """The blobs that were given to `put`, until a head that names them is written."""
        self._blob_bytes = 0
        """The size of all blobs that were staged since they were last staged again."""
        self._needed_from: int | None = None
        """The offset of the first record that the last written head names, if any."""
        self._clock_offset_ms: float | None = None
        """What to add to the loop's clock to get the standby's. It errs towards the past."""
        self._trim_at = 0.0
        self._writing_records = asyncio.Lock()
        self._writing_head = asyncio.Lock()

    async def load(self) -> None:
        """Read the last head. From then on, no earlier holder of the role can stage anything."""
        await run_bounded(_Log.open, (self._records, self._states, self._heads))
        await self.read_clock()
        await self.read()

    async def read(self) -> None:
        """Read the last head, and fence nobody. A mirror that runs may trim what the head names."""
        data = await self._heads.read(None)
        if data is None:
            return
        values = json.loads(data)
        check_format(values)
        self._blobs = {name: _Blob(*place) for name, place in values["blobs"].items()}
        self._blob_bytes = values["blob_bytes"]
        blobs = {}

        async def read(name: str) -> None:
            blobs[name] = await self.read_blob(name)

        await run_bounded(read, values["own_blobs"])
        self.head = head_of(values, blobs)
        self._needed_from = copies.first_staged_offset(self.head)

    async def read_clock(self) -> None:
        """Ask the standby for its time. It tells ages by its own clock, so a head's times are by that."""
        _, standby_ms = await standby.read_summary(self._connection)
        self._clock_offset_ms = standby_ms - 1000 * self._connection.loop.time()

    def standby_ms(self, at: float | None = None) -> int:
        """Return the standby's time now, or at a time of the loop's clock; 0 before `load`."""
        if self._clock_offset_ms is None:
            return 0
        return int(self._clock_offset_ms + 1000 * (self._connection.loop.time() if at is None else at))

    # --- records ----------------------------------------------------------------------------------------

    async def add_piece(self, data: bytes, start: int, end: int) -> Piece:
        """Stage batches of the source. They are durable after the next `flush` or `save`."""
        async with self._writing_records:
            if self._size_bytes + len(data) > RECORD_BYTES:
                self._trim_at = 0.0
                await self._flush()
            file = f"{copies.STAGED}{self._records.bounds.log_end}"
            piece = Piece(file, self._size_bytes, len(data), crc32c(data), start, end)
            self._parts.append(data)
            self._size_bytes += len(data)
            return piece

    async def flush(self) -> None:
        async with self._writing_records:
            await self._flush()

    async def _flush(self) -> None:
        if self._parts:
            await self._records.append([b"".join(self._parts)])
            self._parts = []
            self._size_bytes = 0

    async def read_piece(self, piece: Piece) -> bytes:
        """Return the batches of a staged piece. Raises CorruptBatch."""
        record = await self._records.read(copies.staged_offset(piece)) or b""
        data = record[piece.at : piece.at + piece.size]
        if crc32c(data) != piece.crc:
            raise CorruptBatch(
                reason=f"the record {piece.file} in {STANDBY_TOPIC} is not the one that was staged"
            )
        return data

    # --- blobs ------------------------------------------------------------------------------------------

    def put(self, data: bytes) -> str:
        """Return the name of a blob, which is staged with the first head that names it."""
        name = blob_name(data)
        self._unstaged[name] = data
        return name

    async def read_blob(self, name: str) -> bytes:
        """Return a blob that the head names. Raises CorruptBatch."""
        if name in self._unstaged:
            return self._unstaged[name]
        blob = self._blobs[name]
        data = b"".join([await self._states.read(blob.offset + at) or b"" for at in range(blob.records)])
        if blob_name(data) != name:
            raise CorruptBatch(reason=f"the {name} in {STANDBY_TOPIC} is not the one that was staged")
        return data

    async def _stage_blobs(self, blobs: dict[str, bytes]) -> None:
        """Stage blobs, with as few calls as their sizes allow."""
        values: list[bytes] = []
        size_bytes = 0
        for name, data in blobs.items():
            parts = [data[at : at + RECORD_BYTES] for at in range(0, len(data), RECORD_BYTES)]
            self._blobs[name] = _Blob(self._states.bounds.log_end + len(values), len(parts), len(data))
            self._blob_bytes += len(data)
            for part in parts:
                values.append(part)
                size_bytes += len(part)
                if size_bytes >= RECORD_BYTES or len(values) == REQUEST_BATCHES_MAX:
                    await self._states.append(values, Codec.ZSTD)
                    values = []
                    size_bytes = 0
        if values:
            await self._states.append(values, Codec.ZSTD)

    # --- heads ------------------------------------------------------------------------------------------

    async def save(self, *, restages_blobs: bool = False) -> None:
        """Write the head as it is now, after all that it names."""
        async with self._writing_head:
            head = self.head
            own_blobs: dict[str, bytes] = {}

            def put(data: bytes) -> str:
                name = blob_name(data)
                own_blobs[name] = data
                return name

            # All that goes into this head is taken before the first `await`, since other tasks change it.
            values = json.loads(encode_json(values_of(head, put)))
            summary = self._current_summary()
            needed_from = copies.first_staged_offset(head)
            pages = (
                [] if head.complete is None else [piece.file for piece in head.complete.snapshot.scheduled]
            )

            await self.flush()
            await self._stage_missing_blobs(own_blobs, pages, is_forced=restages_blobs)
            blobs = {name: self._blobs[name] for name in (*own_blobs, *pages)}
            values |= {"blobs": blobs, "own_blobs": list(own_blobs), "blob_bytes": self._blob_bytes}
            await self._heads.append([encode_json(values)], Codec.ZSTD, key=bytes(summary))
            self.written = summary
            self._blobs = blobs
            self._needed_from = needed_from

    async def _stage_missing_blobs(
        self, own_blobs: dict[str, bytes], pages: Sequence[str], *, is_forced: bool
    ) -> None:
        """Stage the blobs that are new. Stage all again if old ones keep many obsolete ones from a trim."""
        names = [*own_blobs, *pages]
        live_bytes = sum(self._blobs[name].size_bytes for name in names if name in self._blobs)
        if is_forced or self._blob_bytes > 2 * live_bytes + OBSOLETE_BYTES:
            self._blob_bytes = 0
        else:
            names = [name for name in names if name not in self._blobs]
        await self._stage_blobs({name: own_blobs.get(name) or await self.read_blob(name) for name in names})

    def _current_summary(self) -> Summary:
        head = self.head
        summary = self.summary._replace(written_ms=self.standby_ms(), notes=tuple(head.notes), gaps=head.gaps)
        summary = summary._replace(is_exposed=head.is_exposed)
        summary = summary._replace(loss="" if head.loss is None else head.loss.id)
        if head.complete is None:
            return summary
        return summary._replace(moment_ms=head.complete.at_ms, topics=len(head.complete.snapshot.topics))

    async def release(self) -> None:
        """Between two runs: give up all that the last written head does not name."""
        self._unstaged = {}
        now = self._connection.loop.time()
        if now < self._trim_at:
            return
        self._trim_at = now + TRIM_SECONDS
        async with self._writing_head:
            for log, end in self._obsolete_ends().items():
                await log.trim(end)

    async def leave_behind(self) -> list[int]:
        """Write a head that refers to no earlier blob. Call it only between two runs.

        Returns, for each partition, the offset below which the staged records are obsolete.
        """
        await self.save(restages_blobs=True)
        async with self._writing_head:
            ends = {log.partition: end for log, end in self._obsolete_ends().items()}
        return [ends[partition] for partition in sorted(ends)]

    def _obsolete_ends(self) -> dict[_Log, int]:
        records_end = self._records.bounds.log_end
        states_end = self._states.bounds.log_end
        return {
            self._records: records_end if self._needed_from is None else self._needed_from,
            self._states: min((blob.offset for blob in self._blobs.values()), default=states_end),
            self._heads: self._heads.bounds.log_end - 1,
        }
