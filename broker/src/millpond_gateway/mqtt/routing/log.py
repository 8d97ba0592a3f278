"""The log of messages with QoS 1 and 2, `mqtt.messages`. Each hub reads it once, for all its clients."""

from __future__ import annotations

import asyncio
import math
from bisect import bisect_right
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator
from contextlib import suppress
from typing import Any, Final

import millpond
from millpond.gateways import find_topic
from millpond_gateway.mqtt.messages import Message, message_of
from millpond_gateway.mqtt.routing.filters import BYTES_MAX, is_topic

MESSAGES: Final = "mqtt.messages"
PARTITIONS: Final = 8
RECENT_BYTES_MAX: Final = 32 << 20
"""The size of the cache of recent batches, for clients that were offline for a moment."""
PART_RECORDS: Final = 200
PASSED_SECONDS: Final = 2.0
RECORD_BYTES: Final = 200
"""The approximate memory that a record takes in addition to its value."""

Batch = Any
"""A RecordBatch of the SDK."""


class Log:
    """Reads new records of `mqtt.messages`, and caches the recent ones. `dispatch` gets each batch once, in
    the order of its partition, and must not wait once it has begun to offer its messages.
    """

    def __init__(self, client: millpond.Client, dispatch: Callable[[Batch], Awaitable[None]]) -> None:
        self._client = client
        self._dispatch = dispatch
        self.ends: list[int] = []
        """For each partition the offset after the last record that was dispatched."""
        self.stored: list[int] = []
        """For each partition the offset after the last record that this hub knows to be acknowledged."""
        self._recent: list[deque[Batch]] = []
        self._sizes: deque[tuple[int, int]] = deque()
        """Partition and size of each recent batch, the oldest first."""
        self._recent_bytes = 0
        self._advanced = asyncio.Event()
        self._is_read = True

    async def open(self) -> None:
        """Start reading at the end of the log."""
        self._consumer = await self._client.consumer(MESSAGES, start="end", trouble_timeout=math.inf)
        for topic, partition in self._consumer.assignment:
            self._ensure_partition(partition)
            self.ends[partition] = self.stored[partition] = self._consumer.position(topic, partition)

    async def open_for_writing(self) -> None:
        """Only learn the number of partitions, for a hub that may not read."""
        self._is_read = False
        self._ensure_partition(len((await find_topic(self._client, MESSAGES)).partitions) - 1)

    async def follow(self) -> None:
        """Dispatch each new batch, until the consumer is closed."""
        if not self._is_read:
            return
        async for whole in self._consumer.batches():
            self._ensure_partition(whole.partition)
            for batch in _split_batch(whole):
                await self._dispatch(batch)
                self.ends[batch.partition] = batch.next_offset
                self._cache_batch(batch)
                self._advanced.set()
                if batch.next_offset < whole.next_offset:
                    await asyncio.sleep(0)

    def _ensure_partition(self, partition: int) -> None:
        """Extend the per-partition lists to this partition. One that is added later is read from its
        beginning.
        """
        while len(self.ends) <= partition:
            self.ends.append(0)
            self.stored.append(0)
            self._recent.append(deque())

    def _cache_batch(self, batch: Batch) -> None:
        size = sum(map(len, filter(None, batch.values))) + RECORD_BYTES * len(batch)
        self._recent[batch.partition].append(batch)
        self._sizes.append((batch.partition, size))
        self._recent_bytes += size
        while self._recent_bytes > RECENT_BYTES_MAX and len(self._sizes) > 1:
            partition, size = self._sizes.popleft()
            self._recent[partition].popleft()
            self._recent_bytes -= size

    def record_acknowledged(self, partition: int, offset: int) -> None:
        """Note that the cluster has acknowledged a record at this offset."""
        self._ensure_partition(partition)
        self.stored[partition] = max(self.stored[partition], offset + 1)

    def current_offsets(self) -> tuple[int, ...]:
        """Return the offsets at which a new subscription begins: after everything acknowledged so far."""
        return tuple(map(max, self.ends, self.stored))

    def first_cached_offset(self, partition: int) -> int:
        """Return the offset from which a partition's records are in the cache."""
        recent = self._recent[partition]
        return recent[0].offsets[0] if recent else self.ends[partition]

    def cached_batch(self, partition: int, offset: int) -> Batch | None:
        """Return the cached batch that has this offset, or else the next one, or None."""
        recent = self._recent[partition]
        at = bisect_right(recent, offset, key=lambda batch: batch.next_offset)
        return recent[at] if at < len(recent) else None

    async def read_from_cluster(self, partition: int, offset: int) -> AsyncGenerator[Batch, None]:
        """Yield the batches of one partition, from an offset up to its present end."""
        consumer = await self._client.consumer(
            MESSAGES, partitions=[partition], start=offset, stop="end", buffer_bytes=1 << 20
        )
        try:
            async for batch in consumer.batches():
                yield batch
        finally:
            await consumer.close()

    def has_dispatched(self, partition: int, offset: int) -> bool:
        """Whether a partition has been dispatched up to this offset, or is not read at all."""
        return not self._is_read or partition >= len(self.ends) or self.ends[partition] >= offset

    async def wait_until_dispatched(self, partition: int, offset: int) -> None:
        """Wait briefly until a partition has been dispatched up to an offset that the cluster is known to
        have. The records are on their way, unless the last offsets hold no messages.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(PASSED_SECONDS):
                while not self.has_dispatched(partition, offset):
                    self._advanced.clear()
                    await self._advanced.wait()


def _split_batch(batch: Batch) -> Iterator[Batch]:
    """Split a batch into pieces, between which other tasks run, since each message may fan out widely."""
    if len(batch) <= PART_RECORDS:
        yield batch
        return
    for start in range(0, len(batch), PART_RECORDS):
        stop = start + PART_RECORDS
        yield batch.slice(start, stop, batch.offsets[stop] if stop < len(batch) else batch.next_offset)


def messages_of(
    batch: Batch, wanted: Callable[[str], Any], but: tuple[str, bytes] | None = None
) -> Iterator[tuple[Message, Any]]:
    """Yield each message of a batch with what `wanted` returns for its topic, unless that is empty. Messages
    with the header `but` are skipped.
    """
    for index, key in enumerate(batch.keys):
        if key is None or len(key) > BYTES_MAX:
            continue  # another program wrote a key that is not an MQTT topic
        try:
            topic = key.decode()
        except UnicodeDecodeError:
            continue
        found = wanted(topic)
        if not found or not is_topic(topic):
            continue
        headers = batch.headers[index].multi_items()
        if but is None or but not in headers:
            message = message_of(
                topic,
                batch.values[index],
                headers,
                at_ms=batch.timestamps[index],
                partition=batch.partition,
                offset=batch.offsets[index],
            )
            yield message, found
