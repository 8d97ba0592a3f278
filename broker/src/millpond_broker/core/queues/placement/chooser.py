"""Chooses a queue's placement from its settings and from what its workers ask for.

`lease_table` reports the workers and settings. `available_records` takes the new placement at its next tick,
and leases nothing until then.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import NamedTuple

from millpond.wire.ranges import OffsetSet
from millpond_broker.core.queues.leases import Terms
from millpond_broker.core.queues.placement.basic import Placement, Places
from millpond_broker.core.queues.placement.deferring import Deferring
from millpond_broker.core.queues.placement.in_order import InOrder
from millpond_broker.core.queues.placement.in_turns import InTurns
from millpond_broker.core.queues.placement.record_keys import KEY, KEY_IF_ANY, ONE_KEY
from millpond_broker.core.queues.settings import ORDERS, QueueSettings


class _Preference(NamedTuple):
    """The terms of a worker that matter for the placement."""

    order: str
    is_keyless_free: bool
    fair: str
    concurrency: int


class _Chosen(NamedTuple):
    """A kind of placement. The default needs no keys."""

    order: str = "none"
    source: str = ""
    is_fair: bool = False


class PlacementChooser:
    """Knows which placement a lease table has, and which one it needs."""

    def __init__(self, *, may_defer: bool) -> None:
        self.may_defer = may_defer
        """Whether deferred records can be stored. Until then, the basic `Placement` stays."""
        self.has_keys = True
        """Whether the keys of all records can be read."""
        self.is_pending = False
        """Whether nothing may be leased until `next_placement` is called."""
        self._of_workers: dict[str, _Preference] = {}
        self._preferences: Counter[_Preference] = Counter()
        """How many workers have each preference, so that a choice does not go through all workers."""
        self._current: _Chosen | None = None
        """None: the table still has the basic `Placement`."""
        self._wanted: _Chosen | None = None
        """None: nothing was chosen yet."""

    def join(self, worker: str, terms: Terms) -> None:
        """Add a worker, or change its terms."""
        self.leave(worker)
        preference = self._of_workers[worker] = _Preference(
            terms.order, terms.is_keyless_free, terms.fair, terms.concurrency
        )
        self._preferences[preference] += 1

    def leave(self, worker: str) -> None:
        """Remove a worker, if it is there."""
        if worker in self._of_workers:
            self._preferences -= Counter([self._of_workers.pop(worker)])

    @property
    def handlers(self) -> int:
        """How many records all workers can handle at once."""
        return sum(preference.concurrency * count for preference, count in self._preferences.items())

    def order(self, settings: QueueSettings) -> str:
        """Return the strictest order that the settings or any one worker ask for."""
        of_workers = [preference.order for preference in self._preferences]
        return max([settings.order, *of_workers], key=ORDERS.index)

    def choose(self, settings: QueueSettings) -> None:
        """Decide on the placement."""
        if not self.may_defer:
            return
        order = self.order(settings)
        fair = settings.fair or max((preference.fair for preference in self._preferences), default="")
        if order == "none":
            self._wanted = _Chosen(order, fair)
        else:
            source = self._source_for(order)
            self._wanted = _Chosen(order, source, is_fair=fair == KEY and source != ONE_KEY)
        # The basic placement leases as `Deferring` does, so that change holds up nothing.
        self.is_pending = self._wanted != (self._current or _Chosen())

    def _source_for(self, order: str) -> str:
        """Return which keys an order needs; see `record_keys`."""
        preferences = self._preferences
        if order == "strict" or not self.has_keys:
            return ONE_KEY
        if preferences and all(preference.is_keyless_free for preference in preferences):
            return KEY_IF_ANY
        return KEY

    @property
    def current_order(self) -> str:
        """The order that the current placement keeps."""
        return (self._current or _Chosen()).order

    def takes_successors(self, terms: Terms) -> bool:
        """Whether a worker keeps the order of the current placement among the records that it has."""
        order, source, _ = self._current or _Chosen()
        own_source = ONE_KEY if order == "strict" else KEY_IF_ANY if terms.is_keyless_free else KEY
        return order != "none" and terms.follows_order and own_source == source

    def next_placement(self, places: Places, unread: Callable[[], OffsetSet]) -> Placement | None:
        """Return a new placement if another kind was chosen. The caller has to use it from now on.

        `unread`: returns the records whose keys an order has to learn.
        """
        wanted = self._wanted
        if wanted is None or wanted == self._current:
            return None
        self._current = wanted
        self.is_pending = False
        if not wanted.source:
            return Deferring(places)
        if wanted.order != "none":
            return InOrder(places, wanted.source, unread(), is_fair=wanted.is_fair)
        return InTurns(places, wanted.source)
