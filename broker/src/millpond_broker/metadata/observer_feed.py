"""Sends committed metadata from a voter to the brokers that observe it, in order and without delay (rule 44).

If the commands that an observer lacks are no longer kept, it first gets a whole image. The stream bounds the
data in transit: it is ended if the observer does not read. The observer then connects again, and continues
from its version.

`broker` hands the streams of observers to `Subscriptions.serve`. Their other end is `observer`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from millpond_broker.core.metadata.apply import MetadataImage
from millpond_broker.core.metadata.brokers import bound_directory_id
from millpond_broker.core.metadata.commands import Undecodable
from millpond_broker.metadata.command_codec import encode, encode_snapshot
from millpond_broker.metadata.proposer import Metadata
from millpond_broker.observe.logs import event
from millpond_broker.peers.observer_messages import Delta, Progress, Refused, SnapshotMessage, Subscribe
from millpond_broker.peers.port import PeerStream, StreamClosed

_log: Final = logging.getLogger(__name__)

PROGRESS_SECONDS: Final = 0.5
"""The interval at which a voter reports its position, which also shows that it is alive."""
COMMANDS_BYTES_MAX: Final = 1 << 20
"""The limit for the commands in one message, unless a single command is larger. They fit into one frame."""
FIRST_SECONDS_MAX: Final = 2.0
"""How long the observer may take to send its position, or to read a refusal."""


class _CachedDeltas(NamedTuple):
    """The messages that bring an observer from one version to another."""

    from_version: int
    to_version: int
    deltas: Sequence[Delta]


class Subscriptions:
    """Streams committed metadata from this voter to its observers. `serve` handles one stream."""

    def __init__(self, metadata: Metadata, broker_id: int, directory_id: str) -> None:
        self._metadata = metadata
        self._broker_id = broker_id
        self._directory_id = directory_id
        # The last whole image that was sent, which is shared by brokers that start together.
        self._last_snapshot = SnapshotMessage(0, b"")
        # The last commands that were sent. Most observers need the same.
        self._last_deltas = _CachedDeltas(0, 0, ())

    async def serve(self, stream: PeerStream) -> None:
        """Send committed metadata until the stream ends."""
        with suppress(StreamClosed, TimeoutError):  # the observer has disconnected, or has sent nothing
            await self._serve(stream)

    async def _serve(self, stream: PeerStream) -> None:
        async with asyncio.timeout(FIRST_SECONDS_MAX):
            first = (await stream.receive())[0]
        refusal = self._refusal_for(stream)
        if refusal is not None or not isinstance(first, Subscribe):
            stream.send(refusal or Refused("the first message must be the position to start from"))
            async with asyncio.timeout(FIRST_SECONDS_MAX):
                await stream.receive()  # let the peer read the refusal before the stream is closed
            return
        # This function owns the task, which has ended when it returns.
        sending = asyncio.Task(
            self._send_updates(stream, first.after), name=f"metadata to {stream.peer.broker_id}"
        )
        try:
            while True:
                await stream.receive()  # waits for the end: the observer sends nothing more
        finally:
            sending.cancel()
            await asyncio.wait([sending])

    def _refusal_for(self, stream: PeerStream) -> Refused | None:
        """Refuse a broker whose id belongs to another data directory (rule 12). A broker without a cluster is
        accepted if its id is not known.
        """
        image = self._metadata.image
        peer = stream.peer
        directory_id = bound_directory_id(image, peer.broker_id)
        if directory_id is not None and directory_id != peer.directory_id:
            reason = (
                f"broker id {peer.broker_id} belongs to data directory {directory_id},"
                f" not {peer.directory_id}"
            )
            if not self._metadata.has_caught_up:
                return Refused(f"{reason}, by metadata that may be old")
            return Refused(f"{reason}: a broker with a new disk needs a new id", for_good=True)
        if not is_voter_in(image, self._broker_id, self._directory_id):
            return Refused(f"broker {self._broker_id} does not vote", voter_addresses(image))
        return None

    async def _send_updates(self, stream: PeerStream, known: int) -> None:
        """Send all changes after version `known`, for as long as this broker votes."""
        changed = asyncio.Event()

        def follow(_image: MetadataImage) -> None:
            changed.set()

        unsubscribe = self._metadata.subscribe(follow)
        # Sent first to show that the voter is alive, because preparing an image may take time.
        stream.send(Progress(self._metadata.image.version, self._metadata.log.leader))
        try:
            while True:
                changed.clear()
                image = self._metadata.image
                if not is_voter_in(image, self._broker_id, self._directory_id):
                    return
                for message in self._updates_since(image, known):
                    stream.send(message)
                known = max(known, image.version)
                stream.send(Progress(image.version, self._metadata.log.leader))
                with suppress(TimeoutError):
                    async with asyncio.timeout(PROGRESS_SECONDS):
                        await changed.wait()
        except Exception as error:  # the top level of a task: a bug must end only this stream
            event(_log, logging.ERROR, "subscription_failed", peer=stream.peer.broker_id, trace=error)
        finally:
            unsubscribe()
            stream.close()

    def _updates_since(self, image: MetadataImage, known: int) -> Sequence[SnapshotMessage | Delta]:
        """Return the messages that bring an observer from version `known` up to `image`."""
        if known >= image.version:
            return []
        cached = self._last_deltas
        if cached.from_version == known and cached.to_version == image.version:
            return cached.deltas
        deltas = self._deltas_since(image, known)
        if deltas is not None:
            self._last_deltas = _CachedDeltas(known, image.version, deltas)
            return deltas
        if self._last_snapshot.version > known:  # reusing it saves encoding the image again
            deltas = self._deltas_since(image, self._last_snapshot.version)
            if deltas is not None:
                return [self._last_snapshot, *deltas]
        self._last_snapshot = SnapshotMessage(image.version, encode_snapshot(image))
        return [self._last_snapshot]

    def _deltas_since(self, image: MetadataImage, known: int) -> list[Delta] | None:
        """Return the commands after version `known` as messages, or None if they are no longer kept or cannot
        be passed on.
        """
        messages: list[Delta] = []
        after = known
        entries = list[tuple[int, bytes]]()
        size = 0
        try:
            for entry in self._metadata.log.committed(known + 1):
                if entry.index > image.version:
                    break
                if isinstance(entry.envelope.command, Undecodable):
                    return None  # from a newer version
                data = encode(entry.envelope)
                if entries and size + len(data) > COMMANDS_BYTES_MAX:
                    messages.append(Delta(after, tuple(entries)))
                    after, _ = entries[-1]
                    entries = []
                    size = 0
                entries.append((entry.index, data))
                size += len(data)
        except LookupError:
            return None
        if entries:
            messages.append(Delta(after, tuple(entries)))
            after, _ = entries[-1]
        return messages if after == image.version else None


def is_voter_in(image: MetadataImage, broker_id: int, directory_id: str) -> bool:
    """Whether the broker with this data directory is a voter."""
    voter = image.voters.get(broker_id)
    return voter is not None and voter.directory_id == directory_id


def voter_addresses(image: MetadataImage) -> tuple[tuple[int, str], ...]:
    """Return (broker id, host:port) of all voters whose address is known.

    The address in a voter's registration comes first. The list of voters lacks the address of a voter that
    was the only one at first.
    """
    addresses = []
    for voter in image.voters.values():
        broker = image.brokers.get(voter.broker_id)
        registered = "" if broker is None else broker.peer_address
        if address := registered or voter.address:
            addresses.append((voter.broker_id, address))
    return tuple(addresses)
