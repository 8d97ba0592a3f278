"""Which worker owns a partition of an ordered queue, and when the partition moves to another (rule Q7)."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final, Protocol

from millpond.wire.errors import MillpondError
from millpond_broker.core.backoff import Backoff
from millpond_broker.core.queues.lease_table import LeaseTable
from millpond_broker.core.queues.leases import Answer
from millpond_broker.core.queues.order import CHOICES_MAX, preferred

OFFER_SECONDS: Final = 1.0
"""The time after which messages that no worker has taken are offered again, to other workers."""
YIELD_SECONDS: Final = 5.0
"""How long the owner has to finish its messages, so that the partition can move to another worker. The
partition's keys make no progress meanwhile.
"""
MOVE_BACKOFF: Final = Backoff.fixed(60.0)
"""The pause before another attempt to move the partition, if the owner took longer."""


class WorkerSubscription(Protocol):
    """A worker's subscription to one partition."""

    worker: str

    @property
    def credit(self) -> int:
        """How many messages the worker can take now."""

    def ready(self) -> int:
        """Notify the worker that there may be messages, and return how many it can take now."""

    def settled(self, answer: Answer) -> None:
        """Notify the worker that an outcome, or another change that it requested, is stored."""

    def cancelled(self, ticket: int, offset: int) -> None:
        """Notify the worker that a message which it holds was cancelled. This may be repeated."""

    def end(self, error: MillpondError) -> None:
        """End the subscription with this error."""


class PartitionOwnership:
    """Moves one partition of an ordered queue to its preferred worker."""

    def __init__(
        self, number: int, subscriptions: Mapping[str, WorkerSubscription], count: Callable[[], int]
    ) -> None:
        """`number`: the partition's number. `subscriptions`: those of the connected workers, by id.
        `count`: returns the topic's number of partitions.
        """
        self._number = number
        self._subscriptions = subscriptions
        self._count = count
        self._chosen = ""
        self._chosen_of = -1
        """The preferred worker, and the value of `LeaseTable.members` for which it was chosen."""
        self._compared: set[str] = set()
        """The workers at that time, if hashing alone chose. Only new ones can then beat the chosen one."""
        self._yields_since: float | None = None
        """Since when the owner gets no new messages, so that the partition can move to another worker."""
        self._free_since: float | None = None
        """Since when the partition has been free for the preferred worker."""
        self._stays_until = 0.0
        """Until when the owner keeps the partition, because the last attempt to move it took too long."""

    def offer(self, table: LeaseTable, now: float) -> bool:
        """Wake the preferred worker and the owner. Return False if neither wants messages, or if the
        preferred worker has not taken the free partition in time.
        """
        if self._free_since is not None and now - self._free_since >= OFFER_SECONDS:
            return False
        wanted = self._preferred_worker(table), self._subscriptions.get(table.owner or "")
        credit = [subscription.ready() for subscription in wanted if subscription is not None]
        return any(credit)

    def _preferred_worker(self, table: LeaseTable) -> WorkerSubscription | None:
        """Return the worker that should own the partition, if it is connected."""
        if table.members != self._chosen_of:
            self._chosen_of = table.members
            partitions = max(self._count(), self._number + 1)
            names = set(table.workers)
            are_many = len(names) * partitions > CHOICES_MAX
            if are_many and self._chosen in names:
                rivals = (self._chosen, *(names - self._compared))
                self._chosen = preferred(rivals, self._number, CHOICES_MAX + 1) or ""
            else:
                self._chosen = preferred(names, self._number, partitions) or ""
            self._compared = names if are_many else set()
        return self._subscriptions.get(self._chosen)

    def may_take(self, table: LeaseTable, subscription: WorkerSubscription, now: float) -> bool:
        """Whether a worker may take messages. It must yield to the preferred worker if that one has
        credit.
        """
        first = self._preferred_worker(table)
        if first is subscription and table.owner != subscription.worker and not table.is_free:
            return True  # it gets nothing yet, and the owner's time to finish keeps running
        if first is None or first is subscription or first.credit <= 0 or now < self._stays_until:
            self._yields_since = self._free_since = None
            return True
        if table.is_free:
            if self._free_since is None:
                self._free_since = now
            first.ready()
            return now - self._free_since >= OFFER_SECONDS  # the preferred worker does not take it
        self._free_since = None
        if self._yields_since is None:
            self._yields_since = now
        if now - self._yields_since < YIELD_SECONDS and not table.has_waiting(now + YIELD_SECONDS):
            return table.is_held_up(subscription.worker)  # the owner finishes what it holds
        self._yields_since = None
        self._stays_until = now + MOVE_BACKOFF.fixed_s
        return True
