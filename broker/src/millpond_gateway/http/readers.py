"""Reads partitions without a consumer group, for callers that give an offset with each request.

Such a caller usually asks for one *piece* of a partition after another. So the consumer that has read a piece
is kept, and is reused if a request begins exactly where that consumer stands.

Each `gateway.Gateway` has one `Readers`. `routes.consuming` reads with it. Streams and searches only count
towards its limit of concurrent reads, with `count_reader`.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from datetime import datetime
from itertools import accumulate
from typing import Final

from millpond import Consumer, Record, TopicPartition
from millpond.errors import OperationTimeout
from millpond_gateway.http.errors import Refusal
from millpond_gateway.shared.cluster import Cluster

IDLE_MAX: Final = 32
"""How many idle consumers are kept for later requests."""
OPEN_MAX: Final = 512
"""How many requests may read at the same time, by default."""
BUFFER_BYTES: Final = 1 << 20
READ_SECONDS: Final = 5.0
"""How long reading may take when the records already exist."""
PIECE_BYTES_MAX: Final = 8 << 20
"""An answer takes no further records once its records have this size. So it has at least one."""
POLL_SECONDS: Final = 0.5
"""How often a waiting request checks whether the gateway is stopping, or its caller has gone."""

IsGone = Callable[[], Awaitable[bool]]
"""Tells whether the caller has hung up."""
AnyRecord = Record[bytes | None, bytes | None]


@dataclass(frozen=True, kw_only=True)
class Piece:
    """Records of one partition, and the offset at which the next piece begins."""

    records: list[AnyRecord]
    next_offset: int


def count_fitting(records: Sequence[AnyRecord]) -> int:
    """Return how many of the first records go into one answer."""
    sizes = accumulate(map(_size_of, records), initial=0)
    return min(len(records), sum(size < PIECE_BYTES_MAX for size in sizes))


def _size_of(record: AnyRecord) -> int:
    size = len(record.value or b"") + len(record.key or b"")
    if headers := record.headers.multi_items():
        size += sum(len(name) + len(value) for name, value in headers)
    return size


@dataclass
class _Reader:
    """A consumer of one partition."""

    key: TopicPartition
    consumer: Consumer[bytes | None, bytes | None]

    @property
    def position(self) -> int:
        return self.consumer.position(*self.key)


class Readers:
    """Reads partitions without a group, and keeps idle consumers for the requests that follow."""

    def __init__(self, cluster: Cluster, open_max: int = OPEN_MAX) -> None:
        self._open_max = open_max
        self._cluster = cluster
        self._idle: list[_Reader] = []
        self.open = 0
        """How many requests are reading."""

    async def read(
        self,
        key: TopicPartition,
        start: int | datetime | None,
        *,
        limit: int,
        wait: float,
        is_gone: IsGone,
    ) -> Piece:
        """Return records from `start` on, which is an offset, a time, or None for the beginning.

        If there are none yet, wait up to `wait` seconds for some, unless the caller is gone. Raises
        OffsetOutOfRange, and the other errors of the SDK.
        """
        admin = (await self._cluster.client()).admin
        end = (await admin.list_offsets(key.topic, at="end", partitions=[key.partition]))[key]
        if not isinstance(start, int):
            begins = await admin.list_offsets(
                key.topic, at="beginning" if start is None else start, partitions=[key.partition]
            )
            start = begins[key]
        if start == end and not wait:
            return Piece(records=[], next_offset=end)
        async with self._check_out_reader(key, start) as reader:
            return await self._read_piece(reader, end, limit, wait, is_gone)

    async def _read_piece(self, reader: _Reader, end: int, limit: int, wait: float, is_gone: IsGone) -> Piece:
        """Poll until `limit`, the size limit, or the offset `end` at which the log ended before the read.

        Records that exist get `READ_SECONDS` to arrive. New records are waited for `wait` seconds.
        """
        loop = asyncio.get_running_loop()
        began = loop.time()
        # At or past the end, wait at least for the leader's first answer, which refuses an offset that is out
        # of range.
        wait = wait if reader.position < end else max(wait, POLL_SECONDS)
        records: list[AnyRecord] = []
        size = 0
        while not self._cluster.stopping.is_set():
            until = began + (READ_SECONDS if reader.position < end else wait)
            left = min(max(until - loop.time(), 0.0), POLL_SECONDS)
            found = await reader.consumer.poll(limit - len(records), timeout=left)
            records += found
            size += sum(map(_size_of, found))
            if len(records) >= limit or size >= PIECE_BYTES_MAX:
                break
            if reader.position >= end:  # there may be no records before `end`, if compaction has removed them
                if records or loop.time() >= began + wait:
                    break
            elif loop.time() >= began + READ_SECONDS:
                if not records:
                    raise OperationTimeout(what=f"reading {reader.key.topic}", timeout=READ_SECONDS)
                break
            if not found and await is_gone():
                break
        if size >= PIECE_BYTES_MAX and (count := count_fitting(records)) < len(records):
            return Piece(records=records[:count], next_offset=records[count].offset)
        return Piece(records=records, next_offset=reader.position)

    @contextmanager
    def count_reader(self) -> Iterator[None]:
        """Count a request as reading for the duration of the block. Raises Refusal if too many are."""
        if self.open >= self._open_max:
            raise Refusal(503, "TOO_BUSY", f"{self.open} requests are reading already (--max-reads)")
        self.open += 1
        try:
            yield
        finally:
            self.open -= 1

    @asynccontextmanager
    async def _check_out_reader(self, key: TopicPartition, start: int) -> AsyncIterator[_Reader]:
        """Yield a consumer that stands at `start`, and keep it for later requests unless the block raises."""
        with self.count_reader():
            reader = await self._reuse_or_open_reader(key, start)
            try:
                yield reader
            except BaseException:  # its position is not known, or its partition is gone
                await reader.consumer.close()
                raise
        self._idle.append(reader)
        if len(self._idle) > IDLE_MAX:
            await self._idle.pop(0).consumer.close()

    async def _reuse_or_open_reader(self, key: TopicPartition, start: int) -> _Reader:
        for reader in self._idle:
            if reader.key == key and reader.consumer.assignment == [key] and reader.position == start:
                self._idle.remove(reader)
                return reader
        client = await self._cluster.client()
        consumer = client.consumer(
            key.topic,
            partitions=[key.partition],
            start=start,
            on_gap="raise",
            buffer_bytes=BUFFER_BYTES,
            trouble_timeout=READ_SECONDS - 1,
        )
        return _Reader(key, await consumer)
