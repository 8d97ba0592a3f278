"""Parses and verifies the batches that a leader has pushed, before they are used (rule 15).

A push contains whole batches as the leader stores them, each with the leader's frame. Both checksums of each
batch are verified here. `core.replication.follower` decides by the offsets and epochs whether the batches
continue the log, and `Log.append_replica` writes them unchanged with new frames. The bytes of pushed batches
are never copied.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import chain

from crc32c import crc32c

from millpond.wire.erasures import Erasing
from millpond.wire.errors import CorruptBatch
from millpond.wire.records.batch import Batch
from millpond.wire.records.frame import FRAME_BYTES, check_frame, pack_frame
from millpond.wire.records.header import (
    CRC_START,
    HEADER_BYTES,
    LENGTH_END,
    BatchHeader,
    check_header,
    parse_header,
)
from millpond_broker.core.replication.messages import Batches
from millpond_broker.core.storage.compaction import part_of
from millpond_broker.storage.files import Buffer
from millpond_broker.storage.scan import UNCOUNTED_BYTES


@dataclass(slots=True)
class PushedBatches:
    """The batches of one push: at least one, all valid, with increasing offsets and epochs that do not
    decrease.

    `views` are the batches without the leader's frames; `size_bytes` is their size with frames.
    """

    bounds: Batches
    headers: list[BatchHeader]
    views: list[memoryview]
    size_bytes: int
    has_gaps: bool
    """Whether offsets are missing between the batches because compaction removed them."""
    as_pushed: tuple[int, bytes | memoryview] | None = None
    """If all of the leader's frames record the same durable end: that end, and the batches with frames."""

    def framed(self, durable_end: int) -> list[Buffer]:
        """Return the bytes to write: each batch with a frame that records this replica's durable end."""
        if self.as_pushed is not None and self.as_pushed[0] == durable_end:
            return [self.as_pushed[1]]  # a follower that keeps up would make the same frames
        buffers: list[Buffer] = []
        for index, view in enumerate(self.views):
            buffers += (pack_frame(view, durable_end, self.headers[index].base_offset), view)
        return buffers


def parse_push(data: bytes | memoryview) -> PushedBatches:
    """Parse and verify the batches of a push (rule 15) without copying them.

    Raises CorruptBatch unless the data consist of whole, valid batches in order; UnsupportedFormat for a
    valid batch of a later version.
    """
    whole = memoryview(data)
    headers: list[BatchHeader] = []
    views: list[memoryview] = []
    durable_ends = set()
    at = next_offset = epoch = 0
    has_gaps = False
    while at < len(data):
        # The frame protects the first bytes of the header, including the length; the checksum of the batch
        # protects the others.
        behind = check_frame(data, at).behind
        header = parse_header(data, at + FRAME_BYTES)
        base_offset = header.base_offset
        end = at + UNCOUNTED_BYTES + header.batch_length
        view = whole[at + FRAME_BYTES : end]
        _check_batch(header, view)
        if base_offset < next_offset or header.leader_epoch < epoch:
            where = f"{base_offset} of epoch {header.leader_epoch}"
            raise CorruptBatch(reason=f"offset {where} after {next_offset} of epoch {epoch} in a push")
        if headers and base_offset > next_offset:
            has_gaps = True
        headers.append(header)
        views.append(view)
        durable_ends.add(base_offset - behind)
        next_offset = base_offset + header.last_offset_delta + 1
        epoch = header.leader_epoch
        at = end
    if not headers:
        raise CorruptBatch(reason="a push without a batch")
    bounds = Batches(headers[0].base_offset, next_offset, headers[0].leader_epoch, epoch)
    as_pushed = (durable_ends.pop(), data) if len(durable_ends) == 1 else None
    return PushedBatches(bounds, headers, views, at, has_gaps, as_pushed)


def beginning_at(framed: bytes, offset: int) -> bytes:
    """Return these framed batches for a push, with the first one cut so that it begins at `offset`.

    The leader needs this if compaction has joined several batches into one, and the follower already has some
    of them (rule 43).
    """
    header = parse_header(framed, FRAME_BYTES)
    if header.base_offset >= offset:
        return framed
    end = FRAME_BYTES + header.size_bytes
    first = Batch(header, framed[FRAME_BYTES:end])
    shortened = part_of(first, offset, header.next_offset)
    return b"".join((frame_of(shortened), shortened.data, framed[end:]))


def without_erased(framed: bytes, erasing: Erasing | None, log_start: int) -> bytes:
    """Return framed batches of a push without their erased records. Raises as `parse_push`."""
    if erasing is None or not framed:
        return framed
    pushed = parse_push(framed)
    batches = (erasing.filtered(batch, log_start) for batch in map(Batch, pushed.headers, pushed.views))
    return b"".join(chain.from_iterable((frame_of(batch), batch.data) for batch in batches))


def frame_of(batch: Batch) -> bytes:
    """Return a frame for a rewritten batch, which says that everything before the batch was durable."""
    return pack_frame(batch.header.pack(), batch.header.base_offset, batch.header.base_offset)


def parse_restored(data: bytes, leader_epoch: int) -> PushedBatches:
    """Parse and verify batches of a backup, which have offsets but no frames, and give them a leader
    epoch. Raises as `parse_push`.
    """
    whole = memoryview(bytearray(data))
    headers: list[BatchHeader] = []
    views: list[memoryview] = []
    position = next_offset = 0
    has_gaps = False
    while position < len(whole):
        header = parse_header(whole, position)
        view = whole[position : position + header.size_bytes]
        _check_batch(header, view)
        if header.base_offset < next_offset:
            raise CorruptBatch(reason=f"offset {header.base_offset} after {next_offset} in a backup")
        has_gaps |= bool(headers) and header.base_offset > next_offset
        header = header._replace(leader_epoch=leader_epoch)
        view[:CRC_START] = header.pack()[:CRC_START]
        headers.append(header)
        views.append(view)
        next_offset = header.next_offset
        position = position + len(view)
    if not headers:
        raise CorruptBatch(reason="no batch")
    bounds = Batches(headers[0].base_offset, next_offset, leader_epoch, leader_epoch)
    size_bytes = len(whole) + FRAME_BYTES * len(headers)
    return PushedBatches(bounds, headers, views, size_bytes, has_gaps)


def _check_batch(header: BatchHeader, view: memoryview) -> None:
    if not HEADER_BYTES <= LENGTH_END + header.batch_length == view.nbytes:
        raise CorruptBatch(reason=f"a push has {len(view)} bytes left for a batch of {header.size_bytes}")
    if crc32c(view[CRC_START:]) != header.crc:
        raise CorruptBatch(reason="a batch in a push has a wrong checksum")
    check_header(header)
