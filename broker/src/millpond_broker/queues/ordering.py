"""Which worker has a partition whose messages are worked on in order, and when another one gets it (Q7)."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final, Protocol

from millpond.wire.errors import MillpondError
from millpond_broker.core.queues.lease_table import LeaseTable
from millpond_broker.core.queues.leases import Answer
from millpond_broker.core.queues.order import preferred

OFFER_SECONDS: Final = 1.0
"""The time after which messages that no worker has taken are offered again, to the next ones."""
YIELD_SECONDS: Final = 5.0
"""For a worker to finish what it has, so that the partition goes to another one. Its keys stand still."""
STAY_SECONDS: Final = 60.0
"""Before that is tried again, if it took longer."""


class Taker(Protocol):
    """A worker's interest in one partition."""

    worker: str

    @property
    def credit(self) -> int:
        """How many messages it can take now."""

    def ready(self) -> int:
        """There may be messages to take. How many it can take now."""

    def settled(self, answer: Answer) -> None:
        """The outcome of messages, or whatever else it wanted, is stored."""

    def end(self, error: MillpondError) -> None:
        """Nothing more comes from this partition."""


class Turns:
    """See the module."""

    def __init__(self, number: int, takers: Mapping[str, Taker], count: Callable[[], int]) -> None:
        """`number`: that of the partition. `takers`: those that are connected, by worker. `count`: the
        partitions of the topic.
        """
        self._number = number
        self._takers = takers
        self._count = count
        self._chosen, self._chosen_of = "", -1
        """The worker that is to have the partition, and of which members."""
        self._yields_since: float | None = None
        """Since when its owner gets nothing new, so that the partition can go to another worker."""
        self._free_since: float | None = None
        """Since when that one could have it."""
        self._stays_until = 0.0
        """Before which its owner keeps it, because that took too long."""

    def offer(self, delivery: LeaseTable, now: float) -> bool:
        """Wake the worker that is to have the partition, and the one that has it. False: neither wants
        messages, or the first one does not come for them.
        """
        if self._free_since is not None and now - self._free_since >= OFFER_SECONDS:
            return False
        wanted = self._preferred(delivery), self._takers.get(delivery.owner or "")
        credit = [taker.ready() for taker in wanted if taker is not None]
        return any(credit)

    def _preferred(self, delivery: LeaseTable) -> Taker | None:
        """The worker that is to have the partition."""
        if delivery.members != self._chosen_of:
            self._chosen_of = delivery.members
            partitions = max(self._count(), self._number + 1)
            self._chosen = preferred(delivery.workers, self._number, partitions) or ""
        return self._takers.get(self._chosen)

    def may_take(self, delivery: LeaseTable, taker: Taker, now: float) -> bool:
        """A worker leaves the partition to the one that is to have it, if that one wants it."""
        first = self._preferred(delivery)
        if first is taker and delivery.owner != taker.worker and not delivery.is_free:
            return True  # it gets nothing yet, and the time that the owner has goes on
        if first is None or first is taker or first.credit <= 0 or now < self._stays_until:
            self._yields_since = self._free_since = None
            return True
        if delivery.is_free:
            if self._free_since is None:
                self._free_since = now
            first.ready()
            return now - self._free_since >= OFFER_SECONDS  # it does not come
        self._free_since = None
        if self._yields_since is None:
            self._yields_since = now
        if now - self._yields_since < YIELD_SECONDS and not delivery.has_waiting(now + YIELD_SECONDS):
            return delivery.is_held_up(taker.worker)  # it finishes what it has
        self._yields_since, self._stays_until = None, now + STAY_SECONDS
        return True
