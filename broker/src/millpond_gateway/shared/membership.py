"""A failure detector: decides from heartbeats which gateways are alive. It does no I/O.

Each member renews a value in a compacted topic, and is dead once it has not done so for a while. A member
measures that time on a clock that advances only when it reads its own heartbeat back. So an outage of the
cluster, during which nobody can write, makes nobody look dead.

The users, `mqtt.peers` and `kafka.peers`, each have their own values and their own topic.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, Generic, NamedTuple, TypeVar

DEAD_SECONDS: Final = 8.0
"""A member that has been silent for this long is dead."""
STEP_SECONDS_MAX: Final = 3.0
"""The most that one of its own heartbeats advances a member's clock, however late it is."""

K = TypeVar("K")
V = TypeVar("V")


class _Member(NamedTuple, Generic[V]):
    """Another member's latest value, and when it was seen by the membership's clock."""

    value: V
    seen_at: float
    is_confirmed: bool
    """Whether a heartbeat was seen. A value that was only found in the topic at startup may be that of a dead
    member.
    """


class Membership(Generic[K, V]):
    """One gateway's view of the other members: their keys, latest values and last heartbeats."""

    def __init__(self) -> None:
        self.clock = 0.0
        """For how many seconds this member has been in touch with the cluster."""
        self.joined_at: float | None = None
        """The monotonic time at which this member read its first heartbeat back."""
        self._beat_at = 0.0
        self._members: dict[K, _Member[V]] = {}

    def record_own_heartbeat(self, now: float) -> None:
        """Record that this member has read its own heartbeat back. `now` is monotonic time."""
        if self.joined_at is None:
            self.joined_at = now
        else:
            self.clock += min(now - self._beat_at, STEP_SECONDS_MAX)
        self._beat_at = now

    def record_existing(self, key: K, value: V) -> None:
        """Record a value that was already in the topic when this gateway opened it. For a member that is
        known, nothing changes.
        """
        self._members.setdefault(key, _Member(value, self.clock, is_confirmed=False))

    def record_heartbeat(self, key: K, value: V) -> bool:
        """Record the heartbeat of another member, and return whether that member is new."""
        is_new = key not in self._members
        self._members[key] = _Member(value, self.clock, is_confirmed=True)
        return is_new

    def remove(self, key: K) -> bool:
        """Forget a member, and return whether it was known."""
        return self._members.pop(key, None) is not None

    def value_of(self, key: K) -> V | None:
        """Return the latest value of a member, whether it is alive or dead."""
        return self._members[key].value if key in self._members else None

    def is_alive(self, key: K) -> bool:
        """Whether a member has sent a heartbeat recently."""
        member = self._members.get(key)
        return member is not None and member.is_confirmed and self.clock < member.seen_at + DEAD_SECONDS

    def live_members(self) -> Iterator[tuple[K, V]]:
        """Yield the key and value of each other member that is alive."""
        return ((key, member.value) for key, member in self._members.items() if self.is_alive(key))

    def members_silent_for(self, seconds: float) -> list[K]:
        """Return the members that have sent no heartbeat for this long."""
        return [key for key, member in self._members.items() if self.clock >= member.seen_at + seconds]

    @property
    def has_unconfirmed(self) -> bool:
        """Whether a member that was found in the topic at startup has sent no heartbeat since."""
        return not all(member.is_confirmed for member in self._members.values())
