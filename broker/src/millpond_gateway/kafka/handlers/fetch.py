"""Fetch: returns the records of the partitions that a client asks for.

A client's next request mostly asks for the records that follow, so `read_ahead` fetches them early.

A client that names an outdated leader epoch gets no records, as with Kafka. It then asks where its own epoch
ends, and so learns whether the new leader has lost records that it has already read (rule 3).

A client that names its rack is redirected to a gateway in that rack, which reads from the replica in the same
rack.

A gateway without a rack uses an in-sync replica in the consumer's rack. It reads from the leader if the rack
has no in-sync replica, for 30 seconds after that replica has failed, and until the leader has confirmed the
consumer's position.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Mapping
from functools import partial
from typing import Any, Final

from kio.schema.errors import ErrorCode

import millpond
from millpond import TopicPartition
from millpond.errors import CorruptBatch, FencedEpoch, MillpondError, OffsetOutOfRange, UnsupportedFormat
from millpond.gateways import (
    Batch,
    BatchReader,
    ClusterView,
    OffsetAnswer,
    Question,
    Read,
    ask_offsets,
    declared_body_bytes,
    view_of,
)
from millpond_gateway.kafka.calls import KafkaCall
from millpond_gateway.kafka.handlers.fetch_sessions import NONE as NO_SESSION
from millpond_gateway.kafka.handlers.fetch_sessions import (
    KafkaFetchSession,
    PartitionKey,
    SessionError,
    Sessions,
    requested_partitions,
)
from millpond_gateway.kafka.handlers.metadata import TopicIds, replica_gateways
from millpond_gateway.kafka.handlers.read_ahead import ReadAhead
from millpond_gateway.kafka.large import LargeWork, TimeSlice
from millpond_gateway.kafka.protocol.errors import NONE, code_of, explained
from millpond_gateway.kafka.protocol.fetched import MARKERS_VERSION, FetchedRecords
from millpond_gateway.kafka.protocol.messages import NO_TIME
from millpond_gateway.kafka.protocol.records import is_large
from millpond_gateway.shared.budget import ALLOWANCE_BYTES

WAIT_SECONDS_MAX: Final = 30.0
"""The longest time that a client can ask to wait for."""
ANSWER_BYTES_MAX: Final = 16 << 20
"""The largest answer, whatever a client asks for. A single batch may exceed it."""
UNPACKED_BYTES_MAX: Final = 32 << 20
"""An answer gets no further batch once this many bytes were unpacked for it. That bounds the time that it
takes.
"""
GROWTH_BYTES_MAX: Final = 4 << 20
"""An answer gets no further batch once its batches have grown by this many bytes in Kafka's format. That
bounds its memory.
"""
ASK_SECONDS: Final = 1.0
"""How long a leader may take to tell where a log ends."""
UNCOMMITTED: Final = 0
"""Kafka's isolation level `read_uncommitted`."""
IDS_VERSION: Final = 13
"""From this version on topics have ids in place of names."""
ZSTD_VERSION: Final = 10
"""The first version of Fetch whose clients know zstd. Older clients get LZ4 instead."""
NO_EPOCH: Final = -1
NO_REPLICA: Final = -1


class _Conversion:
    """Converts the batches of one answer to Kafka's format. Batches that do not fit are read again for the
    client's next request.
    """

    def __init__(self, large: LargeWork) -> None:
        self._large = large
        self._time_slice = TimeSlice()
        self._unpacked_bytes = 0
        self._growth_bytes = 0

    @property
    def is_full(self) -> bool:
        """Whether the answer takes no further batch."""
        return self._unpacked_bytes >= UNPACKED_BYTES_MAX or self._growth_bytes >= GROWTH_BYTES_MAX

    async def add(self, read: Read, converted: FetchedRecords) -> MillpondError | None:
        """Convert a partition's batches, as long as the answer has room. At a batch that cannot be read, stop
        and return its error.
        """
        for batch in read.batches:
            if self.is_full:
                break
            add = partial(converted.add, batch, is_aborted=batch.header.base_offset in read.aborted)
            try:
                size = await self._large.run(add) if is_large(batch) else add()
            except (CorruptBatch, UnsupportedFormat) as error:
                return error
            if batch.header.record_count:
                self._unpacked_bytes += declared_body_bytes(batch)
                self._growth_bytes += size - len(batch.data)
            await self._time_slice.give_way()
        return None


async def fetch(call: KafkaCall) -> Any:
    """Fetch: return records, after waiting for some as long as the client allows."""
    request = call.request
    types = call.types
    try:
        session = call.caller.part(Sessions).apply_request(request)
    except SessionError as error:
        return types.error_response(error.code)
    partitions = requested_partitions(request.topics) if session is None else session.partitions
    client = await call.caller.cluster.client()
    names = call.gateway.part(TopicIds).of(client) if call.version >= IDS_VERSION else None
    keys = {
        place: TopicPartition(name, place.partition)
        for place in partitions
        if (name := place.topic if names is None else names.get(place.topic)) is not None
    }
    epochs = {
        key: getattr(partitions[place], "current_leader_epoch", NO_EPOCH) for place, key in keys.items()
    }
    nearer = _nearer_gateways(call, view_of(client), keys)
    found = {keys[place]: Read([], -1, -1) for place in nearer}
    await _add_unknown_ends(client, found)
    # An offset outside the log is not redirected, but refused here. If the other gateway refused it,
    # librdkafka would only come back to this one.
    nearer = {
        place: gateway_id
        for place, gateway_id in nearer.items()
        if _is_within_log(partitions[place].fetch_offset, found[keys[place]])
    }
    wanted = {
        key: (partitions[place].fetch_offset, partitions[place].partition_max_bytes)
        for place, key in keys.items()
        if place not in nearer
    }
    wait_s = min(max(request.max_wait.total_seconds(), 0.0), WAIT_SECONDS_MAX)
    if nearer or any(_fence(client, key, epoch, []) for key, epoch in epochs.items()):
        wait_s = 0.0
    if wanted:
        found |= await _read(call, client, wanted, epochs, wait_s)
    for key, epoch in epochs.items():
        if (refusal := _fence(client, key, epoch, found[key].batches)) is not None:
            found[key] = Read([], -1, -1, refusal)
    await _add_unknown_ends(client, found)
    topics: dict[Any, list[Any]] = {}
    conversion = _Conversion(call.gateway.large)
    for place in list(partitions):
        read = found[keys[place]] if place in keys else None
        # Without batches the partition keeps its place in the session, and so is served first next time.
        if read is not None and conversion.is_full:
            read = read._replace(batches=[])
        if session is None or place in nearer or _has_changed(session, place, read):
            offset = partitions[place].fetch_offset
            topics.setdefault(place.topic, []).append(
                await _partition_response(
                    call, place.partition, offset, read, conversion, nearer_id=nearer.get(place, NO_REPLICA)
                )
            )
    return types.FetchResponse(
        throttle_time=NO_TIME,
        error_code=NONE,
        session_id=NO_SESSION if session is None else session.id,
        responses=tuple(
            types.FetchableTopicResponse(topic=topic, topic_id=topic, partitions=tuple(parts))
            for topic, parts in topics.items()
        ),
    )


async def _read(
    call: KafkaCall,
    client: millpond.Client,
    wanted: Mapping[TopicPartition, tuple[int, int]],
    epochs: Mapping[TopicPartition, int],
    wait_s: float,
) -> dict[TopicPartition, Read]:
    """Read the partitions, each from its offset and up to its limit in bytes, as the budget allows."""
    request = call.request
    is_uncommitted = request.isolation_level == UNCOMMITTED
    ahead = call.caller.part(ReadAhead)

    def has_more(found: Mapping[TopicPartition, Read]) -> bool:
        for key, read in found.items():
            stable_end, end = _ends_of(read)
            next_offset = read.batches[-1].header.next_offset if read.batches else wanted[key][0]
            if read.error is None and read.log_start <= next_offset < (end if is_uncommitted else stable_end):
                return True
        return False

    def read_from(reader: BatchReader, left_s: float) -> Awaitable[dict[TopicPartition, Read]]:
        bytes_max = min(request.max_bytes, ANSWER_BYTES_MAX)
        bytes_min = 1 if ahead.is_behind else request.min_bytes
        return reader.read(wanted, bytes_min=bytes_min, bytes_max=bytes_max, wait_s=left_s, epochs=epochs)

    nothing = dict.fromkeys(wanted, Read([], -1, -1))
    if ahead.is_behind is None:  # even the smallest buffer would get a whole batch, so ask first
        await _add_unknown_ends(client, nothing)
        ahead.is_behind = has_more(nothing)
    now = asyncio.get_running_loop().time
    until = now() + wait_s
    rack = _rack_to_read_from(call)
    while True:
        was_behind = ahead.is_behind
        found = await ahead.read(
            client, read_from, wait_s=until - now(), is_uncommitted=is_uncommitted, rack=rack
        )
        if found is None:
            return nothing
        size = sum(len(batch.data) for read in found.values() for batch in read.batches)
        ahead.record_response(size, has_more=has_more(found))
        has_caught_up = was_behind and not ahead.is_behind
        # The small buffer could not hold a larger response while the client waits for the rest.
        is_short = size < min(request.min_bytes, ALLOWANCE_BYTES)
        has_failed = any(read.error is not None for read in found.values())
        if has_failed or now() >= until or not (has_caught_up and is_short):
            return found


def _rack_of_client(call: KafkaCall) -> str:
    """Return the client's `client.rack`, or an empty text. Older versions of Fetch have none."""
    return getattr(call.request, "rack_id", "")


def _rack_to_read_from(call: KafkaCall) -> str:
    """Return the rack whose replicas serve this client, or an empty text to read from the leaders.

    Records pass through this gateway. So for a client that names any rack, the gateway's own rack is used if
    it is known.
    """
    if not _rack_of_client(call):
        return ""
    return call.gateway.peers.own.rack or _rack_of_client(call)


def _nearer_gateways(
    call: KafkaCall, view: ClusterView, keys: Mapping[PartitionKey, TopicPartition]
) -> dict[PartitionKey, int]:
    """Return the ids of the gateways in the client's rack, for the partitions that it should read there."""
    rack = _rack_of_client(call)
    if not rack or rack == call.gateway.peers.own.rack:
        return {}
    nearer = {}
    for place, key in keys.items():
        topic = view.topics.get(key.topic)
        if topic is None or not 0 <= key.partition < len(topic.partitions):
            continue
        for peer in replica_gateways(call, view, key.topic, topic.partitions[key.partition]):
            if peer.rack == rack:
                nearer[place] = peer.id
    return nearer


def _is_within_log(offset: int, read: Read) -> bool:
    """Whether an offset is known to be between a log's start and its high watermark."""
    _, high_watermark = _ends_of(read)
    return read.log_start <= offset <= high_watermark


def _fence(
    client: millpond.Client, key: TopicPartition, epoch: int, batches: list[Batch]
) -> FencedEpoch | None:
    """Return the refusal for a client that names an outdated leader epoch, or None."""
    # The batches may have a newer leader epoch than the metadata.
    current = batches[-1].header.leader_epoch if batches else NO_EPOCH
    topic = view_of(client).topics.get(key.topic)
    if topic is not None and 0 <= key.partition < len(topic.partitions):
        current = max(current, topic.partitions[key.partition].leader_epoch)
    return FencedEpoch(epoch=epoch, current=current) if NO_EPOCH < epoch < current else None


async def _add_unknown_ends(client: millpond.Client, found: dict[TopicPartition, Read]) -> None:
    """Ask the leaders for the ends of those logs for which the reader has reported none. That happens, for
    instance, when other partitions have filled the reader's buffer.
    """
    topics = view_of(client).topics
    questions = [
        Question(topics[key.topic], key.partition, None, is_uncommitted=True)
        for key, read in found.items()
        if read.error is None and _ends_of(read)[1] < 0 and key.topic in topics
    ]
    if not questions:
        return
    for key, answer in (await ask_offsets(client, questions, ASK_SECONDS)).items():
        if isinstance(answer, OffsetAnswer):
            ends = answer.stable_end, answer.high_watermark
            found[key] = found[key]._replace(log_start=answer.log_start, ends=ends)


def _has_changed(session: KafkaFetchSession, place: PartitionKey, read: Read | None) -> bool:
    """Whether the response in a fetch session has to include this partition."""
    if read is None:
        return True
    has_more = bool(read.batches) or read.error is not None
    return session.should_include(place, read.log_start, _ends_of(read), has_more=has_more)


def _ends_of(read: Read) -> tuple[int, int]:
    """Return the last stable offset and the high watermark. Until the leader has reported both, the end of
    the reader's isolation level stands for them.
    """
    return read.ends or (read.high_watermark, read.high_watermark)


async def _partition_response(
    call: KafkaCall, number: int, offset: int, read: Read | None, conversion: _Conversion, *, nearer_id: int
) -> Any:
    code, records, (stable_end, end), start = ErrorCode.unknown_topic_id, b"", (-1, -1), -1
    converted = FetchedRecords(
        offset, has_zstd=call.version >= ZSTD_VERSION, hides_markers=call.version >= MARKERS_VERSION
    )
    if read is not None:
        (stable_end, end), start = _ends_of(read), read.log_start
        code = NONE if read.error is None else _read_error_code(read.error)
        if offset < 0:
            code = explained(ErrorCode.offset_out_of_range, f"offset {offset} is negative")
        failed = await conversion.add(read, converted)
        records = converted.finish(end if call.request.isolation_level == UNCOMMITTED else stable_end)
        if failed is not None and not records:
            code = code_of(failed)
        elif code is NONE and end < 0:
            # The partition's leader has not answered. Without an error, clients would take -1 for the end of
            # the log.
            code = ErrorCode.not_leader_or_follower
    if code is not NONE:
        stable_end = end = start = -1
    aborted = None
    if call.request.isolation_level != UNCOMMITTED and code is NONE:
        aborted = tuple(
            call.types.AbortedTransaction(producer_id=producer_id, first_offset=offset)
            for producer_id, offset in converted.aborted
        )
    return call.types.PartitionData(
        partition_index=number,
        error_code=code,
        high_watermark=end,
        last_stable_offset=stable_end,
        log_start_offset=start,
        aborted_transactions=aborted,
        preferred_read_replica=nearer_id if code is NONE else NO_REPLICA,
        records=records,
    )


def _read_error_code(error: MillpondError) -> ErrorCode:
    """Return the code for a failed read. Transient errors become one after which clients ask again."""
    if isinstance(error, FencedEpoch):
        return explained(ErrorCode.fenced_leader_epoch, error)
    if error.retriable and not isinstance(error, OffsetOutOfRange):
        return explained(ErrorCode.not_leader_or_follower, error)
    return code_of(error)
