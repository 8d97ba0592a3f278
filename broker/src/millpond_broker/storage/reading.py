"""Reads one log: whole batches from an offset, and the first record at or after a timestamp.

Every batch is verified. The reader asks the log at each call what may be read, and reports any damage to it
(rule 15).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final, NamedTuple, Protocol

from millpond.wire.errors import CorruptBatch, OffsetOutOfRange, StorageFailed
from millpond.wire.records.frame import FRAME_BYTES
from millpond.wire.records.header import BatchHeader
from millpond.wire.records.record import TopicPartition
from millpond_broker.storage.recovery import Corruption
from millpond_broker.storage.scan import LogDamaged, ScanStopped, StoredBatch, Wants, first_at
from millpond_broker.storage.segments import Segments

_READ_AHEAD_BYTES: Final = 8 << 10
"""How much more is read than was requested, to get from an index entry to the batch that contains the
offset."""


class Readable(NamedTuple):
    """The range of a log that may be read.

    A request needs log_start <= offset <= log_end. For other replicas, the range begins at `first_offset`,
    which may lie before the log start. Batches at or after `served_end` are not returned.
    """

    first_offset: int
    log_start: int
    log_end: int
    served_end: int


class Framed(NamedTuple):
    """Whole batches with their frames, as they are stored. `next_offset` is exclusive."""

    data: bytes
    next_offset: int


class LogHealth(Protocol):
    """What a reader needs of its `Log`: to ask for known damage, and to report new damage."""

    partition: TopicPartition
    directory: Path
    corruption: Corruption | None

    def check_readable(self, offset: int) -> None: ...

    def covers(self, next_offset: int) -> bool: ...

    def corrupt(self, corruption: Corruption) -> CorruptBatch: ...

    def note_damage(self, found: LogDamaged) -> None: ...


class LogReader:
    """Reads and verifies the batches of one log. `readable` is called for each request."""

    def __init__(
        self,
        segments: Segments,
        health: LogHealth,
        readable: Callable[[], Readable],
    ) -> None:
        self._segments = segments
        self._health = health
        self._readable = readable

    def read(self, offset: int, bytes_max: int, below: int, *, framed: bool = False) -> list[StoredBatch]:
        """Return verified batches from the one that contains `offset`, as `Log.read`; with `framed`, for
        `Log.read_framed`.
        """
        self._health.check_readable(offset)
        first_offset, log_start, log_end, served_end = self._readable()
        if framed:
            lowest_offset = first_offset
            frame_bytes = FRAME_BYTES
        else:
            lowest_offset = log_start
            frame_bytes = 0
        if not lowest_offset <= offset <= log_end:
            raise OffsetOutOfRange(
                topic=self._health.partition.topic,
                partition=self._health.partition.partition,
                offset=offset,
                log_start=log_start,
                log_end=log_end,
            )
        below = min(below, served_end)
        batches: list[StoredBatch] = []
        if offset >= below:
            return batches
        size_bytes = 0

        def wants(header: BatchHeader) -> bool:
            fits = not batches or size_bytes + header.size_bytes + frame_bytes <= bytes_max
            return fits and header.base_offset < below

        for stored in self._batches_from(offset, bytes_max + _READ_AHEAD_BYTES, wants):
            header = stored.batch.header
            if not wants(header):
                break
            batches.append(stored)
            size_bytes += header.size_bytes + frame_bytes
            if header.next_offset >= below or size_bytes >= bytes_max:
                break  # without reading the next batch, which may not be synced yet
        if not batches:
            self._health.check_readable(offset)  # this read may have found damage at the offset
        return batches

    def read_framed(self, offset: int, bytes_max: int, below: int) -> Framed:
        """Return verified batches with their frames as one buffer, as `Log.read_framed`."""
        batches = self.read(offset, bytes_max, below, framed=True)
        if not batches:
            return Framed(b"", offset)
        views = [stored.framed for stored in batches]
        chunk = views[0].obj
        next_offset = batches[-1].batch.header.next_offset
        if isinstance(chunk, bytes) and chunk is views[-1].obj:  # noqa: SIM102 - one thought to a line
            if len(chunk) == sum(map(len, views)):  # the batches are all that one read has returned
                return Framed(chunk, next_offset)
        return Framed(b"".join(views), next_offset)

    def _batches_from(self, offset: int, chunk_bytes: int, wants: Wants) -> Iterator[StoredBatch]:
        """Yield intact batches from the one that contains `offset`, up to the first damage."""
        try:
            for stored in self._segments.batches_from(offset, chunk_bytes, wants):
                if not self._health.covers(stored.batch.header.next_offset):
                    return
                yield stored
        except ScanStopped:
            return
        except LogDamaged as damage:
            self._health.note_damage(damage)
        except OSError as error:
            raise StorageFailed(path=str(self._health.directory), reason=str(error)) from error

    def find_time(self, timestamp: int, below: int | None, start: int = 0) -> tuple[int, int] | None:
        """As `Log.find_time`, among the records from offset `start` on."""
        _, log_start, _, served_end = self._readable()
        log_start = max(log_start, start)
        if below is None or below > served_end:
            below = served_end
        try:
            for stored in self._segments.batches_at_time(timestamp, log_start):
                header = stored.batch.header
                if not self._health.covers(header.next_offset):
                    break
                if header.base_offset >= below:
                    return None
                found = first_at(stored.batch, timestamp, log_start)
                if found is not None:
                    found_offset, _ = found
                    if found_offset >= below:
                        return None
                    return found
                if header.base_offset >= log_start:
                    # The content of a batch is not decoded before it is appended. Continuing would allow a
                    # client with false headers to make the broker decode any number of batches.
                    raise CorruptBatch(
                        reason=f"no record has the maximum timestamp {header.max_timestamp} of the header",
                        offset=header.base_offset,
                    )
                if header.next_offset >= below:
                    return None
        except LogDamaged as damage:
            self._health.note_damage(damage)
        except OSError as error:
            raise StorageFailed(path=str(self._health.directory), reason=str(error)) from error
        if self._health.corruption is not None:  # the record may be in the damaged part
            raise self._health.corrupt(self._health.corruption)
        return None
