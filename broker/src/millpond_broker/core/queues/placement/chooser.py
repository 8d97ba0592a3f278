"""Chooses a queue's placement from its settings and from what its workers ask for."""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

from millpond_broker.core.queues.leases import Terms
from millpond_broker.core.queues.placement.basic import Placement, Places
from millpond_broker.core.queues.placement.deferring import Deferring
from millpond_broker.core.queues.placement.in_order import InOrder
from millpond_broker.core.queues.placement.in_turns import InTurns
from millpond_broker.core.queues.placement.record_keys import KEY, KEY_IF_ANY, ONE_KEY, UNKNOWN
from millpond_broker.core.queues.settings import ORDERS, QueueSettings


class _Preference(NamedTuple):
    order: str
    is_keyless_free: bool | None
    """None: the worker is too old to say."""
    fair: str


class _Chosen(NamedTuple):
    is_in_order: bool = False
    source: str = ""


class PlacementChooser:
    """Knows which placement a lease table has, and which one it needs."""

    def __init__(self, *, may_defer: bool) -> None:
        self.may_defer = may_defer
        self.has_keys = True
        """Whether the keys of all records can be read."""
        self.is_pending = False
        """Whether nothing may be leased until `next_placement` is called."""
        self._of_workers: dict[str, _Preference] = {}
        self._preferences: Counter[_Preference] = Counter()
        self._current: _Chosen | None = None
        self._wanted: _Chosen | None = None

    def join(self, worker: str, terms: Terms) -> None:
        """Add a worker, or change its terms."""
        self.leave(worker)
        is_keyless_free = terms.is_keyless_free if terms.follows_order or not terms.is_in_order else None
        preference = self._of_workers[worker] = _Preference(terms.order, is_keyless_free, terms.fair)
        self._preferences[preference] += 1

    def leave(self, worker: str) -> None:
        """Remove a worker, if it is there."""
        if worker in self._of_workers:
            self._preferences -= Counter([self._of_workers.pop(worker)])

    def order(self, settings: QueueSettings) -> str:
        """Return the strictest order that the settings or any one worker ask for."""
        return max(
            [settings.order, *(preference.order for preference in self._preferences)], key=ORDERS.index
        )

    def choose(self, settings: QueueSettings) -> None:
        """Decide on the placement. An order goes before turns."""
        if not self.may_defer:
            return
        order = self.order(settings)
        if order == "none":
            source = settings.fair or max((preference.fair for preference in self._preferences), default="")
        elif order == "strict":
            source = ONE_KEY
        elif not self.has_keys or any(preference.is_keyless_free is None for preference in self._preferences):
            source = UNKNOWN
        else:
            source = (
                KEY_IF_ANY
                if self._preferences and all(it.is_keyless_free for it in self._preferences)
                else KEY
            )
        self._wanted = _Chosen(order != "none", source)
        self.is_pending = self._wanted != (self._current or _Chosen())

    def next_placement(self, places: Places) -> Placement | None:
        """Return a new placement if another one was chosen."""
        if self._wanted is None or self._wanted == self._current:
            return None
        is_in_order, source = self._current = self._wanted
        self.is_pending = False
        return (InOrder if is_in_order else InTurns)(places, source) if source else Deferring(places)
