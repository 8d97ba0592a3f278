"""Keeps a producer's batch from overtaking an earlier one that was refused (rule 18). It does no I/O.

A partition takes any sequence number from a producer that it does not know. The SDK therefore sends one batch
first, but Kafka's clients send five. If the first were refused and the second written, the first could never
be written. So the gateway tells the leader of the earlier batch.
"""

from __future__ import annotations

import struct
from collections.abc import Hashable
from typing import Final

from kio.schema.errors import ErrorCode

PARTITIONS_MAX: Final = 10_000
"""How many partitions with an unwritten batch are remembered for a connection. The oldest make room."""
_PRODUCER: Final = struct.Struct(">43xqhi")
"""The producer id, epoch and sequence number in the header of a batch."""
_SEQUENCES: Final = 1 << 31
_ALSO_RETRIED: Final = (ErrorCode.out_of_order_sequence_number, ErrorCode.concurrent_transactions)


class UnwrittenBatches:
    """For each partition, the earliest batch of one connection that is under way or will be sent again."""

    def __init__(self, _caller: object = None) -> None:
        # Its sequence number, and that of the first later batch that has come since.
        self._earliest: dict[Hashable, tuple[int, int | None]] = {}

    def arrived(self, partition: Hashable, batch: bytes | None) -> int | None:
        """Note a batch. Return the sequence number of an earlier one that may not be written, or None."""
        if (found := _place_of(partition, batch)) is None:
            return None
        key, sequence = found
        earliest, later = self._earliest.get(key, (sequence, None))
        # Clients retry in order. If only the later batch comes again, the earlier went over another
        # connection.
        if 0 < (sequence - earliest) % _SEQUENCES < _SEQUENCES // 2 and sequence != later:
            self._earliest[key] = earliest, sequence if later is None else later
            return earliest
        self._earliest[key] = sequence, None
        if len(self._earliest) > PARTITIONS_MAX:
            del self._earliest[next(iter(self._earliest))]
        return None

    def answered(self, partition: Hashable, batch: bytes | None, code: ErrorCode) -> None:
        """Note the answer to a batch. Nothing has to wait for one that is written, or refused for good."""
        if not code.retriable and code not in _ALSO_RETRIED and (found := _place_of(partition, batch)):
            key, sequence = found
            if code is ErrorCode.none or self._earliest.get(key, (None,))[0] == sequence:
                self._earliest.pop(key, None)


def _place_of(partition: Hashable, batch: bytes | None) -> tuple[Hashable, int] | None:
    """Return which sequence a batch belongs to, and its number. None for a batch without a producer."""
    if batch is None or len(batch) < _PRODUCER.size:
        return None
    producer_id, epoch, sequence = _PRODUCER.unpack_from(batch)
    return None if producer_id < 0 or sequence < 0 else ((partition, producer_id, epoch), sequence)
