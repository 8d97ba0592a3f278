"""The other session pools: what their heartbeats say, and which one cleans up after dead ones. No I/O.

A pool is what one gateway keeps for the clients of one credential. Its heartbeats are values in the table of
sessions. Every `now` is monotonic time.
"""

from __future__ import annotations

import json
import math
from collections.abc import Collection, Iterator
from typing import Final, NamedTuple

from millpond_gateway.shared.membership import DEAD_SECONDS, Membership

BEAT_SECONDS: Final = 1.0
"""How often a pool stores its value, if that has changed."""
BEATS_MAX: Final = 2
"""After this many intervals a pool stores its value even if it is unchanged."""
HELLO_SECONDS: Final = 1.0
"""Every pool answers a new one within this time, so the new one soon knows which values are of dead pools."""


class _PoolState(NamedTuple):
    """The content of a heartbeat: the pool's settled offsets, and its shared subscriptions."""

    settled: tuple[int, ...] = ()
    shares: Collection[str] = ()
    epochs: tuple[int, ...] = ()
    """The leader epochs that belong to `settled`. Older gateways send none."""


class Peers:
    """One pool's view of the other pools. `own` is this pool's id."""

    def __init__(self, own: str) -> None:
        self.own: Final = own
        self._members = Membership[str, _PoolState]()
        self._adopt_at = DEAD_SECONDS
        """When to adopt the sessions of pools that are gone, by the membership's clock."""

    def record_existing(self, pool_id: str, value: bytes) -> None:
        """Record a value that was in the table when this pool started."""
        self._members.record_existing(pool_id, _decode_heartbeat(value))

    def record_heartbeat(self, pool_id: str, value: bytes | None, now: float) -> bool:
        """Record a heartbeat, or with None that a pool has left. Returns whether to answer a new pool."""
        if pool_id == self.own:
            self._members.record_own_heartbeat(now)
        elif value is not None:
            return self._members.record_heartbeat(pool_id, _decode_heartbeat(value))
        elif self._members.remove(pool_id):
            self.schedule_adoption(DEAD_SECONDS)  # its clients may reconnect to other pools meanwhile
        return False

    @property
    def contact_s(self) -> float:
        """For how long this pool has been in touch with the cluster, as its own heartbeats tell."""
        return self._members.clock

    def is_discovering(self, now: float) -> bool:
        """Whether this pool has only just started, so that it may not have heard every live pool yet."""
        return self._members.joined_at is None or now < self._members.joined_at + HELLO_SECONDS

    def is_alive(self, pool_id: str) -> bool:
        """Whether a pool is this one, or has sent a heartbeat recently."""
        return pool_id == self.own or self._members.is_alive(pool_id)

    def live_pools(self) -> Iterator[str]:
        """Yield the other pools that are alive."""
        return (pool_id for pool_id, _ in self._members.live_members())

    @property
    def may_have_others(self) -> bool:
        """Whether another pool is alive, or was found at the start and is not known to be dead."""
        return self._members.has_unconfirmed or any(self.live_pools())

    def settled_offsets_of(self, pool_id: str) -> tuple[int, ...]:
        """Return, for each partition, the offset below which a pool's clients had received everything."""
        return (self._members.value_of(pool_id) or _PoolState()).settled

    def settled_epochs_of(self, pool_id: str) -> tuple[int, ...]:
        """Return the leader epochs that belong to a pool's settled offsets."""
        return (self._members.value_of(pool_id) or _PoolState()).epochs

    def pools_with_share(self, share: str) -> list[str]:
        """Return the other pools whose clients have this shared subscription."""
        return [pool_id for pool_id, state in self._members.live_members() if share in state.shares]

    def rank(self, now: float) -> int | None:
        """Return how many pools come before this one in maintaining offline sessions, or None if unknown."""
        return None if self.is_discovering(now) else sum(pool_id < self.own for pool_id in self.live_pools())

    def dead_pools(self) -> list[str]:
        """Return the dead pools that are not forgotten yet, and schedule the adoption of their sessions."""
        dead = self._members.members_silent_for(DEAD_SECONDS)
        if dead:
            self.schedule_adoption()
        return dead

    def forget(self, pool_id: str) -> None:
        """Forget a dead pool whose sessions have been adopted."""
        self._members.remove(pool_id)

    def schedule_adoption(self, delay_s: float = 0.0) -> None:
        """Make `should_adopt` true after this delay at the latest."""
        self._adopt_at = min(self._adopt_at, self._members.clock + delay_s)

    def should_adopt(self) -> bool:
        """Whether it is time to adopt the sessions of pools that are gone. Returning True clears the
        schedule.
        """
        if self._members.clock < self._adopt_at:
            return False
        self._adopt_at = math.inf
        return True


def encode_heartbeat(
    settled: tuple[int, ...], shares: Collection[str], epochs: tuple[int, ...] = ()
) -> bytes:
    """Encode a pool's heartbeat."""
    state: dict[str, object] = {"settled": settled, "shares": sorted(shares)}
    if epochs:
        state["epochs"] = epochs
    return json.dumps(state, separators=(",", ":")).encode()


def _decode_heartbeat(value: bytes) -> _PoolState:
    try:
        found = json.loads(value)
        return _PoolState(
            tuple(found.get("settled", ())),
            frozenset(found.get("shares", ())),
            tuple(found.get("epochs", ())),
        )
    except (ValueError, AttributeError, TypeError):
        return _PoolState()  # a later version may use another format; its pool is alive all the same
