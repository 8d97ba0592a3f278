"""Tracks the other session pools: what their heartbeats say, and which pool cleans up after dead ones.

A pool is what one gateway keeps for the clients on one connection to the cluster. Its heartbeats are values
in the table of sessions. To *adopt* the sessions of a dead pool is to mark them as offline, so that their
wills and expiries become due.

`session_pool` reports the heartbeats, and `sessions.keeper` and `sessions.table` ask about them. This module
does no I/O. Every `now` is monotonic time.
"""

from __future__ import annotations

import json
import math
from collections.abc import Collection, Iterator
from typing import Final, NamedTuple

from millpond_gateway.shared.membership import DEAD_SECONDS, Membership

BEAT_SECONDS: Final = 1.0
"""How often a pool stores its heartbeat, if the content has changed."""
BEATS_MAX: Final = 2
"""After this many intervals, a pool stores its heartbeat even if the content is unchanged."""
HELLO_SECONDS: Final = 1.0
"""Every live pool answers a new pool with a heartbeat within this time. So the new pool soon knows which of
the stored heartbeats are those of dead pools.
"""


class _PoolState(NamedTuple):
    """The content of a heartbeat: the pool's settled offsets, and its shared subscriptions."""

    settled: tuple[int, ...] = ()
    """For each partition of the log, the offset below which the pool's persistent sessions have received
    everything. Sessions with `is_apart` are not covered.
    """
    shares: Collection[str] = ()
    epochs: tuple[int, ...] = ()
    """The leader epoch of each offset in `settled`."""
    lag_s: float = 0.0
    """The pool's highest delivery lag since its previous heartbeat."""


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
        """Record a heartbeat, or with None that a pool has left. Returns True if the sender is a new pool,
        which this pool should answer with a heartbeat.
        """
        if pool_id == self.own:
            self._members.record_own_heartbeat(now)
        elif value is not None:
            return self._members.record_heartbeat(pool_id, _decode_heartbeat(value))
        elif self._members.remove(pool_id):
            self.schedule_adoption(DEAD_SECONDS)  # meanwhile, that pool's clients may reconnect to others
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

    @property
    def highest_lag_s(self) -> float:
        """The highest delivery lag among the other pools."""
        return max((state.lag_s for _, state in self._members.live_members()), default=0.0)

    def pools_with_share(self, share: str) -> list[str]:
        """Return the other pools whose clients have this shared subscription."""
        return [pool_id for pool_id, state in self._members.live_members() if share in state.shares]

    def rank(self, now: float) -> int | None:
        """Return this pool's rank: how many live pools have a lower id. The pool with rank 0 is the first to
        maintain offline sessions. Returns None while this pool may not have heard all the others.
        """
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
    settled: tuple[int, ...], shares: Collection[str], epochs: tuple[int, ...] = (), lag_s: float = 0.0
) -> bytes:
    """Encode a pool's heartbeat."""
    state: dict[str, object] = {"settled": settled, "shares": sorted(shares)}
    if epochs:
        state["epochs"] = epochs
    if lag_s:
        state["lag"] = lag_s
    return json.dumps(state, separators=(",", ":")).encode()


def _decode_heartbeat(value: bytes) -> _PoolState:
    try:
        found = json.loads(value)
        return _PoolState(
            tuple(found.get("settled", ())),
            frozenset(found.get("shares", ())),
            tuple(found.get("epochs", ())),
            float(found.get("lag", 0.0)),
        )
    except (ValueError, AttributeError, TypeError):
        return _PoolState()  # a later version may use another format; its pool is alive all the same
