"""Gathers the small batches that many clients send to a partition in one turn of the event loop.

The first batch of a turn is appended at once, so that a lone one does not wait. The others share one write
and one step of the leader, before the turn's push and sync begin.
"""

from __future__ import annotations

import asyncio
from typing import Final, Protocol

from millpond.wire.errors import MillpondError
from millpond_broker.core.replication.leader import Acks
from millpond_broker.replication.partition import Appended, Partition

BATCH_BYTES_MAX: Final = 8 << 10
"""A larger batch gains little from sharing a write."""
BATCHES_MAX: Final = 128
"""So many are appended without waiting for the end of the turn."""


class Sender(Protocol):
    """Waits for one batch, which was sent with acks=all."""

    def appended(self, partition: Partition, outcome: Appended | MillpondError) -> None:
        """Take what `Partition.produce` has returned or raised."""

    def settle(self, error: MillpondError | None) -> None:
        """See `AckReceiver`."""


class AppendCoalescer:
    """The gathered batches of all streams of a broker."""

    def __init__(self) -> None:
        self._gathered: dict[Partition, list[tuple[bytes, Sender]]] = {}
        """It has each partition that has got a batch in this turn."""

    def has_begun(self, partition: Partition) -> bool:
        """Whether the partition has had a batch in this turn. From now on, it has."""
        if partition in self._gathered:
            return True
        if not self._gathered:
            asyncio.get_running_loop().call_soon(self._end)
        self._gathered[partition] = []
        return False

    def add(self, partition: Partition, data: bytes, sender: Sender) -> None:
        """Gather a batch for a partition whose turn has begun."""
        gathered = self._gathered[partition]
        gathered.append((data, sender))
        if len(gathered) >= BATCHES_MAX:
            self.append_now(partition)

    def append_now(self, partition: Partition) -> None:
        """Append what is gathered for a partition whose turn has begun, so that no batch overtakes it."""
        gathered, self._gathered[partition] = self._gathered[partition], []
        _append(partition, gathered)

    def _end(self) -> None:
        by_partition = self._gathered
        self._gathered = {}
        for partition, gathered in by_partition.items():
            _append(partition, gathered)


def _append(partition: Partition, gathered: list[tuple[bytes, Sender]]) -> None:
    if not gathered:
        return
    try:
        together = partition.produce_together(gathered)
    except MillpondError as error:
        for _, sender in gathered:
            sender.appended(partition, error)
        return
    if together is not None:
        for (_, sender), appended in zip(gathered, together, strict=True):
            sender.appended(partition, appended)
        return
    for data, sender in gathered:
        outcome: Appended | MillpondError
        try:
            outcome = partition.produce(data, Acks.ALL, sender)
        except MillpondError as error:
            outcome = error
        sender.appended(partition, outcome)
