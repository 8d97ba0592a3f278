"""Changes of metadata from a broker that is not the controller: asked, asked again, and counted once."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, replace
from typing import Any, cast

import pytest

from millpond.wire.errors import BrokerNotReady, InvalidRequest, OperationTimeout, TopicExists
from millpond.wire.feature_levels import FEATURE_LEVEL
from millpond_broker.cluster.peer_requests import PeerRequests
from millpond_broker.core.metadata.apply import PROPOSERS_MAX
from millpond_broker.core.metadata.commands import (
    AllocateProducerIds,
    Barrier,
    BrokerStart,
    ClaimController,
    CreateTopic,
    DeleteTopic,
    Envelope,
    FinishReassignments,
    PartitionSeen,
    RaiseFeatureLevel,
    SetTopicConfig,
    UnfenceBroker,
)
from millpond_broker.core.metadata.outcomes import Ok
from millpond_broker.metadata import room
from millpond_broker.metadata.proposer import Deposed, Metadata
from millpond_broker.peers.port import Peer, Purpose
from millpond_broker.rpc.peers import control_codec
from tests.support.fakes.streams import MemoryStream, MemoryStreams, Network
from tests.support.fakes.voters import Voters, address_of, directory_of, incarnation_of, registration
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time


class NoController:
    """These tests need none: who leads the voters takes proposals before it claims, too."""

    def connection_closed(self, broker_id: int) -> None:
        """Nobody asked."""


@dataclass
class Node:
    metadata: Metadata
    streams: MemoryStreams


@asynccontextmanager
async def nodes(voters: Voters) -> AsyncIterator[dict[int, Node]]:
    """A broker's metadata and control streams, for each of the voters."""
    network = Network()
    made: dict[int, Node] = {}
    async with AsyncExitStack() as cleanup:
        for key, log in voters.logs.items():
            streams = MemoryStreams(network, address_of(key))
            metadata = Metadata(log, key, incarnation_of(key), streams)
            peer_requests = PeerRequests(Peer(key, directory_of(key), incarnation_of(key), b""), None)
            peer_requests.follow(metadata, NoController())  # type: ignore[arg-type]  # as it says
            streams.serve(Purpose.CONTROL, peer_requests.serve)
            await streams.start(peer_requests.me, peer_requests.admit)
            cleanup.push_async_callback(streams.close)
            cleanup.push_async_callback(metadata.close)
            made[key] = Node(metadata, streams)
        yield made


def topic(number: int) -> CreateTopic:
    return CreateTopic(bytes([number]) * 16, f"topic-{number}", 1, 1, (), ((1,),))


async def test_a_change_goes_to_the_controller_and_is_here_when_it_is_answered() -> None:
    voters = Voters(1, 2, 3)
    voters.elect(1)
    async with nodes(voters) as all_of_them:
        metadata = all_of_them[2].metadata
        epoch = await metadata.propose(registration(2))
        assert metadata.image.brokers[2].epoch == epoch


@pytest.mark.virtual_time(enabled=False)  # an answer is lost, and asked for again, in no time
async def test_a_retried_proposal_is_applied_once_and_returns_the_first_result() -> None:
    """It is retried under the same sequence, and answered with what the first attempt gave."""
    voters = Voters(1, 2, 3)
    voters.elect(1)
    async with nodes(voters) as all_of_them:
        metadata = all_of_them[2].metadata
        epoch = await metadata.propose(registration(2))
        assert isinstance(epoch, int)
        voters.losing_answers.add(1)
        asked = asyncio.ensure_future(metadata.propose(AllocateProducerIds(2, epoch, 100)))
        await until(lambda: len(voters.envelopes) >= 4)
        voters.losing_answers.clear()
        assert await asked == 0
        assert metadata.image.next_producer_id == 100


@pytest.mark.parametrize("is_behind", [False, True])
async def test_a_proposal_that_many_others_have_pushed_out_of_memory_has_an_unknown_outcome(
    monkeypatch: pytest.MonkeyPatch, *, is_behind: bool
) -> None:
    """It is not repeated. A broker that learns of it too late does not believe the second result."""
    voters = Voters(1, 2, 3)
    voters.elect(1)
    async with nodes(voters) as all_of_them:
        metadata = all_of_them[2].metadata
        await metadata.propose(UnfenceBroker(2, cast("int", await metadata.propose(registration(2)))))
        commit, results = voters.commit, list[Ok]()

        def commit_among_many(envelope: Envelope) -> Ok:
            is_first = not results
            voters.losing_answers = {1} if is_first else set()
            voters.behind = {2} if is_first and is_behind else set()
            results.append(commit(envelope))
            for number in range(PROPOSERS_MAX if is_first else 0):
                commit(Envelope(b"%16d" % number, 1, 0, Barrier()))
            return results[-1]

        monkeypatch.setattr(voters, "commit", commit_among_many)
        with pytest.raises(OperationTimeout):
            await metadata.propose(CreateTopic(b"t" * 16, "orders", 1, 1, (), ((2,),)))
        assert "orders" in metadata.image.topic_ids
        assert len(results) == 1 + is_behind


async def test_a_new_controller_is_asked_as_soon_as_it_leads() -> None:
    voters = Voters(1, 2, 3)
    voters.elect(1)
    async with nodes(voters) as all_of_them:
        voters.logs[1].stuck = True
        asked = asyncio.ensure_future(all_of_them[2].metadata.propose(registration(2)))
        await asyncio.sleep(0.01)
        assert not asked.done()
        voters.elect(3)
        async with asyncio.timeout(1):
            await asked


async def test_a_change_decided_under_a_deposed_controller_is_decided_anew() -> None:
    """It was refused for its epoch alone: with the next epoch it is another proposal."""
    voters = Voters(1, 2, 3)
    voters.elect(1)
    async with nodes(voters) as all_of_them:
        await all_of_them[1].metadata.propose(ClaimController(1, voters.term))
        voters.behind.add(2)
        voters.elect(3)
        await all_of_them[3].metadata.propose(ClaimController(3, voters.term))
        stale = all_of_them[2].metadata
        assert stale.image.controller_epoch == 1
        asked = asyncio.ensure_future(stale.propose(registration(2)))
        await until(lambda: len(voters.envelopes) >= 4)
        voters.behind.clear()
        voters.spread()
        await asked
        assert 2 in stale.image.brokers


async def test_a_refusal_is_raised_and_not_tried_again() -> None:
    voters = Voters(1, 2, 3)
    voters.elect(1)
    async with nodes(voters) as all_of_them:
        epoch = await all_of_them[1].metadata.propose(registration(1))
        assert isinstance(epoch, int)
        await all_of_them[2].metadata.propose(UnfenceBroker(1, epoch))
        await all_of_them[2].metadata.propose(topic(1))
        count = len(voters.envelopes)
        with pytest.raises(TopicExists):
            await all_of_them[2].metadata.propose(CreateTopic(bytes(16), "topic-1", 1, 1, (), ((1,),)))
        assert len(voters.envelopes) == count + 1


async def test_without_a_controller_nothing_was_changed() -> None:
    voters = Voters(1, 2, 3)
    async with nodes(voters) as all_of_them:
        with pytest.raises(BrokerNotReady, match="the leader of the voters is not known"):
            await all_of_them[2].metadata.propose(registration(2), 0.05)


async def test_a_controller_that_says_nothing_leaves_the_outcome_unknown() -> None:
    voters = Voters(1, 2, 3)
    voters.elect(1)
    voters.logs[1].stuck = True
    async with nodes(voters) as all_of_them:
        with pytest.raises(OperationTimeout):
            await all_of_them[2].metadata.propose(registration(2), 0.05)


async def test_a_change_that_is_too_large_for_the_log_is_said_to_be_at_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    voters = Voters(1, 2, 3)
    voters.elect(1)

    def send(_stream: MemoryStream, message: Any) -> None:
        control_codec.encode(message)

    monkeypatch.setattr(MemoryStream, "send", send)
    async with nodes(voters) as all_of_them:
        many = tuple(PartitionSeen(bytes(16), number, 1) for number in range(60_000))
        with pytest.raises(BrokerNotReady, match="limit is 1048576"):
            await all_of_them[2].metadata.propose(FinishReassignments(many))


async def test_a_broker_cannot_propose_for_another_proposer() -> None:
    """A proposer's sequences are its own: another's command under them would be answered with its results."""
    voters = Voters(1, 2, 3)
    voters.elect(1)
    async with nodes(voters) as all_of_them:
        forger = Metadata(voters.logs[2], 2, incarnation_of(3), all_of_them[2].streams)
        with pytest.raises(OperationTimeout):
            await forger.propose(registration(2), 0.15)
        await forger.close()
        assert len(voters.envelopes) == 1


async def test_a_controller_proposes_in_the_term_that_it_claimed_or_not_at_all() -> None:
    voters = Voters(1, 2, 3)
    voters.elect(1)
    async with nodes(voters) as all_of_them:
        term = voters.term
        await all_of_them[1].metadata.propose_as_controller(ClaimController(1, term), term, 1.0)
        voters.elect(2)
        with pytest.raises(Deposed):
            await all_of_them[1].metadata.propose_as_controller(registration(1), term, 1.0)


async def test_metadata_do_not_outgrow_their_messages_and_can_shrink_again(monkeypatch) -> None:
    monkeypatch.setattr(room, "TOPICS_BYTES_MAX", 30_000)
    notes = tuple((f"note.{number}", "x" * 250) for number in range(30))
    voters = Voters(1, 2, 3)
    voters.elect(1)
    async with nodes(voters) as all_of_them:
        metadata = all_of_them[2].metadata
        for key in all_of_them:
            await metadata.propose(UnfenceBroker(key, await metadata.propose(registration(key))))
        starts = tuple(BrokerStart(key, each.epoch) for key, each in metadata.image.brokers.items())
        for level in range(metadata.image.feature_level + 1, FEATURE_LEVEL + 1):
            await metadata.propose(RaiseFeatureLevel(level, starts))
        wanted = [replace(topic(number), config=notes) for number in range(1, 6)]
        results = await asyncio.gather(*map(metadata.propose, wanted), return_exceptions=True)
        assert len(metadata.image.topics) == 3, results
        assert [isinstance(each, InvalidRequest) for each in results] == [False] * 3 + [True] * 2
        more = SetTopicConfig(wanted[0].topic_id, tuple((f"{key}b", text) for key, text in notes), ())
        with pytest.raises(InvalidRequest, match="of metadata; delete some"):
            await metadata.propose(more)
        await metadata.propose(SetTopicConfig(wanted[0].topic_id, (*notes, ("retention_ms", "60000")), ()))
        await metadata.propose(DeleteTopic(wanted[1].topic_id))
        await metadata.propose(more)
