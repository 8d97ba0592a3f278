"""Decides where a reader can stop without dividing a transaction (rule 61).

A reader's *ends* are one offset in each partition. They *divide* a transaction that has records both before
an end and behind one.
"""

from __future__ import annotations

from collections.abc import Mapping

from millpond._core.backup.transactions import LateTransactions, Transaction
from millpond.wire.records.header import Attributes, BatchHeader
from millpond.wire.records.record import TopicPartition

_KINDS = int(Attributes.TRANSACTIONAL | Attributes.CONTROL)
_TRANSACTIONAL = int(Attributes.TRANSACTIONAL)


def transaction_of(header: BatchHeader) -> Transaction | None:
    """Return the transaction whose records a batch has. None for an ordinary batch, and for a marker."""
    is_part = header.attributes & _KINDS == _TRANSACTIONAL
    return (header.producer_id, header.producer_epoch) if is_part else None


def may_hide_transaction(header: BatchHeader, expected: int, compacted_to: int) -> bool:
    """Whether compaction may have removed a transaction's records, or their flag, from the offset `expected`
    to the end of this batch.
    """
    if expected >= compacted_to:
        return False
    follows_hole = header.base_offset > expected
    return follows_hole or not header.attributes & _KINDS


def lacks_records(header: BatchHeader, expected: int, compacted_to: int) -> bool:
    """Whether compaction has removed records from the offset `expected` to the end of this batch."""
    if expected >= compacted_to:
        return False
    has_unused_offsets = header.record_count <= header.last_offset_delta
    is_thinned = has_unused_offsets and not header.attributes & Attributes.CONTROL
    return is_thinned or header.base_offset > expected


class EndSearch:
    """Raises ends until they divide no transaction. `see` must get each partition's batches in order."""

    def __init__(self, ends: Mapping[TopicPartition, int]) -> None:
        self.ends = dict(ends)
        self.late = LateTransactions()
        """What a reader has to leave out if it stops at the original ends."""
        self._original = ends
        self._parts: dict[Transaction, dict[TopicPartition, range]] = {}
        """For each transaction, the offsets that it spans in each partition."""

    def see(self, key: TopicPartition, header: BatchHeader) -> None:
        """Note a batch."""
        self.late.see(key, header, self._original[key])
        if (transaction := transaction_of(header)) is not None:
            parts = self._parts.setdefault(transaction, {})
            start = parts[key].start if key in parts else header.base_offset
            parts[key] = range(start, header.next_offset)

    def extend(self) -> None:
        """Raise `ends` as little as possible, so that no transaction lies on both sides.

        Passing one transaction can divide another, so this repeats until no end moves.
        """
        ends = self.ends
        has_moved = True
        while has_moved:
            has_moved = False
            for parts in self._parts.values():
                begins_before_an_end = any(part.start < ends[key] for key, part in parts.items())
                if not begins_before_an_end:
                    continue
                for key, part in parts.items():
                    if part.stop > ends[key]:
                        ends[key] = part.stop
                        has_moved = True

    def stuck_below(self, written: Mapping[TopicPartition, int]) -> frozenset[Transaction]:
        """Return the transactions that begin between `ends` and `written` in some partition."""
        return frozenset(
            transaction
            for transaction, parts in self._parts.items()
            if any(self.ends[key] <= part.start < written[key] for key, part in parts.items())
        )


class LeftOut:
    """The transactions that a consumer skips, because its ends would divide them."""

    def __init__(
        self, transactions: frozenset[Transaction], whole_below: Mapping[TopicPartition, int]
    ) -> None:
        """`whole_below`: by partition, how far compaction can go without touching these transactions."""
        self.transactions = transactions
        self.whole_below = whole_below
        self.first: dict[TopicPartition, int] = {}
        """The first skipped offset in each partition."""

    def passes_over(self, key: TopicPartition, header: BatchHeader) -> bool:
        """Whether a batch is left out, which is then noted in `first`."""
        if transaction_of(header) not in self.transactions:
            return False
        self.first.setdefault(key, header.base_offset)
        return True
