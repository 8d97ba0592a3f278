"""Tracks which hubs exist. A hub is what one gateway keeps for the clients of one credential.

Each hub renews a value in the table of sessions. A hub that has not done so for a while is considered dead,
and the first of the others takes care of what it left behind. Each hub measures that time by its own values
as it reads them back, so a brief outage of the cluster does not make any hub look dead. Nothing here does
I/O; times are seconds of a monotonic clock.
"""

from __future__ import annotations

import json
import math
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from typing import Final

BEAT_SECONDS: Final = 1.0
"""How often a hub stores what its clients have, if that has changed."""
BEATS_MAX: Final = 2
"""After this many beats it does so in any case."""
GAP_SECONDS: Final = 3.0
"""What two of its own values count for at most, however far they are apart."""
DEAD_SECONDS: Final = 8.0
"""A hub that has been silent for this long is considered dead."""
HELLO_SECONDS: Final = 1.0
"""Every hub answers a new one within this time. So it knows early which values are those of dead ones."""


@dataclass(slots=True)
class _Peer:
    settled: tuple[int, ...] = ()
    shares: Collection[str] = ()
    heard_at: float | None = None
    """None: not since this hub has begun."""


class Peers:
    """What is known of other hubs. `own` is the id of this one."""

    def __init__(self, own: str) -> None:
        self.own: Final = own
        self._beat_at: float | None = None
        """When the last of its own values was read."""
        self._hello_at = math.inf
        """When the first one was."""
        self._age = 0.0
        """The time that this hub was in touch with the others. All other times are in it."""
        self._peers: dict[str, _Peer] = {}
        self._look_at = DEAD_SECONDS
        """When to look for sessions that a dead hub has left."""

    def read(self, hub: str, value: bytes) -> None:
        """A value that was there when this hub began."""
        self._peers[hub] = _peer(value)

    def changed(self, hub: str, value: bytes | None, now: float) -> bool:
        """A hub has renewed its value, or deleted it and gone. Returns whether it has to be answered."""
        if hub == self.own:
            if self._beat_at is None:
                self._hello_at = now
            else:
                self._age += min(now - self._beat_at, GAP_SECONDS)
            self._beat_at = now
            return False
        if value is None:
            if self._peers.pop(hub, None) is not None:
                self._look_at = min(self._look_at, self._age + DEAD_SECONDS)
            return False
        is_new = hub not in self._peers
        self._peers[hub] = peer = _peer(value)
        peer.heard_at = self._age
        return is_new

    def is_undecided(self, now: float) -> bool:
        """Whether a hub that is alive may not have answered yet."""
        return now < self._hello_at + HELLO_SECONDS

    def is_alive(self, hub: str) -> bool:
        """Whether it was heard of lately."""
        peer = self._peers.get(hub)
        return hub == self.own or (
            peer is not None and peer.heard_at is not None and self._age < peer.heard_at + DEAD_SECONDS
        )

    def alive(self) -> Iterator[str]:
        """The other hubs that are alive."""
        return (hub for hub in self._peers if self.is_alive(hub))

    def settled(self, hub: str) -> tuple[int, ...]:
        """For each partition the offset below which the clients of a hub had everything."""
        return self._peers[hub].settled if hub in self._peers else ()

    def has_share(self, share: str) -> list[str]:
        """The other hubs whose clients have a shared subscription."""
        return [hub for hub in self.alive() if share in self._peers[hub].shares]

    def turn(self, now: float) -> int | None:
        """How many hubs look after sessions without a connection before this one. None: not known yet."""
        return None if self.is_undecided(now) else sum(hub < self.own for hub in self.alive())

    def lost(self) -> list[str]:
        """Hubs that have died, until they are forgotten."""
        dead = [
            hub for hub, peer in self._peers.items() if self._age >= (peer.heard_at or 0.0) + DEAD_SECONDS
        ]
        if dead:
            self._look_at = min(self._look_at, self._age)
        return dead

    def forget(self, hub: str) -> None:
        """Nothing is left of it."""
        self._peers.pop(hub, None)

    def has_to_look(self) -> bool:
        """Whether to look for sessions of hubs that are not there any more. True once for each reason."""
        if self._age < self._look_at:
            return False
        self._look_at = math.inf
        return True

    def look_again(self) -> None:
        """Something has kept this hub from looking."""
        self._look_at = min(self._look_at, self._age)


def value_of(settled: tuple[int, ...], shares: Collection[str]) -> bytes:
    """What a hub stores of itself."""
    return json.dumps({"settled": settled, "shares": sorted(shares)}, separators=(",", ":")).encode()


def _peer(value: bytes) -> _Peer:
    try:
        found = json.loads(value)
        return _Peer(tuple(found.get("settled", ())), frozenset(found.get("shares", ())))
    except (ValueError, AttributeError, TypeError):
        return _Peer()  # a later version may say it in other words; it is alive all the same
