"""Reads the batches of a partition as they are stored, for a backup."""

from __future__ import annotations

from collections.abc import Callable, Container
from contextlib import suppress
from types import TracebackType
from typing import Final, NamedTuple, Self

import grpc.aio

from millpond._core.backup.divergence import Comparison, compare, has_records, stamp_of
from millpond._core.backup.snapshot import RecordStamp
from millpond._core.cluster_view import TopicView
from millpond._core.consumer.whole import lacks_records
from millpond._transport.backup.calls import topic_of
from millpond._transport.connection.channel import WRITE_ERRORS
from millpond._transport.connection.connection import Connection
from millpond._transport.connection.convert import error_of
from millpond._transport.connection.retry import Retry
from millpond._transport.connection.silence import WholeMessages
from millpond._transport.connection.stream_pump import half_close, status_of
from millpond._transport.consumer.stream import FETCH
from millpond.v1 import fetch_pb2 as pb
from millpond.wire.errors import MillpondError, NotLeader, OffsetOutOfRange, OperationTimeout
from millpond.wire.records.batch import Batch, parse_batch
from millpond.wire.records.copied_batches import batch_from_offset
from millpond.wire.records.header import BatchHeader, parse_header
from millpond.wire.records.record import TopicPartition

CREDIT_BYTES: Final = 8 << 20
"""How many bytes the leader may send ahead."""
SILENT_SECONDS: Final = 10.0
"""How long the leader may be silent while records exist."""
EMPTY_BATCHES_MAX: Final = 10
"""How many batches without records, such as the markers of transactions, a search for a record passes."""


class StoredBatches(NamedTuple):
    """Whole batches from offset `start` up to `end`, with verified checksums."""

    data: bytes
    start: int
    end: int
    has_gaps: bool = False
    """Whether compaction may have removed records between the batches before these, and `end`."""


class Diverged(Exception):
    """The log has lost records that were read. It has others in their place, or none."""


class RecordReader:
    """Reads a partition's batches up to `end`, which is at most the high watermark. Use `async with`."""

    def __init__(
        self,
        connection: Connection,
        topic: TopicView,
        partition: int,
        *,
        start: int,
        end: int,
        last_epoch: int | None,
        last_record: RecordStamp | None = None,
        needs_proof: bool = False,
        is_uncommitted: bool = False,
        credit_bytes: int = CREDIT_BYTES,
        stops: Container[int] = (),
    ) -> None:
        """`last_epoch`: the leader epoch of the record before `start`, if it was read.

        `last_record`: the last one before `start`. It is compared with the log whenever a stream is opened.
        `needs_proof`: the log counts as diverged also if compaction has removed that record.
        `stops`: the offsets at which a result of `next` ends, if a batch does.
        """
        self.stops = stops
        self._behind_stop = b""
        self.is_unproven = False
        """Whether compaction had removed the last record when it was to be compared."""
        self._needs_proof = needs_proof
        self._last_record = last_record
        self._last_batch: Batch | None = None
        """The last batch with records, until it is decoded for its stamp."""
        self._is_compared = False
        self.offset = start
        self.last_epoch = last_epoch
        self.compacted_to = 0
        """How far the log is compacted: a record that compaction has removed was replaced by one below this
        offset (rule 24).
        """
        self.first_compacted_to = 0
        """The value of `compacted_to` in the leader's first answer."""
        self.has_gaps = False
        """Whether compaction may have removed records among those that were read."""
        self._credit_bytes = credit_bytes
        self._is_uncommitted = is_uncommitted
        self._end = end
        self._topic = topic
        self._partition = partition
        self._connection = connection
        self._call: WholeMessages | None = None
        self._has_begun = False

    @property
    def last_record(self) -> RecordStamp | None:
        """The last record before `offset`, if it is known."""
        if self._last_batch is not None:
            self._last_record = stamp_of(self._last_batch)
            self._last_batch = None
        return self._last_record

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, _kind: type[BaseException] | None, _error: BaseException | None, _trace: TracebackType | None
    ) -> None:
        await self._close()

    async def next(self) -> StoredBatches | None:
        """Return the next batches, or None at the end. Failovers are waited for.

        Raises Diverged; OffsetOutOfRange if retention has removed the next records; and any error that lasts
        longer than the client's timeout.
        """
        retry = Retry(self._connection, self._connection.deadline(None), topics=[self._topic])
        while self.offset < self._end or not self._has_begun:
            try:
                if (taken := await self._read_response()) is not None:
                    return taken
            except (OffsetOutOfRange, Diverged):
                raise
            except (MillpondError, TimeoutError) as error:
                await self._close()
                silent = OperationTimeout(what="Fetch", timeout=SILENT_SECONDS)
                await retry.pause(error if isinstance(error, MillpondError) else silent)
        return None

    async def see_headers(self, see: Callable[[BatchHeader], None]) -> None:
        """Read to the end, and pass on the header of each batch. Raises as `next`."""
        while (taken := await self.next()) is not None:
            at = 0
            while at < len(taken.data):
                see(header := parse_header(taken.data, at))
                at += header.size_bytes

    async def _read_response(self) -> StoredBatches | None:
        if rest := self._behind_stop:
            self._behind_stop = b""
            return self._verify_and_advance(rest)
        responses = self._call or await self._open()
        call = responses.call
        link = responses.link
        try:
            data = await responses.read(SILENT_SECONDS)
        except grpc.aio.AioRpcError as error:
            raise link.error_of(error, "Fetch") from None
        if data is grpc.aio.EOF:
            raise await status_of(call, link, "Fetch")
        for part in pb.FetchResponse.FromString(data).fetched:  # there is one subscription
            if part.HasField("diverged_at"):
                raise Diverged
            if part.HasField("error"):
                raise error_of(part.error)
            if not self._is_compared:
                await self._compare()
                self._is_compared = True
            if not self._has_begun:
                self._has_begun = True
                self.first_compacted_to = part.compacted_to
            self.compacted_to = max(self.compacted_to, part.compacted_to)
            if part.batches:
                with suppress(*WRITE_ERRORS):  # the next read says why
                    await call.write(pb.FetchRequest(credit_bytes=len(part.batches)).SerializeToString())
                return self._verify_and_advance(part.batches)
        return None

    async def _compare(self) -> None:
        """Raise Diverged if the log has another record in place of the last one that was read."""
        stamp = self.last_record
        if stamp is None or self._is_uncommitted:
            return
        try:
            batch, compacted_to = await _read_batch(
                self._connection, self._topic, self._partition, stamp.offset
            )
        except OffsetOutOfRange as error:
            if stamp.offset < error.log_start:
                return  # retention has removed all that could differ
            raise Diverged from None
        found = compare(stamp, batch, compacted_to)
        self.is_unproven |= found is Comparison.REMOVED
        if found is Comparison.DIFFERENT or (self.is_unproven and self._needs_proof):
            raise Diverged

    def _verify_and_advance(self, data: bytes) -> StoredBatches | None:
        """Verify the batches, drop those past the end, and advance the offset. Raises CorruptBatch."""
        first = parse_header(data, 0)
        # Compaction may have merged records that were already read into this batch, so cut those off.
        if self.last_epoch is not None and first.base_offset < self.offset:
            rest = batch_from_offset(parse_batch(data[: first.size_bytes]), self.offset)
            data = b"".join((rest, data[first.size_bytes :]))
        at = 0
        start = None
        has_gaps = False
        view = memoryview(data)
        while at < len(data) and self.offset < self._end:
            header = parse_header(view, at)
            batch = parse_batch(view[at : at + header.size_bytes])
            if has_records(header):
                self._last_batch = batch
            start = header.base_offset if start is None else start
            has_gaps |= lacks_records(header, self.offset, self.compacted_to)
            at += header.size_bytes
            self.offset = header.next_offset
            self.last_epoch = header.leader_epoch
            if self.offset in self.stops:
                self._behind_stop = data[at:]
                break
        self.has_gaps |= has_gaps
        return None if start is None else StoredBatches(data[:at], start, self.offset, has_gaps)

    async def _open(self) -> WholeMessages:
        leader = self._connection.view.leader(self._topic.name, self._partition)
        if leader is None:
            raise NotLeader(topic=self._topic.name, partition=self._partition)
        self._is_compared = False
        link = self._connection.link(leader.id)
        call = link.raw_stream(FETCH, "Fetch", may_move=False)
        self._call = WholeMessages(call, link, can_write=True)
        start = pb.FetchStart(
            handle=1,
            topic_id=self._topic.topic_id,
            partition=self._partition,
            offset=self.offset,
            leader_epoch=self.last_epoch,
            uncommitted=self._is_uncommitted,
        )
        with suppress(*WRITE_ERRORS):
            await call.write(
                pb.FetchRequest(credit_bytes=self._credit_bytes, start=[start]).SerializeToString()
            )
        return self._call

    async def _close(self) -> None:
        if self._call is not None:
            call = self._call.call
            self._call = None
            await half_close(call)


async def find_last_record(
    connection: Connection, key: TopicPartition, start: int, end: int
) -> RecordStamp | None:
    """Return the last record between two offsets, if it is in one of the last batches."""
    topic = topic_of(connection, key.topic)
    offset = end - 1
    with suppress(OffsetOutOfRange):
        for _ in range(EMPTY_BATCHES_MAX):
            if offset < start:
                break
            batch, _ = await _read_batch(connection, topic, key.partition, offset)
            if has_records(batch.header):
                stamp = stamp_of(batch)
                return stamp if stamp.offset < end else None  # compaction may have merged later ones
            offset = min(offset, batch.header.base_offset) - 1
    return None


async def _read_batch(
    connection: Connection, topic: TopicView, partition: int, offset: int
) -> tuple[Batch, int]:
    """Return the committed batch at an offset, and how far the log is compacted. Raises as `RecordReader`."""
    async with RecordReader(
        connection, topic, partition, start=offset, end=offset + 1, last_epoch=None, credit_bytes=1
    ) as reader:
        taken = await reader.next()
    assert taken is not None, "the reader has not reached its end"
    return parse_batch(taken.data[: parse_header(taken.data).size_bytes]), reader.compacted_to
