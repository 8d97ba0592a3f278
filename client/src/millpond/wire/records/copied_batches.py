"""Prepares the record batches of a backup or a mirror for another cluster."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Container, Iterator
from typing import Final, NamedTuple

from millpond.wire.errors import CorruptBatch
from millpond.wire.records.batch import ANONYMOUS, Batch, DecodedBatch, decode_batch, parse_batch, seal
from millpond.wire.records.compacted import delete_at_ms, rewritten
from millpond.wire.records.compression import Codec
from millpond.wire.records.header import (
    HEADER_BYTES,
    KEYED_ID_MIN,
    MAGIC_COLUMNS,
    NO_PRODUCER_ID,
    Attributes,
    BatchHeader,
    parse_header,
)

REQUEST_BYTES: Final = 4 << 20
"""The size limit of one request, unless a single batch is larger."""
REQUEST_BATCHES_MAX: Final = 1000
"""The most batches that brokers accept in one request."""
SPAN_MAX: Final = (1 << 31) - 1
"""The most offsets that one batch can cover."""
_NOTHING: Final = DecodedBatch([], None, None, [], [])


class Part(NamedTuple):
    """Batches for one request, from offset `start` up to `end`."""

    data: bytes
    start: int
    end: int


def parts_of(data: bytes, offset: int, left_out: Container[tuple[int, int]] = ()) -> Iterator[Part]:
    """Yield the batches from `offset` on, one request at a time, and verify their checksums. Batches of the
    transactions in `left_out` are yielded as if they were aborted.

    Producer ids are removed: the other cluster may give the same ids to other producers, and would mistake
    their batches for duplicates. Ids derived from idempotency keys mean the same everywhere, and stay.
    """
    view = memoryview(data)
    at = 0
    found: list[bytes | memoryview] = []
    start = end = offset
    size = 0
    while at < len(data):
        header = parse_header(view, at)
        whole = view[at : at + header.size_bytes]
        at += max(header.size_bytes, HEADER_BYTES)
        parse_batch(whole)
        if header.next_offset <= offset:
            continue
        if header.base_offset < offset:
            raise CorruptBatch(reason=f"a batch from {header.base_offset} on reaches over {offset}")
        if found and (size + len(whole) > REQUEST_BYTES or len(found) == REQUEST_BATCHES_MAX):
            yield Part(b"".join(found), start, end)
            found = []
            size = 0
        start = start if found else header.base_offset
        is_left_out = (header.producer_id, header.producer_epoch) in left_out
        if is_left_out and header.attributes & Attributes.TRANSACTIONAL:
            found.append(_aborted_placeholder(header))
        elif header.producer_id == NO_PRODUCER_ID or _has_idempotency_key(header):
            found.append(whole)
        else:
            found.append(_strip_producer(header, whole))
        size = size + len(whole)
        end = header.next_offset
    if found:
        yield Part(b"".join(found), start, end)


def _has_idempotency_key(header: BatchHeader) -> bool:
    return header.producer_id >= KEYED_ID_MIN and not header.attributes & Attributes.TRANSACTIONAL


def _strip_producer(header: BatchHeader, whole: memoryview) -> bytes | memoryview:
    """Remove the producer and the transactional flag from a committed batch. A marker becomes an
    empty batch.
    """
    if header.attributes & Attributes.CONTROL:
        return b"".join(part.data for part in nothing_in(header.base_offset, header.next_offset))
    producer_id, epoch, sequence = ANONYMOUS
    header = header._replace(
        producer_id=producer_id,
        producer_epoch=epoch,
        base_sequence=sequence,
        attributes=header.attributes & ~Attributes.TRANSACTIONAL,
    )
    return seal(header, whole[HEADER_BYTES:]).data


def _aborted_placeholder(header: BatchHeader) -> bytes | memoryview:
    """A control batch without records or a producer, as brokers send in place of an aborted one."""
    producer_id, epoch, sequence = ANONYMOUS
    header = header._replace(producer_id=producer_id, producer_epoch=epoch, base_sequence=sequence)
    empty = rewritten(header, _NOTHING, Codec.NONE)
    header = empty.header._replace(attributes=empty.header.attributes | Attributes.CONTROL)
    return seal(header, memoryview(empty.data)[HEADER_BYTES:]).data


def batch_from_offset(batch: Batch, offset: int) -> bytes | memoryview:
    """Return the part of a batch from `offset` on. A backup needs this when compaction has merged records
    that it has copied with later ones.
    """
    header = batch.header
    whole = decode_batch(batch)
    first = bisect_left(whole.offsets, offset)
    rest = DecodedBatch(
        whole.values[first:],
        None if whole.keys is None else whole.keys[first:],
        None if whole.headers is None else whole.headers[first:],
        whole.timestamps[first:],
        whole.offsets[first:],
    )
    shorter = header._replace(base_offset=offset, last_offset_delta=header.next_offset - offset - 1)
    return rewritten(shorter, rest if rest.values else _NOTHING, header.codec, delete_at_ms(header)).data


def nothing_in(start: int, end: int) -> Iterator[Part]:
    """Yield empty batches, to cover offsets at the end of a log whose records are gone."""
    while start < end:
        stop = min(end, start + SPAN_MAX)
        producer_id, epoch, sequence = ANONYMOUS
        header = BatchHeader(
            base_offset=start,
            batch_length=0,
            leader_epoch=-1,
            magic=MAGIC_COLUMNS,
            crc=0,
            attributes=0,
            last_offset_delta=stop - start - 1,
            base_timestamp=0,
            max_timestamp=0,
            producer_id=producer_id,
            producer_epoch=epoch,
            base_sequence=sequence,
            record_count=0,
        )
        yield Part(bytes(rewritten(header, _NOTHING, Codec.NONE).data), start, stop)
        start = stop
