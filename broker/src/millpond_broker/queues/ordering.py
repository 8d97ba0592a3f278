"""Which worker owns a partition of an ordered queue, and when the partition moves to another (rule Q7).

The *owner* is the worker that gets the partition's messages now. The *preferred* worker is the one that
should get them, so that the partitions are spread evenly. To move the partition, the owner gets nothing new
until it has finished what it holds.
"""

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
"""The pause before another attempt to move the partition, if the owner needs more than YIELD_SECONDS."""


class WorkerSubscription(Protocol):
    """A worker's subscription to one partition, as its dispatcher sees it.

    `PartitionWork` implements this for a stream, and `ReceiptCall` for a single call.
    """

    worker: str
    """The worker's id."""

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
        """The id of the preferred worker; empty if there is none."""
        self._chosen_at_version = -1
        """The value of `LeaseTable.members_version` for which the preferred worker was chosen."""
        self._compared: set[str] = set()
        """The workers among which it was chosen, if they were so many that hashing alone decided. Only a
        worker that has joined since can then beat the chosen one.
        """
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
        candidates = self._preferred_worker(table), self._subscriptions.get(table.owner or "")
        # This is a list so that both are woken, even if the first one has credit.
        has_credit = [subscription.ready() for subscription in candidates if subscription is not None]
        return any(has_credit)

    def _preferred_worker(self, table: LeaseTable) -> WorkerSubscription | None:
        """Return the worker that should own the partition, if it is connected."""
        if table.members_version != self._chosen_at_version:
            self._chosen_at_version = table.members_version
            partitions = max(self._count(), self._number + 1)
            names = set(table.workers)
            are_many = len(names) * partitions > CHOICES_MAX
            if are_many and self._chosen in names:
                rivals = (self._chosen, *(names - self._compared))
                # With this number of partitions, `preferred` hashes although it gets only a few names.
                self._chosen = preferred(rivals, self._number, CHOICES_MAX + 1) or ""
            else:
                self._chosen = preferred(names, self._number, partitions) or ""
            self._compared = names if are_many else set()
        return self._subscriptions.get(self._chosen)

    def may_take(self, table: LeaseTable, subscription: WorkerSubscription, now: float) -> bool:
        """Whether a worker may take messages. It must yield to the preferred worker, if that has credit.

        The calls also drive the move of the partition: they start and end the times for which workers wait.
        """
        preferred_worker = self._preferred_worker(table)
        is_preferred = preferred_worker is subscription
        is_next_owner = is_preferred and table.owner != subscription.worker
        if is_next_owner and not table.is_free:
            return True  # the table gives it nothing yet, and the owner's time to finish keeps running
        if preferred_worker is None or is_preferred:
            self._end_move()
            return True
        if preferred_worker.credit <= 0 or now < self._stays_until:
            self._end_move()
            return True
        if table.is_free:
            if self._free_since is None:
                self._free_since = now
            preferred_worker.ready()
            return now - self._free_since >= OFFER_SECONDS  # the preferred worker has had its chance
        self._free_since = None
        if self._yields_since is None:
            self._yields_since = now
        has_time_left = now - self._yields_since < YIELD_SECONDS
        if has_time_left and not table.has_waiting(now + YIELD_SECONDS):
            # The owner gets only the redeliveries without which it cannot finish what it holds.
            return table.is_held_up(subscription.worker)
        # The owner cannot finish in time, so it keeps the partition for a while.
        self._yields_since = None
        self._stays_until = now + MOVE_BACKOFF.fixed_s
        return True

    def _end_move(self) -> None:
        self._yields_since = None
        self._free_since = None
