"""Decides which transactions a snapshot leaves out, so that it contains none partially (rule 25).

The *cut* is the offset at which a snapshot ends in each partition. Partitions are cut at different instants,
and transactions overlap, so there may be no offsets that separate whole transactions. A transaction that
wrote after the cut is therefore left out everywhere, and so is every transaction that may depend on it. All
of these were committed after the snapshot began.

`_transport/backup/cut.py` feeds it the batches. Consumers and tables use parts of it too.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from typing import Any

from millpond.wire.records.header import Attributes, BatchHeader

Transaction = tuple[int, int]
"""Producer id and epoch."""
_COMMITTED = 1
"""The `base_sequence` that identifies a commit marker."""


class LateTransactions:
    """Finds the transactions to leave out. `see` gets each partition's batches around the cut, in order."""

    def __init__(self) -> None:
        self._late: set[Transaction] = set()
        self._written: dict[Transaction, dict[Hashable, int]] = {}
        """For each transaction, the offset of its last batch in each partition."""
        self._commits: dict[Transaction, dict[Hashable, int]] = {}
        """For each committed transaction, the offset of its marker in each partition."""

    def see(self, partition: Hashable, header: BatchHeader, cut: int) -> None:
        """Record a batch of a partition whose snapshot ends at the offset `cut`."""
        if not header.attributes & Attributes.TRANSACTIONAL:
            return
        transaction = header.producer_id, header.producer_epoch
        if not header.attributes & Attributes.CONTROL:
            self._written.setdefault(transaction, {})[partition] = header.base_offset
            if header.next_offset > cut:
                self._late.add(transaction)
        elif header.base_sequence == _COMMITTED:
            self._commits.setdefault(transaction, {})[partition] = header.base_offset

    def uncommitted_at(self, ends: Mapping[Any, int]) -> tuple[Transaction, ...]:
        """Return the transactions that have no commit marker below these offsets of their partitions."""
        committed = {
            transaction
            for transaction, markers in self._commits.items()
            if any(offset < ends[partition] for partition, offset in markers.items())
        }
        return tuple(sorted(self._written.keys() - committed))

    def left_out(self) -> tuple[Transaction, ...]:
        """Return the transactions that wrote after the cut, later ones of the same producers, and those that
        wrote after the commit marker of any of these.
        """
        found = set(self._late)
        new = self._late
        epochs: dict[int, int] = {}
        markers: dict[Hashable, int] = {}
        while committed := new & self._commits.keys():
            for producer_id, epoch in committed:
                epochs[producer_id] = min(epoch, epochs.get(producer_id, epoch))
                for partition, offset in self._commits[producer_id, epoch].items():
                    markers[partition] = min(offset, markers.get(partition, offset))
            new = {
                (producer_id, epoch)
                for (producer_id, epoch), written in self._written.items()
                if epoch > epochs.get(producer_id, epoch)
                or any(offset > markers.get(partition, offset) for partition, offset in written.items())
            } - found
            found |= new
        return tuple(sorted(found))
