"""The gateways that present themselves as the brokers of one Kafka cluster. It does no I/O.

Every gateway can serve every partition. To spread clients out, each partition is advertised as belonging to
one gateway, which all of them choose in the same way. Each group and transaction also belongs to one gateway,
which holds its state.

Gateways announce their addresses to each other in values that they renew. A gateway that has not renewed its
value for a while is considered gone. Each gateway measures that time by its own values as it reads them back,
so a brief outage of the cluster does not make any gateway look gone.
"""

from __future__ import annotations

import hashlib
import json
from typing import Final, NamedTuple

ID_MAX: Final = 1 << 30
"""Java's client adds connections of its own at the other end of the ids."""
BEAT_SECONDS: Final = 2.0
"""How often a gateway renews its value."""
GAP_SECONDS: Final = 3.0
"""What two of its own values count for at most, however far they are apart."""
GONE_SECONDS: Final = 8.0
FORGOTTEN_SECONDS: Final = 300.0
"""When the value of a gateway that is gone is deleted."""


class Peer(NamedTuple):
    """A gateway, as clients know it."""

    id: int
    host: str
    port: int
    rack: str = ""

    def value(self) -> bytes:
        """What others read of it."""
        return json.dumps(self._asdict(), separators=(",", ":")).encode()


def peer_at(host: str, port: int, rack: str = "") -> Peer:
    """The gateway at an address. Its id is the same after a restart, and needs no agreement."""
    digest = hashlib.blake2b(f"{host}:{port}".encode(), digest_size=4).digest()
    return Peer(1 + int.from_bytes(digest) % (ID_MAX - 1), host, port, rack)


def peer_of(value: bytes) -> Peer | None:
    """Read what another one has written. None: a later version says it in other words."""
    try:
        found = json.loads(value)
        return Peer(int(found["id"]), str(found["host"]), int(found["port"]), str(found.get("rack", "")))
    except (ValueError, TypeError, KeyError):
        return None


class Peers:
    """The gateways that are there now. `own` is this one."""

    def __init__(self, own: Peer, *, is_advertised: bool = True) -> None:
        """`is_advertised`: clients reach it at that address. Otherwise it was guessed, and is only used when
        there are others.
        """
        self.own: Final = own
        self._is_advertised = is_advertised
        self.all: tuple[Peer, ...] = (own,)
        """By id."""
        self._heard: dict[bytes, tuple[Peer, float]] = {}
        self._silent: dict[bytes, float] = {}
        """Values that nobody has renewed yet since this gateway has begun."""
        self._is_settled = False
        self._beat_at: float | None = None
        self._age = 0.0
        """The time that this gateway was in touch with the others. All times but `now` are in it."""

    # --- who is there -------------------------------------------------------------------------------------

    def read(self, key: bytes) -> None:
        """A value that was there when this gateway began."""
        self._silent[key] = self._age

    def changed(self, key: bytes, value: bytes | None, now: float) -> None:
        """A gateway has renewed its value, or deleted it and gone. `now`: of a clock that never goes back."""
        self._silent.pop(key, None)
        peer = None if value is None else peer_of(value)
        if peer is None:
            self._heard.pop(key, None)
        elif peer.id == self.own.id:
            if self._beat_at is not None:
                self._age += min(now - self._beat_at, GAP_SECONDS)
            self._beat_at = now
        else:
            self._heard[key] = peer, self._age
        alive = {peer.id: peer for peer, at in self._heard.values() if at + GONE_SECONDS > self._age}
        self.all = tuple(sorted((alive | {self.own.id: self.own}).values()))

    @property
    def has_met(self) -> bool:
        """Whether it knows of the others, if there are any."""
        return self._beat_at is not None and not self.may_have_others

    @property
    def may_have_others(self) -> bool:
        """Whether some whose values were there when it began may be there still: they need a moment to renew
        them.
        """
        return bool(self._silent) and self._age < BEAT_SECONDS and not self._is_settled

    def settle(self) -> None:
        """They have had their moment, also if this gateway could not renew its own value meanwhile."""
        self._is_settled = True

    def forgotten(self) -> list[bytes]:
        """The keys of those that are gone for good, each once."""
        since = self._age - FORGOTTEN_SECONDS
        gone = [key for key, at in self._silent.items() if at < since]
        gone += [key for key, (_, at) in self._heard.items() if at < since]
        for key in gone:
            self._silent.pop(key, None)
            self._heard.pop(key, None)
        return gone

    # --- what belongs to whom -----------------------------------------------------------------------------

    def address_of(self, peer: Peer, reached_at: tuple[str, int]) -> tuple[str, int]:
        """Where a client reaches a gateway, if it has reached this one there."""
        is_alone = len(self.all) == 1
        return reached_at if is_alone and not self._is_advertised else (peer.host, peer.port)

    @property
    def controller(self) -> Peer:
        """The one that clients ask for changes of the cluster. Each can make them."""
        return self.all[0]

    def owner_of(self, kind: str, name: str, partition: int = 0) -> Peer:
        """The gateway to which a partition, group or transaction belongs. `kind` keeps equal names apart."""
        if len(self.all) == 1:
            return self.own
        # Only what belongs to a gateway that comes or goes changes its owner.
        key = f"{kind}/{name}/{partition}/"
        return max(self.all, key=lambda peer: _weight(f"{key}{peer.id}"))

    def is_own(self, kind: str, name: str, partition: int = 0) -> bool:
        """Whether it belongs to this gateway."""
        return self.owner_of(kind, name, partition).id == self.own.id


def _weight(key: str) -> bytes:
    return hashlib.blake2b(key.encode(), digest_size=8).digest()
