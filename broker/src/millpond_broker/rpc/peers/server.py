"""The server on the port for other brokers: links between voters, and streams between brokers.

It uses the synchronous API of gRPC, because the event loop may be busy for a tenth of a second, and a voter
that is silent for several times as long is deposed. Each stream has a thread of the server while it lasts.
Streams of a method without a handler are refused before anything is read.

`port.py` creates the server. `streams.py` and `voter_links.py` set the handlers of their methods.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Final

import grpc

from millpond_broker.core.metadata.brokers import VOTERS_MAX
from millpond_broker.listening import bind
from millpond_broker.rpc.encryption import Encryption
from millpond_broker.rpc.peers.discovery import WHO, Discovery
from millpond_broker.rpc.peers.frames import STREAM_FRAME_BYTES_MAX, parse_frame
from millpond_broker.rpc.peers.handshake import AuthenticatedPeer, LinkRefused, Reason, Server
from millpond_broker.rpc.peers.handshake_limit import HANDSHAKES_MAX, HandshakeLimit
from millpond_broker.rpc.peers.log import PeerLog
from millpond_broker.v1 import peer_pb2 as pb

LINKS_MAX: Final = 2 * VOTERS_MAX
"""The number of links that are served at once: one for each other voter, and as many that were replaced but
have not ended yet."""
CONNECTIONS_MIN: Final = 256
CONNECTIONS_MAX: Final = 4096
"""The range of the limit for connections to the port. gRPC needs the limit before the size of the cluster is
known.
"""
DESCRIPTORS_SHARE: Final = 8
"""Within that range, the limit is the process's limit of open files divided by this number. So a port scan
cannot take the descriptors that the logs need."""
IDLE_MS_MAX: Final = 3_000
"""How long a connection without a stream may stay open. Brokers open a stream at once, and a stranger could
keep a connection alive by answering pings."""
RESOLVER: Final = "dns:///"
"""The prefix of gRPC targets whose names are resolved as the machine does it."""
SERVICE: Final = pb.DESCRIPTOR.services_by_name["PeerService"]

_OPTIONS: Final = (
    ("grpc.max_receive_message_length", STREAM_FRAME_BYTES_MAX),
    ("grpc.max_send_message_length", STREAM_FRAME_BYTES_MAX),
    ("grpc.http2.bdp_probe", 0),  # windows that do not grow; see rpc/server.py
    ("grpc.http2.lookahead_bytes", STREAM_FRAME_BYTES_MAX),
    ("grpc.so_reuseport", 0),
    ("grpc.max_concurrent_streams", 16),  # for each connection; a broker opens one stream on each
    ("grpc.server_handshake_timeout_ms", 2_000),  # ends half-open connections and other protocols
    ("grpc.max_connection_idle_ms", IDLE_MS_MAX),
    # Detects brokers whose host has failed. It takes longer than a session: if a silent connection ended
    # earlier, the broker would be fenced while its lease is still valid.
    ("grpc.keepalive_time_ms", 1_000),
    ("grpc.keepalive_timeout_ms", 2_500),
    ("grpc.http2.ping_timeout_ms", 2_500),  # without it, gRPC ignores the keepalive time-out (1.85)
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.http2.min_ping_interval_without_data_ms", 500),
    ("grpc.http2.max_ping_strikes", 0),  # a slow network may deliver two pings together
)
_STATUS: Final = {
    Reason.SECRET: grpc.StatusCode.UNAUTHENTICATED,
    Reason.NOT_ADMITTED: grpc.StatusCode.PERMISSION_DENIED,
    Reason.WRONG_PEER: grpc.StatusCode.FAILED_PRECONDITION,
    Reason.VERSION: grpc.StatusCode.UNIMPLEMENTED,
    Reason.ROLE: grpc.StatusCode.UNIMPLEMENTED,
    Reason.TOO_MANY: grpc.StatusCode.RESOURCE_EXHAUSTED,
    Reason.NO_ROOM: grpc.StatusCode.RESOURCE_EXHAUSTED,
    Reason.TOO_LARGE: grpc.StatusCode.RESOURCE_EXHAUSTED,
    Reason.ALTERED: grpc.StatusCode.DATA_LOSS,
    Reason.CLOSED: grpc.StatusCode.UNAVAILABLE,
}
"""All other reasons become INVALID_ARGUMENT. The opener logs the details; nothing depends on the status."""

Behaviour = Callable[[Iterator[bytes], grpc.ServicerContext], Iterator[bytes]]
"""Serves a stream: takes the received frames and yields the frames to send."""


@dataclass(frozen=True, kw_only=True)
class PeerPortOptions:
    """The addresses of the port, and the resolver for the names of other brokers."""

    listen: str
    """host:port; port 0 picks a free port."""
    advertise: str = ""
    """The host:port at which others reach the port; empty if it is the one it listens on."""
    resolver: str = RESOLVER
    """The prefix that makes host:port a gRPC target. The default resolves names as the machine does, and
    "dns://192.0.2.1:53/" asks that name server. Without a prefix, a host named like a scheme, such as `unix`,
    would not work."""
    encryption: Encryption = field(default_factory=Encryption)
    direct_port: int = 0
    """The port for direct connections (`direct_port.py`), on the host of `listen`. 0 picks a free one, and -1
    allows no direct connections, in either direction."""
    broker_id: int = 0
    """This broker's id, which it tells those that look for a broker among the addresses of a shared name
    (`discovery.py`)."""
    name_server: tuple[str, int] | None = None
    """The IP address and port of the name server for such names; None for those of the machine."""
    descriptors_max: int = 0
    """The limit of open files of this process, which the following bounds grow with."""

    @property
    def connections_max(self) -> int:
        """The limit for connections to the port, and also for the streams that this broker opens over
        gRPC.
        """
        return min(max(CONNECTIONS_MIN, self.descriptors_max // DESCRIPTORS_SHARE), CONNECTIONS_MAX)

    @property
    def served_max(self) -> int:
        """The limit for streams that are served over gRPC. The controller needs three for each broker, and a
        few more without direct connections. The other half of the connections is left for links, and for
        telling a broker beyond the limit why it is refused.
        """
        return self.connections_max // 2

    @property
    def handshakes_max(self) -> int:
        """The limit for handshakes in progress, however many peers there are."""
        return HANDSHAKES_MAX * self.connections_max // CONNECTIONS_MIN

    @property
    def calls_max(self) -> int:
        """The limit for gRPC calls in progress, each of which has a thread: links, streams, handshakes, and
        abandoned handshakes that have not ended yet. Further calls are refused before anything is read.
        """
        return LINKS_MAX + self.served_max + 2 * self.handshakes_max

    @property
    def is_direct(self) -> bool:
        """Whether there may be direct connections.

        They resolve names only as the machine does, so another resolver rules them out. So does optional TLS:
        they must have TLS exactly if gRPC has, which then differs from peer to peer.
        """
        return self.direct_port >= 0 and not self.encryption.is_optional and self.resolver == RESOLVER


class PeerServer:
    """The gRPC server on the port for other brokers. It listens between `start` and `stop`."""

    def __init__(self, options: PeerPortOptions) -> None:
        self.options: Final = options
        self.log: Final = PeerLog()
        self.handshakes: Final = HandshakeLimit(options.handshakes_max)
        self.discovery: Final = Discovery(options.encryption, options.resolver, options.name_server, self.log)
        self._behaviours: dict[str, Behaviour] = {}
        """By method name."""
        self._threads = ThreadPoolExecutor(options.calls_max, thread_name_prefix="millpond-peer-serve")
        self._server = grpc.server(
            self._threads,
            options=(*_OPTIONS, ("grpc.max_allowed_incoming_connections", options.connections_max)),
            maximum_concurrent_rpcs=options.calls_max,
            compression=None,
        )
        handlers: dict[str, grpc.RpcMethodHandler[bytes, bytes]] = {
            method.name: grpc.stream_stream_rpc_method_handler(self._dispatcher_for(method.name))
            for method in SERVICE.methods
        }
        generic = grpc.method_handlers_generic_handler(SERVICE.full_name, handlers)
        self._server.add_generic_rpc_handlers((generic,))

    def serve(self, method: str, behaviour: Behaviour | None) -> None:
        """Set the handler for new streams of the method; None refuses them."""
        assert method in SERVICE.methods_by_name
        if behaviour is None:
            self._behaviours.pop(method, None)
        else:
            self._behaviours[method] = behaviour

    def start(self) -> int:
        """Start to listen, and return the port. Raises InvalidConfig if the port is in use."""
        add_port = self.options.encryption.add_port(self._server)
        port = bind(self.options.listen, "cluster.peer_listen", add_port)
        self.handshakes.start()
        self._server.start()
        return port

    def stop(self, seconds: float) -> None:
        """Stop listening, and end all streams."""
        stopped = self._server.stop(None)
        self.handshakes.close(seconds)
        self.discovery.close(seconds)
        stopped.wait(seconds)
        self.options.encryption.close()
        self._threads.shutdown(wait=False)

    def _dispatcher_for(self, method: str) -> Behaviour:
        def serve(requests: Iterator[bytes], context: grpc.ServicerContext) -> Iterator[bytes]:
            if any(key == WHO for key, _ in context.invocation_metadata()):
                # The answer to `discovery.py` is a trailer and not a message. A stranger that does not read
                # could make a message wait, and with it this thread.
                context.set_trailing_metadata(((WHO, str(self.options.broker_id)),))
                context.abort(grpc.StatusCode.ABORTED, "only the id was asked for")
            behaviour = self._behaviours.get(method)
            if behaviour is None:
                context.abort(grpc.StatusCode.UNAVAILABLE, "this service is not available now")
            return behaviour(requests, context)

        return serve


def serve_handshake(
    server: Server, handshakes: HandshakeLimit, requests: Iterator[bytes], context: grpc.ServicerContext
) -> Generator[bytes, None, AuthenticatedPeer]:
    """Run the server's side of the handshake until the peer is authenticated. Raises LinkRefused,
    grpc.RpcError.
    """
    handshake = handshakes.enter(context.cancel)
    try:
        challenge = server.challenge(_next_handshake_frame(requests)).SerializeToString()
        sent_at = time.monotonic()
        yield challenge
        proven = server.check(_next_handshake_frame(requests))
    except grpc.RpcError:
        if handshake.given_up is not None:
            raise LinkRefused(handshake.given_up, "the handshake was ended") from None
        raise
    finally:
        handshakes.leave(handshake)
    handshakes.round_trips.note(proven.peer.broker_id, time.monotonic() - sent_at)
    return proven


def abort(context: grpc.ServicerContext, refused: LinkRefused) -> None:
    """End a stream with the status for the refusal. Does not return."""
    context.abort(_STATUS.get(refused.reason, grpc.StatusCode.INVALID_ARGUMENT), refused.detail)


def _next_handshake_frame(requests: Iterator[bytes]) -> pb.PeerFrame:
    data = next(requests, None)
    if data is None:  # the opener is stopping, or no longer needs the stream
        raise LinkRefused(Reason.CLOSED, "the stream has ended during the handshake")
    return parse_frame(data)
