"""This broker's identity towards other brokers, which of them it admits, and its answers on control streams.

`PeerRequests` passes each question to the part that can answer it. Those parts come to exist one after
another while the broker starts, and a question for a missing one is answered with `Failed`. `broker.py` hands
the parts over, and connects `me`, `admit` and `serve` to the port for other brokers.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from typing import Protocol

from millpond.wire.errors import MillpondError
from millpond_broker.cluster.controller import Controller
from millpond_broker.cluster.duplicates import Duplicates
from millpond_broker.cluster.new_disk import answer_new_disk, has_new_disk
from millpond_broker.cluster.tunnel_ends import TunnelEnds
from millpond_broker.core.metadata.commands import Barrier, RegisterBroker
from millpond_broker.core.metadata.outcomes import NotApplied, Ok
from millpond_broker.core.metadata.results import Applied
from millpond_broker.metadata.proposer import Metadata
from millpond_broker.peers.control_messages import (
    BootstrapQuery,
    BootstrapReply,
    Failed,
    FeatureQuestion,
    HandOver,
    HeartbeatRequest,
    LagQuery,
    LagReply,
    Ping,
    Pong,
    Propose,
    Proposed,
    Question,
    ReadyToVote,
    ReplicaFetch,
    Reply,
    TunnelNotice,
)
from millpond_broker.peers.port import Peer, PeerStream
from millpond_broker.peers.requests import ControlChannel
from millpond_broker.replication.lag import LagReader
from millpond_broker.replication.replica_manager import ReplicaManager

AnswerBootstrap = Callable[[Peer, BootstrapQuery], Reply]
"""Answers a query about the bootstrap of the cluster, also before this broker has metadata."""


class VoterRole(Protocol):
    """Prepares this broker to become a voter, or makes it hand over leadership."""

    async def make_ready(self) -> Reply:
        """Prepare this broker to become a voter. Return `Ready`, with the voters that it reaches, or
        `Failed`.
        """

    def hand_over(self) -> None:
        """If this voter leads, try to let another one lead. Nothing happens if no other voter can."""


class PeerRequests:
    """Answers other brokers during one start of this one. It has no metadata before `follow`, and refuses
    every question after `leave`.
    """

    def __init__(
        self,
        me: Peer,
        answer_bootstrap: AnswerBootstrap | None,
        voter_role: VoterRole | None = None,
        tunnel_ends: TunnelEnds | None = None,
    ) -> None:
        """`me` has no cluster id yet. `voter_role` is None if this broker is always the only voter."""
        self._me = me
        self._tunnel_ends = tunnel_ends or TunnelEnds()
        self._answer_bootstrap = answer_bootstrap
        self._voter_role = voter_role
        self._metadata: Metadata | None = None
        self._controller: Controller | None = None
        self._serve_features: Callable[[FeatureQuestion], Awaitable[Reply]] | None = None
        self._lag_reader: LagReader | None = None
        self._partitions: ReplicaManager | None = None
        self._has_left = False
        self.duplicates: Duplicates | None = None

    def follow(
        self, metadata: Metadata, controller: Controller, partitions: ReplicaManager | None = None
    ) -> None:
        """Answer from these metadata, this controller and these partitions from now on."""
        self._metadata = metadata
        self._controller = controller
        self._partitions = partitions
        self._lag_reader = None if partitions is None else LagReader(partitions)

    def serve_features(self, answer: Callable[[FeatureQuestion], Awaitable[Reply]]) -> None:
        """From now on, have `answer` serve the questions about queues, schemas, transactions and jobs."""
        self._serve_features = answer

    def leave(self) -> None:
        """Stop answering: this broker is about to end."""
        self._has_left = True

    # --- called from any thread ---------------------------------------------------------------------------

    def me(self) -> Peer:
        """Return this broker's current identity."""
        metadata = self._metadata
        cluster_id = metadata.image.cluster_id if metadata else None
        return replace(self._me, cluster_id=cluster_id or b"")

    def admit(self, peer: Peer) -> str | None:
        """Return the reason to refuse a connection from or to the peer, or None. A peer without a cluster is
        accepted, but only its bootstrap queries are answered.
        """
        metadata = self._metadata
        if peer.broker_id == self._me.broker_id:
            return f"two brokers have the id {peer.broker_id}"
        if metadata is None or not peer.cluster_id:
            return None
        image = metadata.image
        if image.cluster_id is not None and peer.cluster_id != image.cluster_id:
            return f"it belongs to cluster {peer.cluster_id.hex()}, this broker to {image.cluster_id.hex()}"
        broker = image.brokers.get(peer.broker_id)
        voter = image.voters.get(peer.broker_id)
        if broker is not None:
            bound_directory = broker.directory_id
        elif voter is not None:
            bound_directory = voter.directory_id  # a voter that has not registered yet
        else:
            bound_directory = peer.directory_id  # a new broker id may have any directory
        if not bound_directory:
            return f"the data directory of broker {peer.broker_id} was forgotten; start it with an empty one"
        if bound_directory != peer.directory_id:
            return (
                f"broker id {peer.broker_id} belongs to data directory {bound_directory}, not"
                f" {peer.directory_id}"
            )
        return None

    # --- control streams ----------------------------------------------------------------------------------

    async def serve(self, stream: PeerStream) -> None:
        """Answer the requests on a control stream until it is closed. If the stream has carried heartbeats,
        the controller then checks whether their broker is still alive (rule 39).
        """
        has_carried_heartbeats = False

        def answer(peer: Peer, question: Question) -> Reply | Awaitable[Reply]:
            nonlocal has_carried_heartbeats
            has_carried_heartbeats |= isinstance(question, HeartbeatRequest)
            return self._answer(peer, question)

        try:
            await ControlChannel(stream, answer).run()
        finally:
            if has_carried_heartbeats and self._controller is not None:
                self._controller.connection_closed(stream.peer.broker_id)

    def _answer(self, peer: Peer, question: Question) -> Reply | Awaitable[Reply]:
        if self._has_left:
            return Failed("this broker is stopping")
        if isinstance(question, BootstrapQuery):
            if self._answer_bootstrap is None:
                return Failed("this broker does not bootstrap clusters")
            return self._bootstrap(self._answer_bootstrap, peer, question)
        if isinstance(question, Ping):
            return Pong(self._me.incarnation)
        if self._metadata is None or self._controller is None:
            return Failed("this broker has no metadata yet")
        if not peer.cluster_id:
            return Failed("a broker without metadata can only send bootstrap queries")
        if isinstance(question, ReadyToVote | HandOver):
            return self._change_voter_role(question)
        if isinstance(question, FeatureQuestion):
            if self._serve_features is None:
                return Failed("it has no queues")
            return self._serve_features(question)
        if isinstance(question, TunnelNotice):
            return self._tunnel_ends.answer(question)
        if isinstance(question, LagQuery):
            return self._lags(question)
        if isinstance(question, ReplicaFetch):
            return self._serve_fetch(question)
        if isinstance(question, HeartbeatRequest):
            if question.heartbeat.broker_id != peer.broker_id:
                return Failed("the heartbeat has the id of another broker")
            return self._controller.beat(question)
        # All that is left is a `Propose`.
        if question.envelope.proposer != peer.incarnation:
            return Failed("the proposal belongs to another broker")
        return self._propose(self._metadata, peer, question)

    async def _bootstrap(self, answer: AnswerBootstrap, peer: Peer, question: BootstrapQuery) -> Reply:
        """Answer a broker that has no metadata. `answer` gives the ordinary reply."""
        metadata = self._metadata
        if metadata is None:
            reply = answer(peer, question)
            if isinstance(reply, BootstrapReply) and (reply.first or reply.without_you):
                # The metadata log was opened a moment ago, and may be outdated.
                return BootstrapReply(None, "it is starting")
            return reply
        if not metadata.has_caught_up:
            # The peer takes an answer as final, so it must not come from outdated metadata. The exception is
            # a voter with the directory that the metadata know: catching up may need it for a majority.
            voter = metadata.image.voters.get(peer.broker_id)
            if voter is None or voter.directory_id != peer.directory_id:
                return BootstrapReply(
                    None, "it has not caught up with a majority of the voters since its start"
                )
        if metadata.streams is not None and has_new_disk(metadata.image, peer):
            new_disk_reply = await answer_new_disk(metadata, metadata.streams, peer)
            if new_disk_reply is not None:
                return new_disk_reply
        return answer(peer, question)

    def _change_voter_role(self, question: ReadyToVote | HandOver) -> Reply | Awaitable[Reply]:
        if self._voter_role is None:
            return Failed("this broker runs as the only voter")
        if isinstance(question, ReadyToVote):
            return self._voter_role.make_ready()
        self._voter_role.hand_over()
        return Pong(self._me.incarnation)

    def _serve_fetch(self, question: ReplicaFetch) -> Reply | Awaitable[Reply]:
        if self._partitions is None:
            return Failed("it has no partitions")
        return self._partitions.serve_fetch(question)

    async def _lags(self, question: LagQuery) -> Reply:
        if self._lag_reader is None:
            return Failed("this broker has no partitions")
        return LagReply(tuple(await self._lag_reader.lags_at(question.positions)))

    async def _propose(self, metadata: Metadata, peer: Peer, question: Propose) -> Proposed:
        command = question.envelope.command
        if isinstance(command, RegisterBroker) and self.duplicates is not None:
            duplicate = self.duplicates.note_attempt(command)
            if duplicate:  # it would be rejected anyway; this way, its log shows both addresses
                return Proposed(NotApplied(duplicate, is_duplicate=True), metadata.log.leader)
        if isinstance(command, Barrier) and peer.broker_id == metadata.log.leader:
            # A duplicate of the controller cannot connect to it, and needs a barrier before it registers.
            with suppress(MillpondError):
                await metadata.propose(command, question.timeout_ms / 1000)
                return Proposed(Ok(metadata.image.version, Applied()), metadata.log.leader)
        outcome = await metadata.log.propose_for(question.envelope, question.timeout_ms / 1000)
        return Proposed(outcome, metadata.log.leader)
