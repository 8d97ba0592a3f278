"""The parts that only a broker in a cluster of several needs: its port for other brokers and replicated
metadata.

`app` imports this module only if the broker has a secret, because the import takes time.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

from millpond_broker.cluster.bootstrap import Bootstrap, BootstrapOptions
from millpond_broker.cluster.feature_level import peer_level_min, record_before_append
from millpond_broker.cluster.move import move_if_needed
from millpond_broker.cluster.takeover import Alone, Takeover, end_takeover
from millpond_broker.config import Config
from millpond_broker.config.address import Address
from millpond_broker.core.cluster.takeover import supersedes
from millpond_broker.core.metadata.commands import Voter
from millpond_broker.metadata.log import MetadataLog
from millpond_broker.metadata.member_log import MemberLog, MemberOptions, on_disk
from millpond_broker.metadata.voter_group import GroupMetadataLog
from millpond_broker.peers.control_messages import BootstrapQuery, Failed, Reply
from millpond_broker.peers.port import Peer, PeerStreams
from millpond_broker.peers.voter_port import PeerEvents, PeerIdentity
from millpond_broker.rpc.encryption import Encryption
from millpond_broker.rpc.peers.port import PeerPort
from millpond_broker.rpc.peers.secret import read_secret
from millpond_broker.rpc.peers.server import PeerPortOptions
from millpond_broker.rpc.peers.shared_names import PREFIX
from millpond_broker.storage.cluster_record import read_cluster_record
from millpond_broker.storage.directory import DataDirectory
from millpond_broker.storage.files import Files, OsFiles
from millpond_broker.system import DiskThread


class ClusterSetup:
    """The broker's port for other brokers and its replicated metadata. Implements `VoterRole`."""

    def __init__(
        self,
        config: Config,
        secret_file: Path,
        disk: DiskThread,
        new_id: Callable[[], bytes],
        files: Files | None = None,
        *,
        encryption: Encryption | None = None,
        alone: Alone | None = None,
        descriptors_max: int = 0,
    ) -> None:
        """Create the peer port and the bootstrap. Raises InvalidConfig if the secret cannot be read."""
        cluster = config.cluster
        broker_id = config.broker.id
        address = cluster.peer_address(broker_id)
        # With port 0, the address is known only once the port is bound. It stays empty here, and the peer
        # port advertises the address that it gets.
        self._advertise = address if Address.parse(address).port else ""
        shared = PREFIX + cluster.discovery if cluster.discovery else ""
        if cluster.is_discovered(broker_id):
            self._advertise = shared
        options = PeerPortOptions(
            listen=cluster.peer_listen,
            direct_port=cluster.direct_port,
            advertise=self._advertise,
            encryption=encryption or Encryption(),
            broker_id=broker_id,
            name_server=Address.parse(cluster.name_server) if cluster.name_server else None,
            descriptors_max=descriptors_max,
        )
        self._port = PeerPort(read_secret(secret_file), options)
        self.streams: Final[PeerStreams] = self._port.streams
        self.locate: Final = self._port.locate
        self._broker_id = broker_id
        self._disk = disk
        self._new_id = new_id
        self._files = files or OsFiles()
        self._configured = {voter.id: voter.address or shared for voter in cluster.voters}
        # Without configured voters, the broker bootstraps a cluster of its own, which others can join.
        initial_voters = self._configured or {broker_id: self._advertise}
        self._bootstrap = Bootstrap(
            BootstrapOptions(broker_id=broker_id, voters=tuple(sorted(initial_voters.items()))),
            self._files,
            self.streams,
            disk=disk,
            new_id=new_id,
        )
        self._alone = alone
        self._log: MemberLog | None = None

    async def open_metadata(self, directory: DataDirectory) -> MetadataLog:
        """Create, join, move or take over a cluster if needed, and open its metadata log. Waits without
        limit until there is a cluster.
        """
        files = self._files
        disk = self._disk
        loop = asyncio.get_running_loop()
        if self._alone is None:
            await on_disk(disk, directory, lambda: end_takeover(files, directory))
        else:
            me = Voter(self._broker_id, directory.directory_id, self._advertise)
            await Takeover(files, directory, disk, self.streams, me).run(self._alone, self._new_id())
        await self._bootstrap.make_formatted(directory)
        record = await on_disk(disk, directory, lambda: read_cluster_record(files, directory.path))

        level_min = peer_level_min(directory)

        async def open_voter(addresses: Mapping[int, str], *, is_moving: bool = False) -> GroupMetadataLog:
            return await GroupMetadataLog.open(
                self._files,
                directory.path,
                broker_id=self._broker_id,
                directory_id=directory.directory_id,
                new_id=self._new_id,
                run_blocking=self._disk.run,
                make_links=lambda events: self._port.links(
                    _Admission(events, lambda: self._log, loop, level_min)
                ),
                configured=addresses,
                address=self._advertise,
                was_added=record is not None and record.added_as == self._broker_id,
                is_moving=is_moving,
                before_append=partial(record_before_append, files, directory),
            )

        if self._advertise:
            await move_if_needed(
                files,
                directory.path,
                self._broker_id,
                {**self._configured, self._broker_id: self._advertise},
                streams=self.streams,
                run_blocking=disk.run,
                open_voter=partial(open_voter, is_moving=True),
            )
        log = await MemberLog.open(
            MemberOptions(broker_id=self._broker_id, configured=self._configured),
            self._files,
            directory,
            self.streams,
            disk=self._disk,
            open_voter=open_voter,
        )
        self._log = log
        self._bootstrap.follow(lambda: log.image)
        return log

    def answer_bootstrap(self, peer: Peer, question: BootstrapQuery) -> Reply:
        """Answer a broker that asks how the cluster was created."""
        return self._bootstrap.answer(peer, question)

    async def make_ready(self) -> Reply:
        """Prepare this broker to be added as a voter. See `MemberLog.make_ready`."""
        return Failed("the broker is starting") if self._log is None else await self._log.make_ready()

    def hand_over(self) -> None:
        """Try to transfer Raft leadership to another voter, if this one leads."""
        if self._log is not None:
            self._log.hand_over()


class _Admission:
    """Wraps a voter's `PeerEvents`, and also uses the observed metadata to decide which peers to admit."""

    def __init__(
        self,
        voter: PeerEvents,
        log: Callable[[], MemberLog | None],
        loop: asyncio.AbstractEventLoop,
        level_min: int,
    ) -> None:
        self._voter = voter
        self._log = log
        self._loop = loop
        self.identity = lambda: replace(voter.identity(), peer_level_min=level_min)
        self.on_connected = voter.on_connected
        self.on_disconnected = voter.on_disconnected
        self.on_message = voter.on_message

    def admit(self, peer: PeerIdentity) -> str | None:
        """Return the reason to refuse a peer, or None.

        A voter whose Raft log is behind may still know a peer, possibly the leader, by the id of a data
        directory that the peer has lost. If the observed metadata have the peer as a voter with its new
        directory, it is admitted (rule 46). A peer that has taken the cluster over ends this broker
        (rule 47).
        """
        refusal = self._voter.admit(peer)
        log = self._log()
        if refusal is None or log is None or (cluster_id := log.image.cluster_id) is None:
            return refusal
        if supersedes(peer.cluster_id, cluster_id):
            self._loop.call_soon_threadsafe(log.supersede)
        is_voter = peer.cluster_id == cluster_id and log.has_observed_voter(peer.broker_id, peer.directory_id)
        return None if is_voter else refusal
