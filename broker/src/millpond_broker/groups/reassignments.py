"""Counts how often the partitions of groups are reassigned, and measures how long that takes.

`groups/coordinator.py` reports the changes, and `groups/lag.py` exports the counts as metrics.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Final

from millpond_broker.core.groups.state import Group
from millpond_broker.observe.metrics import Histogram
from millpond_broker.system import Clock


class Reassignments:
    """Counts and times the reassignments of one coordinator. A reassignment begins when members change or a
    partition has to move, and ends when every partition has reached its new reader.
    """

    def __init__(self, groups: Mapping[str, Group], clock: Clock, seconds: Histogram) -> None:
        """`groups`: a live view of the groups. `seconds`: the histogram that all coordinators share."""
        self.counts: Final[dict[str, int]] = {}
        """Finished reassignments by group, since this coordinator took over."""
        self.moved: Final[Counter[str]] = Counter()
        """By group, how many partitions were given to members."""
        self.timed_out: Final[Counter[str]] = Counter()
        """By group, how many members were removed because they did not give partitions up in time."""
        self._groups = groups
        self._clock = clock
        self._seconds = seconds
        self._began: dict[str, float] = {}
        """By group, when the reassignment that is under way began, by the monotonic clock."""

    def update(self, name: str) -> None:
        """Check whether a reassignment of this group has begun or ended, and forget deleted groups."""
        group = self._groups.get(name)
        if group is None:
            for by_group in (self.counts, self.moved, self.timed_out, self._began):
                for gone in by_group.keys() - self._groups.keys():
                    del by_group[gone]
        elif group.revoked or not group.is_balanced:
            self._began.setdefault(name, self._clock.monotonic())
        elif name in self._began:
            self._seconds.observe(self._clock.monotonic() - self._began.pop(name))
            self.counts[name] = self.counts.get(name, 0) + 1

    def count_timeout(self, name: str) -> None:
        """Count a member of this group whose revocation has timed out."""
        self.timed_out[name] += 1
