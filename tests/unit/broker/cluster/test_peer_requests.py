"""What a broker that has just started tells one without metadata."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from millpond_broker.cluster.bootstrap import answer_bootstrap
from millpond_broker.cluster.peer_requests import PeerRequests
from millpond_broker.metadata.observer_feed import Subscriptions
from millpond_broker.metadata.proposer import Metadata
from millpond_broker.peers.control_messages import BootstrapQuery
from millpond_broker.peers.port import Peer
from tests.support.fakes.voters import Voters, directory_of, incarnation_of, registration

pytestmark = pytest.mark.virtual_time


async def test_an_unknown_disk_is_judged_only_by_metadata_that_have_caught_up() -> None:
    """Rule 46: old ones lack the lost disk, so the new one would be refused for good."""
    voters = Voters(1, 2, 3)
    voters.elect(1)
    metadata = Metadata(voters.logs[1], 1, incarnation_of(1), None)
    me = Peer(1, directory_of(1), incarnation_of(1), b"")
    requests = PeerRequests(me, lambda peer, _: answer_bootstrap(metadata.image, peer))

    async def final_answers() -> list[bool]:
        disks = (2, directory_of(2)), (3, "new"), (4, "new")
        peers = [Peer(key, disk, incarnation_of(key), b"") for key, disk in disks]
        replies = [await requests._answer(peer, BootstrapQuery(())) for peer in peers]
        return [each.first is not None or each.without_you for each in replies]

    assert await final_answers() == [False, False, False]
    requests.follow(metadata, None)
    assert await final_answers() == [True, False, False]
    await metadata.propose(registration(1))
    assert await final_answers() == [True, True, True]
    await metadata.close()


async def test_a_replaced_disk_is_not_refused_for_good_by_a_voter_that_has_just_started() -> None:
    voters = Voters(1, 2, 3)
    voters.elect(1)
    metadata = Metadata(voters.logs[1], 1, incarnation_of(1), None)
    feed = Subscriptions(metadata, 1, directory_of(1))
    stream = SimpleNamespace(peer=Peer(3, "new", incarnation_of(3), b""))
    assert not feed._refusal_for(stream).for_good
    await metadata.propose(registration(1))
    assert feed._refusal_for(stream).for_good
    await metadata.close()
