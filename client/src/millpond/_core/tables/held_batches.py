"""Holds back the batches that a table has read, until it can show each transaction in one step (rule 62).

`_api.table_reader` drives this in *rounds*:

- It calls `begin_round`, and then asks the leaders for their high watermarks.
- It reads up to those. What it cannot read yet, it *sees ahead*: it gets only the batches' headers.
- It calls `end_round`, which returns the batches to show.

A reader gets only committed batches. So a transaction that was held when the round began has all its batches
below those high watermarks, and at the end of the round it is known whether the table has read them all.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from millpond._core.backup.transactions import Transaction
from millpond._core.consumer.fetch_buffer import FetchedBatch
from millpond._core.consumer.whole import may_hide_transaction, transaction_of
from millpond.wire.records.batch import Batch
from millpond.wire.records.header import BatchHeader
from millpond.wire.records.record import TopicPartition

IN_ORDER_SECONDS: Final = 1.0
"""How long batches are shown strictly in the order of their partitions. Transactions may overlap for ever, so
after this time a whole transaction may overtake those that were still open when it wrote.
"""
ENTRY_BYTES: Final = 1000
"""The assumed memory of a held batch, or of a transaction that was seen ahead, besides its records."""

Offsets = Mapping[TopicPartition, int]


class _Held(NamedTuple):
    item: FetchedBatch
    transaction: Transaction | None
    since: float


class HeldBatches:
    """The batches that a table has read and does not show yet."""

    def __init__(self) -> None:
        self.is_due = False
        """Whether a new round might release something."""
        self.round_bytes = 0
        """The size of what was added since the last round began."""
        self.ahead: dict[Transaction, dict[TopicPartition, int]] = {}
        """For each transaction that was seen ahead and may have unread batches: where those end, by
        partition.
        """
        self._held: dict[TopicPartition, list[_Held]] = {}
        self._held_bytes = 0
        self._asked: set[Transaction | None] = set()
        """The transactions that were held when the round began."""
        # A *doubt* is a sign that compaction may have hidden which transaction some batches belong to. These
        # count all doubts, those from before the round began, and those that a round has dealt with.
        self._doubts = self._doubts_asked = self._doubts_settled = 0
        self._together_to: Offsets = {}
        """After a doubt, all batches below these offsets must be released in one step, because any of them
        may belong to the same transaction.
        """

    @property
    def size_bytes(self) -> int:
        """About how much memory is in use."""
        return self._held_bytes + ENTRY_BYTES * len(self.ahead)

    def first_offset(self, key: TopicPartition) -> int | None:
        """Return the first offset that is held in a partition, if any."""
        return self._held[key][0].item.start if key in self._held else None

    def batches(self, key: TopicPartition) -> list[Batch]:
        """Return the batches that are held in a partition."""
        return [each.item.batch for each in self._held.get(key, ())]

    def hold(self, item: FetchedBatch, now: float) -> bool:
        """Take a partition's next batch, unless it can be shown at once. Return whether it is held."""
        header = item.batch.header
        key = item.cursor.key
        transaction = transaction_of(header)
        if may_hide_transaction(header, item.start, item.cursor.compacted_to):
            self.doubt()
        elif transaction is None and key not in self._held:
            self.moved()
            return False
        self._held.setdefault(key, []).append(_Held(item, transaction, now))
        self._held_bytes += _cost(item)
        self.round_bytes += _cost(item)
        self.is_due = True
        return True

    def moved(self) -> None:
        """Note that the reader has got further in some partition."""
        self.is_due = bool(self._held)

    def doubt(self) -> None:
        """Note that some batches may belong to a transaction without saying so."""
        self._doubts += 1
        self.is_due = True

    def see_ahead(self, key: TopicPartition, header: BatchHeader) -> None:
        """Note a batch that the reader may not have reached."""
        if (transaction := transaction_of(header)) is not None:
            self.ahead.setdefault(transaction, {})[key] = header.next_offset

    def begin_round(self) -> None:
        """Note that the leaders are about to be asked for their high watermarks."""
        self._asked = {each.transaction for held in self._held.values() for each in held}
        self._doubts_asked = self._doubts
        self.is_due = False
        self.round_bytes = 0

    def end_round(self, read_to: Offsets, written_to: Offsets, now: float) -> list[FetchedBatch]:
        """End a round, and return the batches to show in one step.

        `written_to` has the round's high watermarks. Everything below them was read, up to `read_to`, or seen
        ahead.
        """
        self.ahead = {
            transaction: ends
            for transaction, ends in self.ahead.items()
            if any(end > read_to[key] for key, end in ends.items())
        }
        if self._doubts_asked > self._doubts_settled:
            self._doubts_settled = self._doubts_asked
            self._together_to = written_to
        # A doubt that arose during this round needs the high watermarks of the next.
        if self._doubts > self._doubts_settled:
            return []
        is_in_order = all(now - held[0].since < IN_ORDER_SECONDS for held in self._held.values())
        waiting, barriers = self._find_waiting(is_in_order=is_in_order)
        kept: dict[TopicPartition, list[_Held]] = {}
        released = []
        for key, held in self._held.items():
            for index, each in enumerate(held):
                if index >= barriers[key] or each.transaction in waiting:
                    kept.setdefault(key, []).append(each)
                else:
                    released.append(each.item)
        shown_to = {**read_to, **{key: held[0].item.start for key, held in kept.items()}}
        if any(shown_to[key] < end for key, end in self._together_to.items()):
            return []
        self._held = kept
        self._together_to = {}
        self._held_bytes -= sum(map(_cost, released))
        self.is_due &= bool(kept)
        return released

    def _find_waiting(self, *, is_in_order: bool) -> tuple[set[Transaction], dict[TopicPartition, int]]:
        """Return the transactions that must wait, and for each partition the index from which all batches
        must.

        A transaction waits if it was not held when the round began, if it has unread batches, or if one of
        its batches must not be shown before another transaction that waits.
        """
        dependent_from = self._find_dependent_indexes(is_in_order=is_in_order)
        left = [each for each in dependent_from if each not in self._asked or each in self.ahead]
        waiting = set(left)
        barriers = {key: len(held) for key, held in self._held.items()}
        while left:
            for key, index in dependent_from[left.pop()].items():
                for each in self._held[key][index : barriers[key]]:
                    if each.transaction is not None and each.transaction not in waiting:
                        waiting.add(each.transaction)
                        left.append(each.transaction)
                barriers[key] = min(index, barriers[key])
        return waiting, barriers

    def _find_dependent_indexes(self, *, is_in_order: bool) -> dict[Transaction, dict[TopicPartition, int]]:
        """Return, for each held transaction and partition, the index from which batches must not be shown
        before that transaction.

        With `is_in_order`, that is the transaction's first batch. Otherwise it is the transaction's end,
        because what was written after the end may have been computed from its values.
        """
        found: dict[Transaction, dict[TopicPartition, int]] = {}
        for key, held in self._held.items():
            latest: dict[int, Transaction] = {}
            for index, (item, transaction, _) in enumerate(held):
                header = item.batch.header
                before = latest.get(header.producer_id)
                # This batch is the marker of `before`, or belongs to its producer's next transaction.
                if before is not None and transaction != before:
                    found[before].setdefault(key, index)
                if transaction is not None:
                    latest[header.producer_id] = transaction
                    indexes = found.setdefault(transaction, {})
                    if is_in_order:
                        indexes.setdefault(key, index)
        return found


def _cost(item: FetchedBatch) -> int:
    return ENTRY_BYTES + len(item.batch.data)
