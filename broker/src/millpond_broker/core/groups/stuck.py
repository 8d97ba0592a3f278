"""Detects members that are alive but make no progress while their lag grows (rule G8).

`groups/lag.py` reports the progress of all members after each measurement of lag.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

from millpond_broker.core.groups.assignors import Partition

STUCK_MS: Final = 60_000
"""How long a lagging member may go without a commit. A member has as long to confirm a revocation."""

MemberName = tuple[str, str]
"""A group, and the id of one of its members."""


class Progress(NamedTuple):
    """A member's committed offsets and total lag in its assigned partitions."""

    positions: Mapping[Partition, int]
    lag_records: int | None
    """None if the lag of any of the partitions is unknown."""
    heard_at_ms: int
    """When the member's latest heartbeat arrived."""


@dataclass(slots=True)
class _Stall:
    """Tracks a lagging member whose committed offsets have not moved since `since_ms`."""

    positions: Mapping[Partition, int]
    since_ms: int
    lag_records_min: int
    """The least lag since the stall began. The lag has grown if it is above this."""
    is_stuck: bool = False

    def note_lag(self, lag_records: int, heard_at_ms: int, now_ms: int) -> bool:
        """Record the member's latest lag, and return whether the member has become stuck just now."""
        self.lag_records_min = min(self.lag_records_min, lag_records)
        if self.is_stuck or now_ms - self.since_ms < STUCK_MS:
            return False
        has_grown = lag_records > self.lag_records_min
        is_alive = heard_at_ms > self.since_ms
        self.is_stuck = has_grown and is_alive
        return self.is_stuck


class StuckMembers:
    """Finds stuck members by comparing their offsets and lag from one check to the next."""

    def __init__(self) -> None:
        self._stalls: dict[MemberName, _Stall] = {}
        self._by_group: dict[str, frozenset[str]] = {}

    def update(self, members: Mapping[MemberName, Progress], now_ms: int) -> list[MemberName]:
        """Record the progress of all members, and return those that have newly become stuck."""
        newly_stuck = []
        earlier_stalls = self._stalls
        self._stalls = {}
        for name, (positions, lag_records, heard_at_ms) in members.items():
            stall = earlier_stalls.get(name)
            if stall is not None and stall.positions != positions:
                stall = None  # the member has committed, or has other partitions
            if lag_records is not None:  # an unknown lag neither begins nor ends a stall
                if not lag_records:
                    continue
                if stall is None:
                    stall = _Stall(positions, now_ms, lag_records)
                if stall.note_lag(lag_records, heard_at_ms, now_ms):
                    newly_stuck.append(name)
            if stall is not None:
                self._stalls[name] = stall
        stuck: dict[str, set[str]] = {}
        for (group, member), stall in self._stalls.items():
            if stall.is_stuck:
                stuck.setdefault(group, set()).add(member)
        self._by_group = {group: frozenset(members) for group, members in stuck.items()}
        return newly_stuck

    def of(self, group: str) -> frozenset[str]:
        """Return the ids of the group's members that were stuck at the latest check."""
        return self._by_group.get(group, frozenset())
