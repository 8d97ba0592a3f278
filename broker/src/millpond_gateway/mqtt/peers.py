"""The other hubs: what their heartbeats say, and which hub cleans up after dead ones. It does no I/O.

A hub is what one gateway keeps for the clients of one credential. Its heartbeats are values in the table of
sessions. Every `now` is monotonic time.
"""

from __future__ import annotations

import json
import math
from collections.abc import Collection, Iterator
from typing import Final, NamedTuple

from millpond_gateway.shared.membership import DEAD_SECONDS, Membership

BEAT_SECONDS: Final = 1.0
"""How often a hub stores its value, if that has changed."""
BEATS_MAX: Final = 2
"""After this many intervals a hub stores its value even if it is unchanged."""
HELLO_SECONDS: Final = 1.0
"""Every hub answers a new one within this time, so the new one soon knows which values are of dead hubs."""


class _HubState(NamedTuple):
    """The content of a heartbeat: the hub's settled offsets, and its shared subscriptions."""

    settled: tuple[int, ...] = ()
    shares: Collection[str] = ()
    epochs: tuple[int, ...] = ()
    """The leader epochs that belong to `settled`. Older gateways send none."""


class Peers:
    """One hub's view of the other hubs. `own` is this hub's id."""

    def __init__(self, own: str) -> None:
        self.own: Final = own
        self._members = Membership[str, _HubState]()
        self._adopt_at = DEAD_SECONDS
        """When to adopt the sessions of hubs that are gone, by the membership's clock."""

    def record_existing(self, hub: str, value: bytes) -> None:
        """Record a value that was in the table when this hub started."""
        self._members.record_existing(hub, _decode_heartbeat(value))

    def record_heartbeat(self, hub: str, value: bytes | None, now: float) -> bool:
        """Record a heartbeat, or with None that a hub has left. Returns whether a new hub needs an answer."""
        if hub == self.own:
            self._members.record_own_heartbeat(now)
        elif value is not None:
            return self._members.record_heartbeat(hub, _decode_heartbeat(value))
        elif self._members.remove(hub):
            self.schedule_adoption(DEAD_SECONDS)  # its clients may reconnect to other hubs meanwhile
        return False

    @property
    def contact_s(self) -> float:
        """For how long this hub has been in touch with the cluster, as its own heartbeats tell."""
        return self._members.clock

    def is_discovering(self, now: float) -> bool:
        """Whether this hub has only just started, so that a live hub may not have sent it a heartbeat yet."""
        return self._members.joined_at is None or now < self._members.joined_at + HELLO_SECONDS

    def is_alive(self, hub: str) -> bool:
        """Whether a hub is this one, or has sent a heartbeat recently."""
        return hub == self.own or self._members.is_alive(hub)

    def live_hubs(self) -> Iterator[str]:
        """Yield the other hubs that are alive."""
        return (hub for hub, _ in self._members.live_members())

    @property
    def may_have_others(self) -> bool:
        """Whether another hub is alive, or was found at the start and is not known to be dead."""
        return self._members.has_unconfirmed or any(self.live_hubs())

    def settled_offsets_of(self, hub: str) -> tuple[int, ...]:
        """Return, for each partition, the offset below which a hub's clients had received everything."""
        return (self._members.value_of(hub) or _HubState()).settled

    def settled_epochs_of(self, hub: str) -> tuple[int, ...]:
        """Return the leader epochs that belong to a hub's settled offsets."""
        return (self._members.value_of(hub) or _HubState()).epochs

    def hubs_with_share(self, share: str) -> list[str]:
        """Return the other hubs whose clients have this shared subscription."""
        return [hub for hub, state in self._members.live_members() if share in state.shares]

    def rank(self, now: float) -> int | None:
        """Return how many hubs come before this one in maintaining offline sessions, or None if unknown."""
        return None if self.is_discovering(now) else sum(hub < self.own for hub in self.live_hubs())

    def dead_hubs(self) -> list[str]:
        """Return the dead hubs that are not forgotten yet, and schedule the adoption of their sessions."""
        dead = self._members.members_silent_for(DEAD_SECONDS)
        if dead:
            self.schedule_adoption()
        return dead

    def forget(self, hub: str) -> None:
        """Forget a dead hub whose sessions have been adopted."""
        self._members.remove(hub)

    def schedule_adoption(self, delay_s: float = 0.0) -> None:
        """Make `should_adopt` true after this delay at the latest."""
        self._adopt_at = min(self._adopt_at, self._members.clock + delay_s)

    def should_adopt(self) -> bool:
        """Whether it is time to adopt the sessions of hubs that are gone. Returning True clears the
        schedule.
        """
        if self._members.clock < self._adopt_at:
            return False
        self._adopt_at = math.inf
        return True


def encode_heartbeat(
    settled: tuple[int, ...], shares: Collection[str], epochs: tuple[int, ...] = ()
) -> bytes:
    """Encode a hub's heartbeat."""
    state: dict[str, object] = {"settled": settled, "shares": sorted(shares)}
    if epochs:
        state["epochs"] = epochs
    return json.dumps(state, separators=(",", ":")).encode()


def _decode_heartbeat(value: bytes) -> _HubState:
    try:
        found = json.loads(value)
        return _HubState(
            tuple(found.get("settled", ())),
            frozenset(found.get("shares", ())),
            tuple(found.get("epochs", ())),
        )
    except (ValueError, AttributeError, TypeError):
        return _HubState()  # a later version may use another format; its hub is alive all the same
