"""The interface to the other voters: links that carry messages between them.

`rpc` implements `PeerLinks` over the network, and the owner of a voter implements `PeerEvents`. There are two
links between two voters, one for each direction, each opened by the sender. A link delivers messages exactly
once, complete and in order, or it breaks; messages in transit are then lost and never sent again.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Protocol


@dataclass(frozen=True, slots=True)
class PeerIdentity:
    """The identity of a voter. Peers authenticate with the cluster's secret."""

    broker_id: int
    directory_id: str
    """Identifies the data directory. Under one broker id, no other is accepted."""
    cluster_id: bytes
    """Empty as long as a new voter does not know its cluster."""
    peer_level_min: int = field(default=0, compare=False)
    """Only in a broker's own identity: the feature level that its peers must state (rule 74)."""


class PeerEvents(Protocol):
    """The callbacks through which links notify a voter. They run in any thread, and must not block."""

    def identity(self) -> PeerIdentity:
        """Return the current identity of this voter."""

    def admit(self, peer: PeerIdentity) -> str | None:
        """Return the reason to refuse a peer, in either direction, or None."""

    def on_connected(self, broker_id: int) -> None:
        """Messages can be sent to the peer from now on."""

    def on_disconnected(self, broker_id: int) -> None:
        """Messages can no longer be sent to the peer, and those in transit may be lost."""

    def on_message(self, broker_id: int, message: bytes) -> bool:
        """Handle a message of the peer. Return False if there is no room for it: the link must then be ended,
        since no single message may be skipped.
        """


class PeerLinks(Protocol):
    """The links of one voter. The methods may be called from any thread, and only `close` blocks."""

    def connect(self, broker_id: int, address: str) -> None:
        """Keep a link to the peer at host:port, and reopen it whenever it breaks. If the address has changed,
        connect to the new one.
        """

    def disconnect(self, broker_id: int) -> None:
        """Close the link to the peer. There are no events for it afterwards."""

    def send(self, broker_id: int, messages: Sequence[bytes]) -> None:
        """Send messages in order after earlier ones. Without a link they are dropped. A link that cannot take
        them is ended.
        """

    def close(self) -> None:
        """Close all links within a bounded time."""
