"""Builds the records of one partition in a Fetch response, with its list of aborted transactions.

A client skips a producer's transactional batches from an offset in that list up to the producer's next abort
marker. `FetchedRecords` tracks what the client is skipping, so that the client skips exactly what was
aborted.

Compaction leaves *holes* in our logs: batches without records, which only cover offsets. Kafka's logs seldom
have such batches, and some clients crash on them or start again from the beginning. So holes are sent as gaps
between offsets. `handlers.fetch` is the only caller.
"""

from __future__ import annotations

from millpond.gateways import Attributes, Batch, is_hole
from millpond_gateway.kafka.protocol.records import control_batch, extended_to, to_kafka

COMMITTED = 1
"""The base sequence of a stored commit marker."""


class FetchedRecords:
    """Converts the consecutive batches of one partition."""

    def __init__(self, *, has_zstd: bool) -> None:
        self.aborted: list[tuple[int, int]] = []
        """The producer id and the first offset in this response of each aborted transaction."""
        self._has_zstd = has_zstd
        self._batches: list[bytes] = []
        self._skipped: set[int] = set()
        """The producers whose transactional batches the client skips at this point."""
        self._hole: Batch | None = None
        """The last batch that was added, if it is a hole."""
        self._ends_with_marker = False

    def add(self, batch: Batch, *, is_aborted: bool) -> int:
        """Append a batch, and return its size in the response. Raises as `to_kafka`."""
        header = batch.header
        if is_hole(batch):
            self._hole = batch
            return 0
        is_marker = bool(header.attributes & Attributes.CONTROL)
        if is_marker:
            is_committed = header.base_sequence == COMMITTED
            if not is_committed:
                self._skipped.discard(header.producer_id)
            data = control_batch(batch, is_committed=is_committed)
        else:
            # Unlike in Kafka, a producer's next transaction may overtake the marker of its aborted one. The
            # client would skip those batches too, so they are sent as non-transactional ones.
            is_skipped = header.producer_id in self._skipped
            data = to_kafka(batch, has_zstd=self._has_zstd, is_ordinary=is_skipped and not is_aborted)
            if is_aborted and not is_skipped:
                self._skipped.add(header.producer_id)
                self.aborted.append((header.producer_id, header.base_offset))
        self._batches.append(data)
        self._hole = None
        self._ends_with_marker = is_marker
        return len(data)

    def finish(self) -> bytes:
        """Return the converted batches. If a hole follows them, the last batch is extended to cover it,
        unless that batch is a marker.
        """
        if self._hole is not None and not self._batches:
            # There is only a hole. It takes a batch to move the client's position past it, and a marker is
            # the only kind of batch that clients do not deliver.
            return control_batch(self._hole, is_committed=False)
        if self._hole is not None and not self._ends_with_marker:
            self._batches[-1] = extended_to(self._batches[-1], self._hole.header.next_offset)
        return b"".join(self._batches)
