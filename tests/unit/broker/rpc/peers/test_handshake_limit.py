"""How many handshakes a port takes at once."""

from __future__ import annotations

from functools import partial

import pytest

from millpond_broker.rpc.peers.handshake_limit import HandshakeLimit
from millpond_broker.rpc.peers.server import PeerPortOptions


@pytest.mark.parametrize(
    ("descriptors", "peers", "taken"),
    [(1 << 20, 2, 16), (1 << 20, 100, 200), (1 << 20, 1000, 256), (1024, 100, 16)],
)
def test_the_limit_grows_with_the_authenticated_peers_and_the_oldest_are_ended(
    descriptors: int, peers: int, taken: int
) -> None:
    limit = HandshakeLimit(PeerPortOptions(listen="", descriptors_max=descriptors).handshakes_max)
    for peer in range(peers):
        limit.round_trips.note(peer, 0.001)
    ended: list[int] = []
    for number in range(taken + 3):
        limit.enter(partial(ended.append, number))
    assert ended == [0, 1, 2]
