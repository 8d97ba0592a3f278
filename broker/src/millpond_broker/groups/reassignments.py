"""How often the partitions of groups are reassigned, and how long that takes."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from millpond_broker.core.groups.state import Group
from millpond_broker.observe.metrics import Histogram
from millpond_broker.system import Clock


class Reassignments:
    """Those of one coordinator. One begins when members change or a partition has to move, and ends when
    every partition is with its new reader.
    """

    def __init__(self, groups: Mapping[str, Group], clock: Clock, seconds: Histogram) -> None:
        """`groups`: as they are now, at each call. `seconds` counts the reassignments of all coordinators."""
        self.counts: Final[dict[str, int]] = {}
        """By group, since this coordinator took over."""
        self._groups = groups
        self._clock = clock
        self._seconds = seconds
        self._began: dict[str, float] = {}

    def look(self, name: str) -> None:
        """Something may have changed in this group, or groups may have been deleted."""
        group = self._groups.get(name)
        if group is None:
            for gone in (self.counts.keys() | self._began.keys()) - self._groups.keys():
                self.counts.pop(gone, None)
                self._began.pop(gone, None)
        elif group.revoked or not group.is_balanced:
            self._began.setdefault(name, self._clock.monotonic())
        elif name in self._began:
            self._seconds.observe(self._clock.monotonic() - self._began.pop(name))
            self.counts[name] = self.counts.get(name, 0) + 1
