"""Decides whether a voter starts as part of a cluster that has moved, or was copied, to new addresses
(rule 78).

`cluster/move.py` stores the decision and carries it out.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from millpond_broker.core.metadata.commands import MoveCluster, Voter
from millpond_broker.core.metadata.image import MetadataImage


def stored_addresses(image: MetadataImage) -> dict[int, list[str]]:
    """Return each broker's registered peer address, and for a voter also the one that it was added with."""
    addresses = {key: [broker.peer_address] for key, broker in image.brokers.items()}
    for key, voter in image.voters.items():
        addresses.setdefault(key, []).append(voter.address)
    return addresses


@dataclass(frozen=True, slots=True)
class Move:
    """A possible move, as one voter sees it. Addresses are by broker id."""

    broker_id: int
    earlier: Mapping[int, list[str]]
    """The `stored_addresses` from before the move."""
    configured: Mapping[int, str]
    """The addresses in this voter's configuration, including its own."""

    @property
    def new(self) -> dict[int, str]:
        """The new addresses of this voter and of the brokers that it knows. It dials no others."""
        known = {self.broker_id: [], **self.earlier}
        return {key: it for key, it in self.configured.items() if key in known and it not in known[key]}

    def is_whole(self, image: MetadataImage) -> bool:
        """Whether this voter and a majority of the voters have new addresses."""
        moved = self.new.keys() & image.voters.keys()
        return self.broker_id in self.new and 2 * len(moved) > len(image.voters)

    def command(self) -> MoveCluster:
        """Return the command that replaces the earlier addresses."""
        return MoveCluster(tuple(Voter(key, "", address) for key, address in sorted(self.new.items())))

    def is_recorded(self, own: Voter | None) -> bool:
        """Whether the metadata that have this entry for this voter are from after the move."""
        return own is not None and own.address not in self.earlier.get(self.broker_id, ())
