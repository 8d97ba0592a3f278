"""Gathers the small batches that many clients send to a partition in one round (rule 75).

A partition's first batch in a round is appended immediately, so that a batch that is alone does not wait. The
later ones share one write, before the round's push and sync begin.

`serving/produce.py` is the caller. It calls `append_now` before it appends any batch itself, so the batches
of a partition keep their order.
"""

from __future__ import annotations

from typing import Final, Protocol

from millpond.wire.errors import MillpondError
from millpond_broker.core.replication.leader import Acks
from millpond_broker.core.replication.rounds import Rounds
from millpond_broker.replication.partition import Appended, Partition

BATCH_BYTES_MAX: Final = 8 << 10
"""A larger batch gains little from sharing a write."""
BATCHES_MAX: Final = 128
"""When a partition has gathered this many batches, they are appended without waiting for the round's end."""


class Sender(Protocol):
    """Waits for one batch, which was sent with acks=all."""

    def note_append(self, partition: Partition, outcome: Appended | MillpondError) -> None:
        """Take what `Partition.produce` has returned or raised."""

    def settle(self, error: MillpondError | None) -> None:
        """See `AckReceiver`."""


class AppendCoalescer:
    """The gathered batches of all streams of a broker."""

    def __init__(self, rounds: Rounds) -> None:
        self._rounds = rounds
        self._gathered: dict[Partition, list[tuple[bytes, Sender]]] = {}
        """The waiting batches by partition. Each partition with a batch in this round has an entry."""

    def has_begun(self, partition: Partition) -> bool:
        """Return whether the partition has had a batch in this round, and record that it has one now."""
        if partition in self._gathered:
            return True
        if not self._gathered:
            self._rounds.append.add(self._end_round)
        self._gathered[partition] = []
        return False

    def add(self, partition: Partition, data: bytes, sender: Sender) -> None:
        """Gather a batch for a partition whose round has begun."""
        gathered = self._gathered[partition]
        gathered.append((data, sender))
        if len(gathered) >= BATCHES_MAX:
            self.append_now(partition)

    def append_now(self, partition: Partition) -> None:
        """Append what is gathered for a partition whose round has begun, so that no batch overtakes it."""
        gathered, self._gathered[partition] = self._gathered[partition], []
        _append(partition, gathered)

    def _end_round(self) -> None:
        """Append all that is gathered, at the end of the round."""
        by_partition = self._gathered
        self._gathered = {}
        for partition, gathered in by_partition.items():
            if gathered:
                _append(partition, gathered)


def _append(partition: Partition, gathered: list[tuple[bytes, Sender]]) -> None:
    """Append gathered batches, in one write if possible, and tell each sender its outcome."""
    if not gathered:
        return
    try:
        together = partition.produce_together(gathered)
    except MillpondError as error:
        for _, sender in gathered:
            sender.note_append(partition, error)
        return
    if together is not None:
        for (_, sender), appended in zip(gathered, together, strict=True):
            sender.note_append(partition, appended)
        return
    # Some batch is invalid, a duplicate, or not plain. Appending them one by one gives each its own outcome.
    for data, sender in gathered:
        outcome: Appended | MillpondError
        try:
            outcome = partition.produce(data, Acks.ALL, sender)
        except MillpondError as error:
            outcome = error
        sender.note_append(partition, outcome)
