"""Reads encoded batches for gateways, from the partitions that their clients ask for.

A Kafka client polls with one request after another. A `BatchReader` keeps fetch streams open between these
requests, and buffers what arrives. The Kafka gateway makes one with `millpond.gateways.batch_reader`.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Final, NamedTuple

from millpond._core.cluster_view import ClusterView
from millpond._core.gateways.partition_fetcher import PartitionFetcher
from millpond._transport.connection.connection import Connection
from millpond._transport.consumer.stream import FetchStreams
from millpond.wire.errors import ClientClosed, MillpondError, UnknownPartition, UnknownTopic
from millpond.wire.records.batch import Batch
from millpond.wire.records.record import TopicPartition

UNWANTED_SECONDS: Final = 10.0
"""A partition that has not been requested for this long is no longer read."""
BOUNDS_SECONDS: Final = 1.0
"""How long to wait for the ends of a log that are not known yet."""


class Read(NamedTuple):
    """The result of reading one partition. The bounds of its log are -1 while they are unknown."""

    batches: list[Batch]
    log_start: int
    high_watermark: int
    error: MillpondError | None = None
    ends: tuple[int, int] | None = None
    """The last stable offset and the high watermark, both, whichever of them the reader stops at. None unless
    the reader takes batches as they are stored (`is_as_stored`), and the broker can send them so.
    """
    aborted: Collection[int] = ()
    """The base offsets of the aborted batches among `batches`, for a reader that stops at the last stable
    offset.
    """


class BatchReader:
    """Serves the repeated fetch requests of one gateway client. It closes with its connection."""

    def __init__(
        self,
        connection: Connection,
        *,
        buffer_bytes: int,
        is_uncommitted: bool,
        is_as_stored: bool = False,
        rack: str = "",
    ) -> None:
        self._connection = connection
        self._loop = asyncio.get_running_loop()
        self._fetcher = PartitionFetcher(
            buffer_bytes=buffer_bytes, jitter=random.random, skips_holes=is_as_stored, rack=rack
        )
        self._ready = asyncio.Event()
        self._fetching = FetchStreams(
            connection,
            self._fetcher,
            self._forget_deleted_topics,
            self._ready.set,
            is_uncommitted=is_uncommitted,
            is_as_stored=is_as_stored,
        )
        self._fetching.start()
        self._is_closed = False
        connection.adopt(self)

    def _forget_deleted_topics(self, view: ClusterView) -> None:
        """Forget topics that were deleted."""
        for key, cursor in list(self._fetcher.cursors.items()):
            topic = view.topics.get(key.topic)
            if topic is None or topic.topic_id != cursor.topic_id:
                self._fetcher.remove(key)

    async def read(
        self,
        wanted: Mapping[TopicPartition, tuple[int, int]],
        *,
        bytes_min: int,
        bytes_max: int,
        wait_s: float,
        epochs: Mapping[TopicPartition, int] | None = None,
    ) -> dict[TopicPartition, Read]:
        """Read partitions. `wanted` maps each to its offset and its limit in bytes.

        This waits up to `wait_s` until `bytes_min` are there in total, or a partition has an error. The first
        batch is returned whatever its size. `epochs` has the leader epochs that the gateway's client has
        heard of.
        """
        found: dict[TopicPartition, Read] = {}
        now = self._loop.time()
        is_new = False
        buffered = self._fetcher.buffer.bytes
        for key, (offset, _) in wanted.items():
            epoch = None if epochs is None else epochs[key]
            try:
                is_new |= self._fetcher.want(key, self._topic_id(key), offset, now, epoch)
            except MillpondError as error:
                found[key] = Read([], -1, -1, error)
        self._fetcher.drop_unwanted(wanted, now - UNWANTED_SECONDS)
        if self._fetcher.buffer.bytes < buffered:
            self._fetching.handed_out()  # dropped batches have freed room, for which leaders may be waiting
        if is_new:
            self._fetching.moved()
        keys = [key for key in wanted if key not in found]
        await self._wait_for_data(keys, bytes_min, now + (0.0 if found else wait_s))
        for key in keys:
            found[key] = read = self._take_batches(key, min(wanted[key][1], bytes_max))
            bytes_max -= sum(len(batch.data) for batch in read.batches)
            if bytes_max <= 0:
                break
        if self._fetcher.replan:
            self._fetcher.replan = False
            self._fetching.moved()
        else:
            self._fetching.handed_out()
        # Partitions for which `bytes_max` left no room still get the bounds of their logs.
        for key in keys:
            if key not in found:
                found[key] = self._result_with_bounds(key, [])
        return found

    def _topic_id(self, key: TopicPartition) -> bytes:
        topic = self._connection.view.topics.get(key.topic)
        if topic is None:
            raise UnknownTopic(topic=key.topic)
        if not 0 <= key.partition < len(topic.partitions):
            raise UnknownPartition(topic=key.topic, partition=key.partition, partitions=len(topic.partitions))
        return topic.topic_id

    async def _wait_for_data(self, keys: Collection[TopicPartition], bytes_min: int, until: float) -> None:
        """Wait for `bytes_min`, an error, or the time `until`; a little longer while log ends are unknown."""
        bounds_until = self._loop.time() + BOUNDS_SECONDS
        while not self._is_closed and self._fetcher.buffer.failed is None:
            self._ready.clear()
            sizes = [self._fetcher.ready_bytes(key) for key in keys]
            if None in sizes or sum(size or 0 for size in sizes) >= max(bytes_min, 1):
                return
            deadline = until
            if not all(self._is_log_end_known(key) for key in keys):
                deadline = max(deadline, bounds_until)
            if self._loop.time() >= deadline:
                return
            with suppress(TimeoutError):
                async with asyncio.timeout_at(deadline):
                    await self._ready.wait()

    def _is_log_end_known(self, key: TopicPartition) -> bool:
        cursor = self._fetcher.cursors.get(key)
        return cursor is None or cursor.high_watermark >= 0

    def _take_batches(self, key: TopicPartition, bytes_max: int) -> Read:
        if self._is_closed:
            raise ClientClosed(what="reader")
        if (failed := self._fetcher.buffer.failed) is not None:
            raise failed
        if key not in self._fetcher.cursors:
            return Read([], -1, -1, UnknownTopic(topic=key.topic))
        try:
            aborted: set[int] = set()
            batches = self._fetcher.take(key, bytes_max, aborted)
            return self._result_with_bounds(key, batches, aborted=aborted)
        except MillpondError as error:
            return self._result_with_bounds(key, [], error)

    def _result_with_bounds(
        self,
        key: TopicPartition,
        batches: list[Batch],
        error: MillpondError | None = None,
        aborted: Collection[int] = (),
    ) -> Read:
        cursor = self._fetcher.cursors.get(key)
        if cursor is None:
            return Read(batches, -1, -1, error)
        # A failure to fetch is reported only while the end of the log is still unknown.
        if not batches and error is None and cursor.last_error is not None and cursor.high_watermark < 0:
            error = cursor.last_error
        return Read(batches, cursor.log_start, cursor.high_watermark, error, cursor.ends, aborted)

    async def close(self, timeout: float | None = None) -> None:
        """Close the fetch streams and drop the buffered batches."""
        if self._is_closed:
            return
        self._is_closed = True
        self._ready.set()
        self._connection.release(self)
        try:
            await self._fetching.close(timeout)
        finally:
            self._fetcher.clear()
