"""Reads what a mirror has staged in `__standby`, for itself and for the leaders of other topics (rule M2).

Only committed records are read. The leader of a topic's partition fetches its batches from the leader of
`__standby`, so that they cross the link between the clusters only once.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Final, NamedTuple

from crc32c import crc32c

from millpond.wire.errors import (
    BrokerNotReady,
    CorruptBatch,
    InvalidRequest,
    MillpondError,
    OffsetOutOfRange,
    UnknownTopic,
)
from millpond.wire.records.batch import decode_batch
from millpond.wire.records.copied_batches import parts_of
from millpond.wire.records.header import HEADER_BYTES, parse_header
from millpond.wire.standby import RECORDS_PARTITION, STANDBY_TOPIC
from millpond_broker.core.metadata.results import Refused
from millpond_broker.core.replication.leader import Acks
from millpond_broker.metadata.proposer import Proposing
from millpond_broker.peers.control_messages import Coordinated, Reply, StagedQuery
from millpond_broker.peers.others import OtherBrokers
from millpond_broker.replication.partition import Partition, WaitingCaller
from millpond_broker.replication.replica_manager import ReplicaManager

PIECE_BYTES: Final = 4 << 20
"""The most bytes that one answer of another broker has."""
PIECES_AT_ONCE: Final = 4
"""How many pieces this broker fetches at a time. Together they fit into the buffer of one link."""
KEPT_BYTES_MAX: Final = 32 << 20
"""The memory for the values that were read last. One value has the batches of many partitions."""
KEPT_SECONDS: Final = 2.0
"""How long those values are kept."""


class StagedRecord(NamedTuple):
    """A record of `__standby`."""

    key: bytes
    value: bytes


class StagedBatches(NamedTuple):
    """Where batches of the source lie in the value of the record at `offset`, and their CRC-32C."""

    offset: int
    at: int
    size: int
    crc: int
    end: int
    """Batches that reach beyond this offset of their own partition are not wanted."""


class Staging:
    """Reads `__standby`. Its methods raise UnknownTopic unless the cluster is a standby."""

    def __init__(
        self, metadata: Proposing, partitions: ReplicaManager, others: OtherBrokers, *, broker_id: int
    ) -> None:
        self._metadata = metadata
        self._partitions = partitions
        self._others = others
        self._broker_id = broker_id
        self._fetching = asyncio.Semaphore(PIECES_AT_ONCE)
        self._kept: dict[tuple[object, int], bytes] = {}
        """Values of the partition for records, by leadership and offset, oldest first."""

    def _topic_id(self) -> bytes:
        image = self._metadata.image
        if not image.role.is_standby:
            raise UnknownTopic(topic=STANDBY_TOPIC)
        if image.role.staging_id not in image.topics:
            raise BrokerNotReady(reason=f"{STANDBY_TOPIC} is being created")
        return image.role.staging_id

    def partition(self, number: int) -> Partition:
        """Return a partition of `__standby`. Raises as `ReplicaManager.find`."""
        return self._partitions.find(self._topic_id(), number)

    # --- for the mirror -------------------------------------------------------------------------------

    async def read(self, number: int, offset: int | None) -> StagedRecord | None:
        """Return a record of a partition that this broker leads, once the log is committed to its end.

        Without an offset, return the last record, or None if there is none. The caller sets the time-out.
        Raises OffsetOutOfRange, NotEnoughReplicas, and as `Partition.read`.
        """
        partition = self.partition(number)
        log, leader = partition.leading()
        end = log.log_end
        await partition.confirm_leadership()  # a successor may have later records
        committed = WaitingCaller(asyncio.get_running_loop().create_future())
        if partition.leader is leader and not leader.wait(end, Acks.ALL, committed):
            await committed.done
        if offset is None:
            return await read_last(partition)
        return await _read_record(partition, offset)

    # --- for the leaders of other topics --------------------------------------------------------------

    async def parts(self, staged: StagedBatches, log_end: int) -> Iterator[bytes]:
        """Return the staged batches from `log_end` on, as runs that a restore can append.

        Raises CorruptBatch, OffsetOutOfRange, InvalidRequest, and BrokerNotReady if the leader of
        `__standby` cannot answer now.
        """
        pieces = []
        for at in range(staged.at, staged.at + staged.size, PIECE_BYTES):
            size = min(PIECE_BYTES, staged.at + staged.size - at)
            pieces.append(await self._fetch(StagedQuery(self._topic_id(), staged.offset, at, size)))
        data = b"".join(pieces)
        if crc32c(data) != staged.crc:
            raise CorruptBatch(
                reason=f"the batches at offset {staged.offset} of {STANDBY_TOPIC} have changed"
            )
        return (part.data for part in parts_of(_batches_before(data, staged.end), log_end))

    async def _fetch(self, query: StagedQuery) -> bytes:
        leader = self._metadata.image.topics[query.topic_id].partitions[RECORDS_PARTITION].leader
        if leader is None:
            raise BrokerNotReady(reason=f"{STANDBY_TOPIC}-{RECORDS_PARTITION} has no leader now")
        try:
            async with self._fetching:
                if leader == self._broker_id:
                    return await self._serve(query)
                return await self._others.ask(leader, query)
        except MillpondError as error:
            # The caller would take NotLeader or UnknownTopic for news about the partition that it restores.
            if error.retriable or isinstance(error, UnknownTopic):
                raise BrokerNotReady(reason=f"{STANDBY_TOPIC} cannot be read now: {error}") from None
            raise

    async def answer(self, query: StagedQuery) -> Reply:
        """Serve the request of a leader on another broker."""
        try:
            return Coordinated(await self._serve(query))
        except MillpondError as error:
            return Coordinated(b"", Refused.of(error))

    async def _serve(self, query: StagedQuery) -> bytes:
        partition = self._partitions.find(query.topic_id, RECORDS_PARTITION)
        _, leader = partition.leading()
        place = leader, query.offset
        value = self._kept.get(place)
        if value is None:
            value = (await _read_record(partition, query.offset)).value
            self._keep(place, value)
        if query.at + query.size > len(value):
            raise InvalidRequest(
                reason=f"offset {query.offset} of {STANDBY_TOPIC} has only {len(value)} bytes"
            )
        return value[query.at : query.at + query.size]

    def _keep(self, place: tuple[object, int], value: bytes) -> None:
        self._kept[place] = value
        asyncio.get_running_loop().call_later(KEPT_SECONDS, self._kept.pop, place, None)
        while sum(map(len, self._kept.values())) > KEPT_BYTES_MAX:
            del self._kept[next(iter(self._kept))]


async def read_last(partition: Partition) -> StagedRecord | None:
    """Return the last committed record of a partition, or None. Raises as `Partition.offsets`."""
    while True:
        bounds, _ = partition.offsets(None)
        if bounds.high_watermark <= bounds.log_start:
            return None
        try:
            return await _read_record(partition, bounds.high_watermark - 1)
        except OffsetOutOfRange:
            was_trimmed_meanwhile = partition.bounds().log_start > bounds.log_start
            if not was_trimmed_meanwhile:
                raise


async def _read_record(partition: Partition, offset: int) -> StagedRecord:
    _check_committed(partition, offset)
    await partition.preloader.wait(offset)
    _check_committed(partition, offset)
    for stored in partition.read(offset, 1):
        records = decode_batch(stored.batch)
        if list(records.offsets) == [offset]:
            key = None if records.keys is None else records.keys[0]
            return StagedRecord(key or b"", records.values[0] or b"")
    raise CorruptBatch(reason=f"{partition.name} has no batch with a single record at offset {offset}")


def _check_committed(partition: Partition, offset: int) -> None:
    topic, number = partition.name
    log_start, high_watermark, log_end = partition.bounds()
    if not log_start <= offset < log_end:
        raise OffsetOutOfRange(
            topic=topic, partition=number, offset=offset, log_start=log_start, log_end=log_end
        )
    if offset >= high_watermark:
        raise BrokerNotReady(reason=f"offset {offset} of {topic}-{number} is not known to be committed yet")


def _batches_before(data: bytes, end: int) -> bytes:
    """Return the first batches, up to the last one that does not reach beyond offset `end`."""
    at = 0
    while at < len(data):
        header = parse_header(data, at)
        if header.next_offset > end:
            break
        at += max(header.size_bytes, HEADER_BYTES)
    return data[:at]
