"""The interface to other brokers: streams of messages, used for replication and requests.

`rpc` implements `PeerStreams` over the network, the simulator in memory. The messages are defined in
`replication_messages`, `control_messages` and `observer_messages`; their encoding is up to the
implementation. A stream delivers messages exactly once, complete and in order, or it breaks, which loses the
messages in transit.
"""

from __future__ import annotations

import enum
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Any, Final, NoReturn, Protocol, runtime_checkable

ROUND_TRIPS_TO_ASK: Final = 7
"""How many round trips pass until a new stream has its first answer. They are those of TCP, TLS, the
handshake, the move to a direct connection, and the request.
"""


class Purpose(enum.Enum):
    """What a stream is used for. Each stream has its own connection, so that they do not delay each other."""

    CONTROL = "control"
    """Requests and replies that are rare, such as probes and the bootstrap of a cluster."""
    CONTROLLER = "controller"
    """Heartbeats and proposals. Like QUESTIONS, but opening it waits only briefly for a direct connection."""
    QUESTIONS = "questions"
    """Like CONTROL, for frequent requests between brokers."""
    REPLICATION = "replication"
    """Opened by a follower broker to a leader, for all partitions between the two."""
    SUBSCRIPTION = "subscription"
    """Opened to a voter by a broker that does not vote, to receive committed metadata."""

    @property
    def served_as(self) -> Purpose:
        """The purpose whose handler serves such a stream."""
        return Purpose.CONTROL if self in (Purpose.CONTROLLER, Purpose.QUESTIONS) else self


@dataclass(frozen=True, slots=True)
class Peer:
    """The identity of one incarnation of a broker. Peers authenticate with the cluster's secret."""

    broker_id: int
    directory_id: str
    """Identifies the data directory. Under one broker id, no other is accepted."""
    incarnation: bytes
    """16 random bytes, chosen at each start."""
    cluster_id: bytes
    """Empty as long as a new broker does not know its cluster."""
    peer_level_min: int = field(default=0, compare=False)
    """As in `PeerIdentity`."""


class StreamClosed(Exception):
    """The stream was closed by either side, or has broken."""


class PeerUnreachable(Exception):
    """No stream could be opened: the broker did not answer in time, was another one, or refused."""


class PeerTooOld(PeerUnreachable):
    """A broker answers, but its release cannot run beside this one."""


class PeerRefused(PeerUnreachable):
    """One of the two brokers does not admit the other, with the reason. Retrying does not help."""


class PeerStream(Protocol):
    """One end of a stream. All methods must be called on the event loop's thread."""

    @property
    def peer(self) -> Peer:
        """The peer at the other end."""

    def send(self, message: Any) -> None:
        """Send a message after all earlier ones. It is dropped if the stream has ended. If the peer does not
        read, the stream is ended at a limit.
        """

    async def receive(self) -> list[Any]:
        """Return all received messages in order, at least one. Raises StreamClosed at every call after the
        last message. Only one call at a time is allowed.
        """

    def close(self) -> None:
        """End the stream at once; messages in transit may be lost. Further calls do nothing."""


@runtime_checkable
class PromptStream(Protocol):
    """A `PeerStream` that hands over messages as they arrive, without waking a task for them."""

    async def deliver(self, take: Callable[[list[Any]], None]) -> NoReturn:
        """Pass messages to `take` as they arrive. Raises StreamClosed at the end, or what `take` raises."""


async def deliver(stream: PeerStream, take: Callable[[list[Any]], None]) -> NoReturn:
    """Call `take` with all received messages, in order, until the stream ends. Raises StreamClosed then, or
    what `take` has raised. Nobody may call `receive` meanwhile.
    """
    if isinstance(stream, PromptStream):
        await stream.deliver(take)
    while True:
        take(await stream.receive())


class PeerStreams(Protocol):
    """The interface for opening streams to other brokers, and for serving the streams that they open."""

    def serve(self, purpose: Purpose, handler: Callable[[PeerStream], Awaitable[None]]) -> None:
        """Call `handler` with each stream that another broker opens for this purpose, and close it
        afterwards. Streams for a purpose without a handler are refused.
        """

    async def start(self, me: Callable[[], Peer], admit: Callable[[Peer], str | None]) -> str:
        """Start to listen, and return the host:port at which other brokers reach this one. `me` returns the
        current identity of this broker; `admit` returns the reason to refuse a peer in either direction, or
        None. Both may be called from any thread. Raises InvalidConfig if the port is in use.
        """

    async def open(self, broker_id: int, address: str, purpose: Purpose, seconds: float) -> PeerStream:
        """Open a stream to a broker on a connection of its own. Raises PeerUnreachable within `seconds` plus
        the `allowance`, and PeerRefused if `admit` has refused on either side.
        """

    def allowance(self, broker_id: int) -> float:
        """Return the seconds to add to timeouts for the network latency to this broker: ROUND_TRIPS_TO_ASK
        round trips. The timeouts themselves assume a local network.
        """

    async def close(self) -> None:
        """End all streams and stop listening, within a bounded time."""
