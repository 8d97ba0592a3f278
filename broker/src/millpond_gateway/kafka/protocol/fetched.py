"""Builds the records of one partition in a Fetch response, with its list of aborted transactions.

A client skips a producer's transactional batches from an offset in that list up to the producer's next abort
marker. `FetchedRecords` tracks what the client is skipping, so that the client skips exactly what was
aborted.

Compaction and erasures leave *holes* in our logs: batches without records, which only cover offsets. Kafka's
logs seldom have such batches, and some clients crash on them or start again from the beginning. So holes are
sent as gaps between offsets. `handlers.fetch` is the only caller.
"""

from __future__ import annotations

from millpond.gateways import Attributes, Batch, is_hole
from millpond_gateway.kafka.protocol.records import control_batch, extended_to, next_offset_of, to_kafka

COMMITTED = 1
"""The base sequence of a stored commit marker."""
MARKERS_VERSION = 11
"""Clients of older versions of Fetch, such as kafka-go's `Reader`, may deliver a marker as a record."""


class FetchedRecords:
    """Converts the consecutive batches of one partition."""

    def __init__(self, offset: int, *, has_zstd: bool, hides_markers: bool) -> None:
        """`offset` is the one that the client has asked for. `hides_markers`: the client delivers none."""
        self.aborted: list[tuple[int, int]] = []
        """The producer id and the first offset in this response of each aborted transaction."""
        self._offset = offset
        self._has_zstd = has_zstd
        self._hides_markers = hides_markers
        self._batches: list[bytes] = []
        self._skipped: set[int] = set()
        """The producers whose transactional batches the client skips at this point."""
        self._last: Batch | None = None
        self._ends_with_marker = False

    def add(self, batch: Batch, *, is_aborted: bool) -> int:
        """Append a batch, and return its size in the response. Raises as `to_kafka`."""
        header = batch.header
        if is_hole(batch):
            self._last = batch
            return 0
        is_marker = bool(header.attributes & Attributes.CONTROL)
        if is_marker:
            is_committed = header.base_sequence == COMMITTED
            if not is_committed:
                self._skipped.discard(header.producer_id)
            data = control_batch(batch, header.next_offset - 1, is_committed=is_committed)
        else:
            # Unlike in Kafka, a producer's next transaction may overtake the marker of its aborted one. The
            # client would skip those batches too, so they are sent as non-transactional ones.
            is_skipped = header.producer_id in self._skipped
            data = to_kafka(batch, has_zstd=self._has_zstd, is_ordinary=is_skipped and not is_aborted)
            if header.base_offset < self._offset and next_offset_of(data) <= self._offset:
                self._last = batch  # only a hole is left of it
                return 0
            if is_aborted and not is_skipped:
                self._skipped.add(header.producer_id)
                self.aborted.append((header.producer_id, header.base_offset))
        self._batches.append(data)
        self._last = batch
        self._ends_with_marker = is_marker
        return len(data)

    def finish(self, end: int) -> bytes:
        """Return the converted batches. `end` is the offset up to which the client can read at present."""
        if self._last is None:
            return b""
        next_offset = self._last.header.next_offset
        if not self._batches:
            # It takes a batch to move the client's position past a hole, and clients do not deliver a marker.
            # librdkafka commits its offset. Every client drops one that lies before the requested offset.
            offset = next_offset - 1 if self._hides_markers else self._offset - 1
            return extended_to(control_batch(self._last, offset, is_committed=False), next_offset)
        # The last batch covers a hole behind it, which saves a request. A hole at the end needs that marker.
        last = self._batches[-1]
        if next_offset_of(last) < next_offset < end and not self._ends_with_marker:
            self._batches[-1] = extended_to(last, next_offset)
        return b"".join(self._batches)
