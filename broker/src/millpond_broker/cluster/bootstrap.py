"""Bootstraps a cluster: the first start of voters whose data directories are empty.

Every voter without metadata polls all other configured voters. Once all have responded
that they have no metadata either, the voter with the lowest id creates the cluster: it picks the cluster's
id, and its first command binds each voter to the data directory that responded. It stores this command
durably before it sends it to the others, which adopt it when they ask again.

- Only the voter with the lowest id creates the cluster. One that has metadata says so when it is asked.
- If that voter crashes before it has stored the command, nothing has happened. Afterwards it sends it again.
- A directory that is wiped comes back with another id, which is not in the first command. It does not vote
  in the place of the old one, whose votes it has forgotten, but joins as new (`new_disk`).
- A broker that comes later, or is not a configured voter, asks in the same way. It learns that a cluster
  exists without it, and follows its metadata.
- A voter that missed all this has never voted, so it can start with the first command as well; or, if more
  has happened since, with an empty log that the leader fills.

Even if directories are wiped in between, two clusters cannot both start to work: each needs a majority of its
voters, and a directory is formatted only once.

`cluster_setup.py` runs `Bootstrap.make_formatted` at each start. Other voters' queries arrive through
`cluster/peer_requests.py`. The log events `founding_*` report the cluster bootstrap.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from millpond.wire.errors import NotADataDirectory
from millpond.wire.feature_levels import PREVIOUS_LEVEL
from millpond_broker.core.metadata.apply import MetadataImage
from millpond_broker.core.metadata.commands import AddVoter, Envelope, InitCluster, Voter
from millpond_broker.metadata.command_codec import decode, encode
from millpond_broker.metadata.member_log import on_disk
from millpond_broker.metadata.store import (
    FIRST_COMMAND_INDEX,
    format_directory,
    format_joiner,
    is_formatted,
)
from millpond_broker.observe.logs import event
from millpond_broker.peers.control_messages import Asked, BootstrapQuery, BootstrapReply, Failed, Replied
from millpond_broker.peers.port import (
    Peer,
    PeerRefused,
    PeerStreams,
    PeerUnreachable,
    Purpose,
    StreamClosed,
)
from millpond_broker.storage.cluster_record import read_cluster_record
from millpond_broker.storage.directory import DataDirectory
from millpond_broker.storage.files import Files
from millpond_broker.system import Blocking

_log: Final = logging.getLogger(__name__)

ASK_SECONDS: Final = 0.25
"""The interval between two rounds of queries."""
ANSWER_SECONDS_MAX: Final = 2.0
"""How long a voter may take to respond, including the connection."""
LOG_AGAIN_SECONDS: Final = 10.0
"""How often the log repeats which voters the bootstrap is waiting for, unless that changes."""


def answer_bootstrap(image: MetadataImage, peer: Peer) -> BootstrapReply:
    """Respond to a broker without metadata, on a broker that has it. For a voter, the reply contains the
    command that made it one.

    Right after the bootstrap, that is the cluster's first command. Later it is the addition of that voter,
    which may start with an empty log: a directory without metadata has never voted. Either command names the
    voter's data directory, so a broker with another directory learns that its id is taken.
    """
    if image.cluster_id is None:
        return BootstrapReply(None, "it is still waiting for the log of its cluster")
    voter = image.voters.get(peer.broker_id)
    if voter is None:
        reason = f"broker {peer.broker_id} is not a voter of cluster {image.cluster_id.hex()}"
        return BootstrapReply(None, reason, without_you=True)
    if image.version == FIRST_COMMAND_INDEX:
        voters = tuple(image.voters.values())
        return BootstrapReply(_first_command(image.cluster_id, voters, image.feature_level))
    return BootstrapReply(encode(Envelope(image.cluster_id, 1, 0, AddVoter(voter))))


@dataclass(frozen=True, kw_only=True)
class BootstrapOptions:
    """The voters that create the cluster, as this voter is configured."""

    broker_id: int
    voters: tuple[tuple[int, str], ...]
    """The (broker id, host:port) of all voters, sorted by id."""
    ask_seconds: float = ASK_SECONDS
    answer_seconds_max: float = ANSWER_SECONDS_MAX


@dataclass(frozen=True, slots=True)
class _VoterAnswer:
    """Another voter's response in this round."""

    peer: Peer
    reply: BootstrapReply


class Bootstrap:
    """Bootstraps this voter at its start. Control streams pass each `BootstrapQuery` to it."""

    def __init__(
        self,
        options: BootstrapOptions,
        files: Files,
        streams: PeerStreams,
        *,
        disk: Blocking,
        new_id: Callable[[], bytes],
    ) -> None:
        self._options = options
        self._files = files
        self._streams = streams
        self._disk = disk
        self._new_id = new_id
        self._is_empty = False
        """Whether this voter has no metadata and is not about to store any."""
        self._image: Callable[[], MetadataImage] | None = None
        """Returns this broker's metadata. None until `follow`."""
        self._last_waits: dict[int, str] = {}
        """What was last logged: why each voter is waited for, by its id."""
        self._log_again_at = 0.0

    async def make_formatted(self, directory: DataDirectory) -> None:
        """Return once the data directory has metadata, or once it is known that there is a cluster in which
        this broker is not a voter. Waits for the other voters without limit. `streams` must have been
        started.

        Raises NotADataDirectory if the directory was wiped, partly or completely; StorageFailed, StorageFull.
        """
        if await on_disk(self._disk, directory, lambda: self._needs_no_bootstrap(directory)):
            return
        if await on_disk(self._disk, directory, lambda: self._files.list(directory.partitions)):
            raise NotADataDirectory(
                path=str(directory.path), reason="it contains partitions, but its metadata are missing"
            )
        self._is_empty = True
        event(_log, logging.INFO, "founding_begins", voters=[str(voter) for voter, _ in self._options.voters])
        while not await self._round(directory):  # noqa: ASYNC110 - it polls the others, which send no event
            await asyncio.sleep(self._options.ask_seconds)

    def _needs_no_bootstrap(self, directory: DataDirectory) -> bool:
        """Whether the directory has a voter's metadata, or belongs to a cluster already."""
        path = directory.path
        return is_formatted(self._files, path) or read_cluster_record(self._files, path) is not None

    def follow(self, image: Callable[[], MetadataImage]) -> None:
        """Respond from this metadata from now on."""
        self._image = image

    def answer(self, peer: Peer, question: BootstrapQuery) -> BootstrapReply:
        """Respond to a voter without metadata, before, during and after this voter's bootstrap."""
        if self._image is not None:
            return answer_bootstrap(self._image(), peer)
        if not self._is_empty:
            return BootstrapReply(None, "it is starting")
        if question.voters != self._options.voters:
            return BootstrapReply(
                None,
                f"it is configured with voters {_text(self._options.voters)}, not {_text(question.voters)}",
            )
        return BootstrapReply(None)

    # --- queries -----------------------------------------------------------------------------------------

    async def _round(self, directory: DataDirectory) -> bool:
        """Query all other voters once. Return whether the bootstrap has ended."""
        others = [(voter, address) for voter, address in self._options.voters if voter != self._me]
        results: dict[int, _VoterAnswer | str | NotADataDirectory] = {}

        async def ask(broker_id: int, address: str) -> None:
            results[broker_id] = await self._ask(directory, broker_id, address)

        async with asyncio.TaskGroup() as tasks:
            for broker_id, address in others:
                tasks.create_task(ask(broker_id, address), name=f"bootstrap: broker {broker_id}")
        answers: dict[int, _VoterAnswer] = {}
        waits: dict[int, str] = {}  # why a voter has to be waited for
        for broker_id, result in results.items():
            if isinstance(result, NotADataDirectory):
                raise result
            if isinstance(result, str):
                waits[broker_id] = result
            else:
                answers[broker_id] = result

        # Is there a cluster already?
        if any(answer.reply.without_you for answer in answers.values()):
            self._is_empty = False
            event(_log, logging.INFO, "founded_without_it", broker=self._me)
            return True
        for answer in answers.values():
            first = answer.reply.first
            if first is not None and await self._adopt(directory, answer.peer, first):
                return True

        # If not, the voter with the lowest id bootstraps it, once all others have said that they are empty.
        for broker_id, answer in answers.items():
            if answer.reply.refused is not None:
                waits[broker_id] = answer.reply.refused
        are_all_empty = not waits and all(answer.reply.first is None for answer in answers.values())
        first_voter = min(voter for voter, _ in self._options.voters)
        if first_voter == self._me and are_all_empty:
            await self._found_cluster(directory, answers)
            return True
        self._log_waits(waits or {first_voter: "it has not bootstrapped the cluster yet"})
        return False

    @property
    def _me(self) -> int:
        return self._options.broker_id

    async def _ask(
        self, directory: DataDirectory, broker_id: int, address: str
    ) -> _VoterAnswer | str | NotADataDirectory:
        """Return a voter's response, the reason why there is none yet, or an error that is final."""
        seconds = self._options.answer_seconds_max
        try:
            async with asyncio.timeout(seconds + self._streams.allowance(broker_id)):
                stream = await self._streams.open(broker_id, address, Purpose.CONTROL, seconds)
                try:
                    stream.send(Asked(1, BootstrapQuery(self._options.voters)))
                    while True:
                        for message in await stream.receive():
                            match message:
                                case Replied(_, BootstrapReply() as reply):
                                    return _VoterAnswer(stream.peer, reply)
                                case Replied(_, Failed(reason)):
                                    return reason
                finally:
                    stream.close()
        except PeerRefused as refused:
            # A rejection is final: this broker's identity contradicts the cluster's metadata.
            return NotADataDirectory(
                path=str(directory.path), reason=f"broker {broker_id} refuses the connection: {refused}"
            )
        except (PeerUnreachable, StreamClosed, TimeoutError) as error:
            return str(error) or f"no answer within {seconds} s"

    def _log_waits(self, waits: dict[int, str]) -> None:
        now = asyncio.get_running_loop().time()
        if waits == self._last_waits and now < self._log_again_at:
            return
        self._last_waits = waits
        self._log_again_at = now + LOG_AGAIN_SECONDS
        event(_log, logging.INFO, "founding_waits", brokers={str(key): text for key, text in waits.items()})

    # --- creating a cluster, and joining one -------------------------------------------------------------

    async def _found_cluster(self, directory: DataDirectory, answers: dict[int, _VoterAnswer]) -> None:
        """Create the cluster, binding each voter's id to the data directory that responded."""
        voters = []
        for broker_id, address in self._options.voters:
            if broker_id == self._me:
                voters.append(Voter(broker_id, directory.directory_id, address))
            else:
                voters.append(Voter(broker_id, answers[broker_id].peer.directory_id, address))
        cluster_id = self._new_id()
        await self._format(directory, _first_command(cluster_id, tuple(voters), PREVIOUS_LEVEL))
        event(_log, logging.INFO, "cluster_founded", cluster=cluster_id.hex(), voters=len(voters))

    async def _adopt(self, directory: DataDirectory, peer: Peer, first: bytes) -> bool:
        """Adopt the command that another voter has sent. Return whether it concerns this voter. Raises
        NotADataDirectory if the id of this broker belongs to another data directory.
        """
        command = decode(first).command
        match command:
            case InitCluster():
                own = next((voter for voter in command.voters if voter.broker_id == self._me), None)
            case AddVoter():
                own = command.voter if command.voter.broker_id == self._me else None
            case _:
                own = None
        if own is None:
            event(
                _log, logging.WARNING, "founding_refused", peer=peer.broker_id, command=type(command).__name__
            )
            return False
        if own.directory_id != directory.directory_id:
            raise NotADataDirectory(
                path=str(directory.path),
                reason=f"in its cluster, broker {self._me} belongs to data directory {own.directory_id}, not"
                f" {directory.directory_id}: a broker with a new disk needs a new id while that one runs",
            )
        await self._format(directory, first if isinstance(command, InitCluster) else None)
        event(_log, logging.INFO, "cluster_joined", by=type(command).__name__, told_by=peer.broker_id)
        return True

    async def _format(self, directory: DataDirectory, first: bytes | None) -> None:
        """Write the first metadata, which is durable when this returns: the cluster's `first` command, or
        with None an empty log that the leader fills.

        From now on, this voter no longer reports that it is empty, even if the write fails: it may have been
        stored. The next startup finds out.
        """
        self._is_empty = False

        def make() -> None:
            if first is None:
                format_joiner(self._files, directory.path)
                return
            command = decode(first).command
            assert isinstance(command, InitCluster), "every log begins with this command"
            # As if all voters had voted for the first one, so that all logs begin with the same entry.
            vote = str(command.voters[0].broker_id)
            format_directory(self._files, directory.path, first, term=1, vote=vote)

        await on_disk(self._disk, directory, make)


def _first_command(cluster_id: bytes, voters: tuple[Voter, ...], feature_level: int) -> bytes:
    return encode(Envelope(cluster_id, 1, 0, InitCluster(cluster_id, voters, feature_level)))


def _text(voters: tuple[tuple[int, str], ...]) -> str:
    return ", ".join(f"{broker_id}@{address}" for broker_id, address in voters) or "none"
