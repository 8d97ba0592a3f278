"""The log of messages with QoS 1 and 2, `mqtt.messages`. A session pool reads it once for all its clients.

A new leader may lack the last records of a partition, and then gives their offsets to new records (rule 3).
So before the first batch of a new leader epoch is dispatched, all offsets in the pool's memory are *cut* back
to where that batch begins. Offsets in the table of sessions are stored together with the pool's `epochs`, so
that they can be cut when the session is resumed. Epochs count only in the log with the same `id`: a copy in a
standby, or from a backup, has the same offsets and other epochs (rule M6).

`session_pool` owns the `Log`. `catching_up` replays from it, and `sessions.table` checks stored offsets
against it.
"""

from __future__ import annotations

import asyncio
import math
import time
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

import millpond
from millpond import Ack, TopicPartition
from millpond.errors import OffsetOutOfRange
from millpond.gateways import epoch_end, find_topic, known_end, lineage_of, position_epoch, topic_mark_of
from millpond_gateway.mqtt.messages import Message, message_of
from millpond_gateway.mqtt.routing.filters import BYTES_MAX, is_topic
from millpond_gateway.mqtt.routing.lag import DeliveryLag

MESSAGES: Final = "mqtt.messages"
PARTITIONS: Final = 8
RECENT_BYTES_MAX: Final = 32 << 20
"""The size of the cache of recent batches, for clients that were offline for a moment."""
PART_RECORDS: Final = 200
"""Larger batches are dispatched in parts of this many records."""
TURN_SECONDS_MAX: Final = 0.2
"""The longest that dispatching goes on before other tasks run."""
PASSED_SECONDS: Final = 2.0
"""How long `wait_until_dispatched` waits at most."""
RECORD_BYTES: Final = 200
"""The approximate memory that a record takes in addition to its value."""
BATCH_BYTES: Final = 1800
"""The same for a batch. Slow devices make a batch for each message, so this is most of their cache."""
NO_EPOCH: Final = -1
EPOCH_ENDS_MAX: Final = 1000
"""How many ends of earlier leader epochs are remembered. A forgotten one is looked up in the
cluster again.
"""

Batch = Any
"""A RecordBatch of the SDK."""
Dispatch = Callable[[Batch], Awaitable[int | None]]
"""Offers a batch's messages to clients. It waits only before the first record. If a later message must wait,
it stops there and returns that message's offset.
"""


class Log:
    """Reads new records of `mqtt.messages`, and caches the recent ones.

    `dispatch` gets the batches of each partition in order. It must not await anything once it has begun to
    offer a batch's messages to clients.

    `on_cut` gets a partition and an offset. Whoever holds offsets from there on must forget them, because
    their records may be lost.
    """

    def __init__(
        self,
        client: millpond.Client,
        dispatch: Dispatch,
        on_cut: Callable[[int, int], None],
    ) -> None:
        self._client = client
        self._dispatch = dispatch
        self._on_cut = on_cut
        self.id = ""
        """The topic's mark; empty if this pool does not read the log."""
        self._first_ends: dict[int, int] = {}
        """By partition, where the log ended when this pool opened it."""
        self.ends: list[int] = []
        """For each partition the offset after the last record that was dispatched."""
        self.stored: list[int] = []
        """For each partition the offset after the last record that this pool knows to be acknowledged."""
        self.epochs: list[int] = []
        """For each partition, the leader epoch in which the offsets in the pool's memory are valid."""
        self._resumed_to: dict[int, int] = {}
        """By partition, the highest offset in any session that was resumed here since the last change of
        leader.
        """
        self._new_epoch_at_ms: dict[int, int] = {}
        """By partition, when this pool saw the present leader epoch begin."""
        self._epoch_ends: dict[tuple[int, int], int] = {}
        """By partition and earlier leader epoch, the offset at which that epoch ends."""
        self._asking = asyncio.Lock()
        self._awaited_in_vain: dict[int, int] = {}
        """By partition, the highest offset for which `wait_for_mark` has timed out."""
        self._recent: list[deque[Batch]] = []
        self._sizes: deque[tuple[int, int]] = deque()
        """Partition and size of each recent batch, the oldest first."""
        self._recent_bytes = 0
        self._advanced = asyncio.Event()
        self.lag: Final = DeliveryLag()
        self._is_read = True
        """Whether this pool reads the log. False after `open_for_writing`."""

    async def open(self) -> None:
        """Start reading at the end of the log."""
        self._consumer = await self._client.consumer(
            MESSAGES, start="end", on_gap="warn", trouble_timeout=math.inf
        )
        for topic, partition in self._consumer.assignment:
            self._ensure_partition(partition)
            self.ends[partition] = self.stored[partition] = self._consumer.position(topic, partition)
            self.epochs[partition] = self._consumer_epoch(partition)
        self._first_ends = dict(enumerate(self.ends))
        self.id = str(topic_mark_of((await find_topic(self._client, MESSAGES)).topic_id))

    def _consumer_epoch(self, partition: int) -> int:
        epoch = position_epoch(self._consumer, TopicPartition(MESSAGES, partition))
        return NO_EPOCH if epoch is None else epoch

    async def open_for_writing(self) -> None:
        """Only learn the number of partitions, for a pool that may not read."""
        self._is_read = False
        self._ensure_partition(len((await find_topic(self._client, MESSAGES)).partitions) - 1)

    async def follow(self) -> None:
        """Dispatch each new batch, until the consumer is closed.

        After other tasks have run, it continues for as long as they took. With one part for each iteration of
        the event loop, a few hundred publishers would store far more than is dispatched.
        """
        if not self._is_read:
            return
        now = asyncio.get_running_loop().time
        yield_at = 0.0
        async for whole in self._consumer.batches():
            self._ensure_partition(whole.partition)
            epoch = self._consumer_epoch(whole.partition)
            if epoch != self.epochs[whole.partition]:
                start = whole.offsets[0] if len(whole) else whole.next_offset
                self._begin_epoch(whole.partition, epoch, start)
            for batch in _split_batch(whole):
                self.lag.record_dispatch(batch.partition, batch.next_offset - 1, now(), self._known_ends)
                async for part in dispatch_in_parts(batch, self._dispatch):
                    self.ends[part.partition] = part.next_offset
                    self._cache_batch(part)
                    self._advanced.set()
                if batch.next_offset < whole.next_offset and (paused_at := now()) >= yield_at:
                    await asyncio.sleep(0)
                    yield_at = now() + min(now() - paused_at, TURN_SECONDS_MAX)

    def _known_ends(self) -> list[int]:
        return [
            max(stored, known_end(self._consumer, TopicPartition(MESSAGES, partition)))
            for partition, stored in enumerate(self.stored)
        ]

    def _begin_epoch(self, partition: int, epoch: int, start: int) -> None:
        """Note that a partition goes on at `start` with a new leader, and cut the offsets beyond that."""
        in_use = max(self.ends[partition], self.stored[partition], self._resumed_to.pop(partition, 0))
        for (number, earlier), end in self._epoch_ends.items():
            if number == partition:
                self._epoch_ends[number, earlier] = min(end, start)
        self._remember_epoch_end(partition, self.epochs[partition], start)
        self.epochs[partition] = epoch
        self.lag.forget_ends()
        self._new_epoch_at_ms[partition] = time.time_ns() // 1_000_000
        self._awaited_in_vain.pop(partition, None)
        if self.ends[partition] > start:
            self.ends[partition] = start
            self._drop_cached(partition)
        self.stored[partition] = min(self.stored[partition], start)
        if in_use > start:
            self._on_cut(partition, start)

    def _remember_epoch_end(self, partition: int, epoch: int, end: int) -> None:
        if len(self._epoch_ends) >= EPOCH_ENDS_MAX:
            self._epoch_ends.clear()
        self._epoch_ends[partition, epoch] = end

    async def ends_of_epochs(self, epochs: Sequence[int], log_id: str) -> dict[int, int]:
        """Return, by partition, the offset up to which offsets that were stored with these leader epochs are
        still valid. `log_id` is the `id` that was stored with them, if any. Raises MillpondError.

        Only epochs before the pool's own are looked up. For any other epoch, the pool has not read the
        beginning of the next epoch yet, and will cut the offsets when it does.
        """
        is_copy = bool(log_id) and log_id != self.id
        if is_copy:
            return await self._ends_of_copy(log_id)
        found = {}
        for partition, (epoch, own) in enumerate(zip(epochs, self.epochs, strict=False)):
            if NO_EPOCH < epoch < own:
                found[partition] = await self._end_of_epoch(partition, epoch)
        return found

    async def _ends_of_copy(self, log_id: str) -> dict[int, int]:
        """Return, by partition, up to where this log has the records of another one."""
        topic = await find_topic(self._client, MESSAGES)
        ends = dict(self._first_ends)  # any copy was complete before this pool opened it
        for origin in lineage_of(topic.topic_id, topic.config).origins:
            if str(origin.mark) == log_id:
                ends |= enumerate(map(min, origin.ends, self._first_ends.values()))
        return ends

    async def _end_of_epoch(self, partition: int, epoch: int) -> int:
        while (end := self._epoch_ends.get((partition, epoch))) is None:
            async with self._asking:  # clients that return together share one request
                if (partition, epoch) not in self._epoch_ends:
                    own = self.epochs[partition]
                    end = await epoch_end(self._client, TopicPartition(MESSAGES, partition), epoch)
                    if own == self.epochs[partition]:  # otherwise a former leader may have answered
                        self._remember_epoch_end(partition, epoch, end)
        return end

    def record_resumed(self, offsets: Mapping[int, int]) -> None:
        """Note the highest offsets of a session that is resumed here, so that a change of leader cuts them
        too. They may be beyond what this pool has read.
        """
        for partition, offset in offsets.items():
            self._resumed_to[partition] = max(offset, self._resumed_to.get(partition, 0))

    def _ensure_partition(self, partition: int) -> None:
        """Extend the per-partition lists to this partition. A partition that is added to the topic later is
        read from its beginning.
        """
        while len(self.ends) <= partition:
            self.ends.append(0)
            self.stored.append(0)
            self.epochs.append(NO_EPOCH)
            self._recent.append(deque())
            self.lag.forget_ends()

    def _cache_batch(self, batch: Batch) -> None:
        size = BATCH_BYTES + sum(map(len, filter(None, batch.values))) + RECORD_BYTES * len(batch)
        self._recent[batch.partition].append(batch)
        self._sizes.append((batch.partition, size))
        self._recent_bytes += size
        while self._recent_bytes > RECENT_BYTES_MAX and len(self._sizes) > 1:
            partition, size = self._sizes.popleft()
            self._recent[partition].popleft()
            self._recent_bytes -= size

    def _drop_cached(self, partition: int) -> None:
        self._recent[partition].clear()
        self._sizes = deque(each for each in self._sizes if each[0] != partition)
        self._recent_bytes = sum(size for _, size in self._sizes)

    def record_acknowledged(self, ack: Ack) -> None:
        """Note that the cluster has acknowledged a record. A record from before the last change of leader is
        ignored, because it may be lost and its offset reused.
        """
        self._ensure_partition(ack.partition)
        if ack.timestamp > self._new_epoch_at_ms.get(ack.partition, 0):
            self.stored[ack.partition] = max(self.stored[ack.partition], ack.offset + 1)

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
        try:
            consumer = await self._client.consumer(
                MESSAGES,
                partitions=[partition],
                start=offset,
                stop="end",
                on_gap="warn",
                buffer_bytes=1 << 20,
            )
        except OffsetOutOfRange as error:
            if error.offset <= error.log_end:
                raise
            return  # these records are lost; the pool learns that when it reads the next record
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

    async def wait_for_mark(self, partition: int, offset: int) -> None:
        """Like `wait_until_dispatched`, but never wait again for an offset after a time-out. Its record may
        be lost, and any number of later messages may name it, each of which would wait in vain.
        """
        if offset > self._awaited_in_vain.get(partition, 0):
            await self.wait_until_dispatched(partition, offset)
            if not self.has_dispatched(partition, offset):
                self._awaited_in_vain[partition] = offset


async def dispatch_in_parts(batch: Batch, dispatch: Dispatch) -> AsyncGenerator[Batch, None]:
    """Dispatch a batch, and yield each part once it has been dispatched.

    A message may wait for one on the other path, which in turn waits for an earlier message of this batch. So
    the caller must record each part before the next one waits.
    """
    while (offset := await dispatch(batch)) is not None:
        at = bisect_left(batch.offsets, offset)
        yield batch.slice(0, at, offset)
        batch = batch.slice(at, len(batch), batch.next_offset)
    yield batch


def _split_batch(batch: Batch) -> Iterator[Batch]:
    """Split a batch into parts. Other tasks run between the parts, since each message may have many
    subscribers.
    """
    if len(batch) <= PART_RECORDS:
        yield batch
        return
    for start in range(0, len(batch), PART_RECORDS):
        stop = start + PART_RECORDS
        yield batch.slice(start, stop, batch.offsets[stop] if stop < len(batch) else batch.next_offset)


def messages_of(
    batch: Batch, wanted: Callable[[str], Any], but: tuple[str, bytes] | None = None
) -> Iterator[tuple[Message, Any]]:
    """Yield each message of a batch, together with the result of `wanted(topic)`. A message is skipped if
    that result is empty or false, or if it has the header `but`, given as name and value.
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
