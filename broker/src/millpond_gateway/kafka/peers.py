"""Tracks the gateways that present themselves as the brokers of one Kafka cluster. It does no I/O.

Every gateway can serve every partition. To spread clients out, each partition is advertised as belonging to
one gateway, and all gateways compute that owner in the same way. Each group also belongs to one gateway,
which holds its state. A transactional id has an owner too, but only to spread clients, since brokers hold the
state of transactions.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Sequence
from typing import Final, NamedTuple

from millpond_gateway.shared.membership import Membership

ID_MAX: Final = 1 << 30
"""The ids of gateways stay below this, because Java's client uses the highest ids for additional connections
of its own.
"""
BEAT_SECONDS: Final = 2.0
"""How often a gateway sends a heartbeat."""
FORGOTTEN_SECONDS: Final = 300.0
"""A gateway's entry in the topic is deleted after this long without a heartbeat."""


class Peer(NamedTuple):
    """A gateway as Kafka clients see it: a broker with an id, an address and a rack."""

    id: int
    host: str
    port: int
    rack: str = ""

    def to_heartbeat(self) -> bytes:
        """Encode this gateway's heartbeat."""
        return json.dumps(self._asdict(), separators=(",", ":")).encode()


def peer_at(host: str, port: int, rack: str = "") -> Peer:
    """Return the gateway at an address. Its id is a hash of the address, so it is the same after a restart,
    and gateways need not agree on ids.
    """
    digest = hashlib.blake2b(f"{host}:{port}".encode(), digest_size=4).digest()
    return Peer(1 + int.from_bytes(digest) % (ID_MAX - 1), host, port, rack)


def decode_heartbeat(value: bytes) -> Peer | None:
    """Decode a heartbeat. Returns None for an unknown format, which a later version may write."""
    try:
        found = json.loads(value)
        return Peer(
            int(found["id"]),
            str(found["host"]),
            int(found["port"]),
            str(found.get("rack", "")),
        )
    except (ValueError, TypeError, KeyError):
        return None


class Peers:
    """The live gateways, and which of them owns each partition, group and transaction. `own` is this one."""

    def __init__(self, own: Peer, *, is_advertised: bool = True) -> None:
        """`is_advertised`: whether clients are known to reach this gateway at its address. Otherwise the
        address is a guess. While the gateway is alone, each client is then told the address that it has
        connected to.
        """
        self.own: Final = own
        self._is_advertised = is_advertised
        self.all: tuple[Peer, ...] = (own,)
        """The gateways that are alive, including this one, sorted by id."""
        self._members = Membership[bytes, Peer | None]()
        self._is_settled = False

    # --- membership ---------------------------------------------------------------------------------------

    def record_existing(self, key: bytes) -> None:
        """Record a key that was in the topic when this gateway opened it."""
        self._members.record_existing(key, None)

    def record_heartbeat(self, key: bytes, value: bytes | None, now: float) -> None:
        """Record a heartbeat, or with None that a gateway has left. `now` is monotonic time."""
        peer = None if value is None else decode_heartbeat(value)
        if peer is None:
            self._members.remove(key)
        elif peer.id == self.own.id:
            self._members.remove(key)  # an earlier run at this address may have left its value
            self._members.record_own_heartbeat(now)
        else:
            self._members.record_heartbeat(key, peer)
        self.all = tuple(
            sorted([self.own, *(each for _, each in self._members.live_members() if each is not None)])
        )

    @property
    def is_discovering(self) -> bool:
        """Whether this gateway has just started, and is still waiting to hear from gateways that it has found
        in the topic. Until then, the owners that it computes may change.
        """
        return self._members.clock < BEAT_SECONDS and not self._is_settled and self._members.has_unconfirmed

    def stop_discovering(self) -> None:
        """Stop waiting for unconfirmed gateways, even if this one has not been able to write a heartbeat."""
        self._is_settled = True

    def forget_long_dead(self) -> list[bytes]:
        """Forget the gateways that have long been dead, and return their keys."""
        keys = self._members.members_silent_for(FORGOTTEN_SECONDS)
        for key in keys:
            self._members.remove(key)
        return keys

    # --- ownership ----------------------------------------------------------------------------------------

    def address_of(self, peer: Peer, reached_at: tuple[str, int]) -> tuple[str, int]:
        """Return the address of a gateway for a client that has reached this one at `reached_at`."""
        is_alone = len(self.all) == 1
        return reached_at if is_alone and not self._is_advertised else (peer.host, peer.port)

    @property
    def controller(self) -> Peer:
        """The gateway to which clients send administrative requests, although any could serve them."""
        return self.all[0]

    def owner_of(self, kind: str, name: str, partition: int = 0) -> Peer:
        """Return the owner of a partition, group or transaction. `kind` keeps equal names apart."""
        if len(self.all) == 1:
            return self.own
        return _chosen_among(self.all, kind, name, partition)

    def replicas_of(self, topic: str, partition: int, racks: Sequence[str]) -> list[Peer]:
        """Return the gateways that clients see as a partition's replicas. `racks` has the rack of each real
        replica.

        The owner comes first, and then one gateway for each other rack that has any. The owner is repeated
        for the remaining replicas, so the list is as long as `racks`.
        """
        owner = self.owner_of("partition", topic, partition)
        found = [owner]
        for rack in sorted(set(racks) - {owner.rack, ""}):
            in_rack = [peer for peer in self.all if peer.rack == rack]
            if in_rack:
                found.append(_chosen_among(in_rack, "partition", topic, partition))
        return (found + [owner] * len(racks))[: len(racks)]

    def owns(self, kind: str, name: str, partition: int = 0) -> bool:
        """Whether this gateway owns a partition, group or transaction."""
        return self.owner_of(kind, name, partition).id == self.own.id


def _chosen_among(peers: Sequence[Peer], kind: str, name: str, partition: int) -> Peer:
    """Choose by rendezvous hashing: when a gateway joins or leaves, only its own share moves."""
    key = f"{kind}/{name}/{partition}/"
    return max(peers, key=lambda peer: _rendezvous_weight(f"{key}{peer.id}"))


def _rendezvous_weight(key: str) -> bytes:
    return hashlib.blake2b(key.encode(), digest_size=8).digest()
