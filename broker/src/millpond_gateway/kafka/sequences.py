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
LATER_MAX: Final = 16
"""How many batches behind the earliest one are remembered. Kafka's clients have at most five in flight."""
_PRODUCER: Final = struct.Struct(">43xqhi")
"""The producer id, epoch and sequence number in the header of a batch."""
_SEQUENCES: Final = 1 << 31
"""Sequence numbers wrap around at this value."""
_ALSO_RETRIED: Final = (ErrorCode.out_of_order_sequence_number, ErrorCode.concurrent_transactions)
"""Errors after which clients send the batch again, although the codes are not marked as retriable."""


class _Earliest(NamedTuple):
    """The earliest batch of one producer in one partition that is not known to be written."""

    sequence: int
    later: tuple[int, ...] = ()
    """The sequence numbers of the later batches that have come since, in that order."""
    has_gap: bool = False
    """Whether the earliest batch itself is out of order, so that sending it again would not help."""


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
        # Clients retry in order. So if the first of the later batches comes again without the earliest, the
        # client has sent the earliest over another connection, and the later batches stop waiting for it.
        is_first_later_again = earliest.later[:1] == (sequence,)
        if _precedes(earliest.sequence, sequence) and not is_first_later_again:
            if sequence not in earliest.later and len(earliest.later) < LATER_MAX:
                self._earliest[key] = earliest._replace(later=(*earliest.later, sequence))
            return earliest.sequence
        self._earliest[key] = _Earliest(sequence)
        if len(self._earliest) > PARTITIONS_MAX:
            del self._earliest[next(iter(self._earliest))]
        return None

    def answered(self, partition: Hashable, batch: bytes | None, code: ErrorCode) -> ErrorCode:
        """Note a batch's outcome, and return the code for its client.

        A batch may be out of order only because an earlier batch has got a retriable error, or still waits
        for a leader that has died. The later batch then gets a retriable error, since librdkafka aborts its
        transaction when it is told of a gap. With Kafka, both batches would have failed together, with their
        connection.
        """
        if (found := _place_of(partition, batch)) is None:
            return code
        key, sequence = found
        if (earliest := self._earliest.get(key)) is None:
            return code

        is_gap = code is ErrorCode.out_of_order_sequence_number
        if is_gap and _precedes(earliest.sequence, sequence) and not earliest.has_gap:
            return ErrorCode.not_leader_or_follower

        if code is ErrorCode.none:
            self._forget_up_to(key, sequence)
        elif earliest.sequence == sequence:
            if code.retriable or code in _ALSO_RETRIED:
                self._earliest[key] = earliest._replace(has_gap=is_gap)
            else:
                del self._earliest[key]  # nothing has to wait for a batch that is refused for good
        return code

    def _forget_up_to(self, key: Hashable, written: int) -> None:
        """Forget a batch that is written, and those before it. The next batch becomes the earliest."""
        earliest = self._earliest[key]
        unwritten = [each for each in (earliest.sequence, *earliest.later) if _precedes(written, each)]
        if unwritten:
            self._earliest[key] = _Earliest(unwritten[0], tuple(unwritten[1:]))
        else:
            del self._earliest[key]


def _precedes(first: int, second: int) -> bool:
    """Whether one sequence number comes before another, also where the numbers wrap around."""
    return 0 < (second - first) % _SEQUENCES < _SEQUENCES // 2


def _place_of(partition: Hashable, batch: bytes | None) -> tuple[Hashable, int] | None:
    """Return the key of a batch's sequence, which is its partition, producer id and epoch, and the batch's
    sequence number. Returns None for a batch without a producer id.
    """
    if batch is None or len(batch) < _PRODUCER.size:
        return None
    producer_id, epoch, sequence = _PRODUCER.unpack_from(batch)
    return None if producer_id < 0 or sequence < 0 else ((partition, producer_id, epoch), sequence)
