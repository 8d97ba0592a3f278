"""Keeps a producer's batch from overtaking an earlier one that was refused (rule 18). It does no I/O.

A partition accepts any sequence number from a producer that it does not know. The SDK therefore sends a
single batch first, but Kafka's clients send up to five at once. If the first were refused and the second
written, the first could never be written. So the gateway sends each batch with the sequence number of the
earlier batch that it follows, and the partition's leader refuses to let it overtake.

`handlers.produce` keeps one `UnwrittenBatches` for each connection.
"""

from __future__ import annotations

import struct
from collections.abc import Hashable
from typing import Final, NamedTuple

from kio.schema.errors import ErrorCode

PARTITIONS_MAX: Final = 10_000
"""How many partitions with an unwritten batch are remembered for a connection. Beyond that, the oldest are
forgotten.
"""
_PRODUCER: Final = struct.Struct(">43xqhi")
"""The producer id, epoch and sequence number in the header of a batch."""
_SEQUENCES: Final = 1 << 31
"""Sequence numbers wrap around at this value."""
_ALSO_RETRIED: Final = (ErrorCode.out_of_order_sequence_number, ErrorCode.concurrent_transactions)
"""Errors after which clients send the batch again, although the codes are not marked as retriable."""


class _Earliest(NamedTuple):
    """The earliest batch of one producer in one partition that is not known to be written."""

    sequence: int
    later: int | None = None
    """The sequence number of the first later batch that has come since."""
    is_retried: bool = False
    """Whether the earliest batch has got an error after which its client sends it again."""

    def precedes(self, sequence: int) -> bool:
        return 0 < (sequence - self.sequence) % _SEQUENCES < _SEQUENCES // 2


class UnwrittenBatches:
    """For each partition, the earliest batch of one connection that is under way or will be sent again."""

    def __init__(self, _caller: object = None) -> None:
        self._earliest: dict[Hashable, _Earliest] = {}

    def arrived(self, partition: Hashable, batch: bytes | None) -> int | None:
        """Note that a batch has arrived. Returns the sequence number of an earlier batch that may not have
        been written yet, or None.
        """
        if (found := _place_of(partition, batch)) is None:
            return None
        key, sequence = found
        earliest = self._earliest.get(key, _Earliest(sequence))
        # Clients retry in order. So if the later batch comes again without the earlier one, the client has
        # sent the earlier one over another connection, and the later batch stops waiting for it.
        if earliest.precedes(sequence) and sequence != earliest.later:
            if earliest.later is None:
                self._earliest[key] = earliest._replace(later=sequence)
            return earliest.sequence
        self._earliest[key] = _Earliest(sequence)
        if len(self._earliest) > PARTITIONS_MAX:
            del self._earliest[next(iter(self._earliest))]
        return None

    def answered(self, partition: Hashable, batch: bytes | None, code: ErrorCode) -> ErrorCode:
        """Note a batch's outcome, and return the code for its client.

        A batch may be out of order only because an earlier batch has got a retriable error. It then gets a
        retriable error too, since librdkafka aborts its transaction when it is told of a gap. With Kafka,
        both batches would have failed together, with their connection.
        """
        if (found := _place_of(partition, batch)) is None:
            return code
        key, sequence = found
        if (earliest := self._earliest.get(key)) is None:
            return code

        follows_retried_batch = earliest.is_retried and earliest.precedes(sequence)
        if code is ErrorCode.out_of_order_sequence_number and follows_retried_batch:
            return ErrorCode.not_leader_or_follower

        is_earliest = earliest.sequence == sequence
        if code is ErrorCode.none or (is_earliest and not code.retriable and code not in _ALSO_RETRIED):
            del self._earliest[key]  # nothing has to wait for a batch that is written, or refused for good
        elif is_earliest:
            self._earliest[key] = earliest._replace(is_retried=code.retriable)
        return code


def _place_of(partition: Hashable, batch: bytes | None) -> tuple[Hashable, int] | None:
    """Return the key of a batch's sequence, which is its partition, producer id and epoch, and the batch's
    sequence number. Returns None for a batch without a producer id.
    """
    if batch is None or len(batch) < _PRODUCER.size:
        return None
    producer_id, epoch, sequence = _PRODUCER.unpack_from(batch)
    return None if producer_id < 0 or sequence < 0 else ((partition, producer_id, epoch), sequence)
