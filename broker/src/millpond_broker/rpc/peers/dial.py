"""Opens a stream to another broker: one thread authenticates the peer and then reads its messages.

`streams.py` starts a `Dial` for each stream that this broker opens.
"""

from __future__ import annotations

import logging
import os
import queue
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any, Final

import grpc

from millpond_broker.observe.logs import event
from millpond_broker.peers.port import Peer
from millpond_broker.peers.voter_port import PeerIdentity
from millpond_broker.rpc.peers.discovery import Discovery, Route
from millpond_broker.rpc.peers.frames import STREAM_FRAME_BYTES_MAX, parse_frame
from millpond_broker.rpc.peers.handshake import NONCE_BYTES, AuthenticatedPeer, LinkRefused, Opener, Reason
from millpond_broker.rpc.peers.round_trips import RoundTrips
from millpond_broker.rpc.peers.server import SERVICE
from millpond_broker.rpc.peers.stream import GrpcPeerStream, StreamKind, end_reason_of
from millpond_broker.v1 import peer_pb2 as pb

_log: Final = logging.getLogger(__name__)

THREAD_SECONDS_MAX: Final = 1.0
"""How long to wait for gRPC's threads after their call was cancelled."""
_OPTIONS: Final = (
    ("grpc.max_send_message_length", STREAM_FRAME_BYTES_MAX),
    ("grpc.max_receive_message_length", STREAM_FRAME_BYTES_MAX),
    ("grpc.http2.bdp_probe", 0),  # windows that do not grow; see rpc/server.py
    ("grpc.http2.lookahead_bytes", STREAM_FRAME_BYTES_MAX),
    # A host that fails silently is noticed after the sum of these two, which is longer than a session.
    ("grpc.keepalive_time_ms", 1_000),
    ("grpc.keepalive_timeout_ms", 2_500),
    ("grpc.http2.ping_timeout_ms", 2_500),  # without it, gRPC ignores the keepalive time-out (1.85)
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.min_reconnect_backoff_ms", 1_500),  # the time-out of one attempt to connect
    ("grpc.enable_http_proxy", 0),
    ("grpc.enable_retries", 0),
    ("grpc.service_config_disable_resolution", 1),  # saves a second DNS query
    # Each stream has its own connection, so that streams do not delay each other.
    ("grpc.use_local_subchannel_pool", 1),
)

Make = Callable[[Peer, AuthenticatedPeer, Callable[[], object]], GrpcPeerStream]
"""Creates the stream to an authenticated peer, given a function that ends its call. Raises LinkRefused."""


class Dial:
    """One attempt to open a stream to another broker. Its thread does the handshake, then reads."""

    def __init__(
        self,
        wanted: int,
        address: str,
        *,
        line: StreamKind,
        secret: bytes,
        discovery: Discovery,
        find_seconds: float,
        me: Peer,
        wants_direct: bool,
        round_trips: RoundTrips,
        make: Make,
        done: Callable[[GrpcPeerStream | LinkRefused], None],
        ended: Callable[[Dial], None],
    ) -> None:
        """`wanted` is the id of the broker to reach. `done` receives the result of the attempt, and `ended`
        is called when the thread is about to end. Both are called on that thread.
        """
        self._wanted = wanted
        self.route = Route(address)
        """Where the peer was found, once `done` has received a stream."""
        self._kind = line
        self._secret = secret
        self._discovery = discovery
        self._find_seconds = find_seconds
        self._me = me
        self._wants_direct = wants_direct
        self._round_trips = round_trips
        self._make = make
        self._done = done
        self._ended = ended
        self._lock = threading.Lock()
        """Guards the following fields."""
        self._call: Any = None
        self._given_up: LinkRefused | None = None
        self._stream: GrpcPeerStream | None = None
        self._opening: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()
        """The frames of the handshake, for gRPC's sending thread. None marks the end of the handshake,
        whether or not it has succeeded.
        """
        self._sender: threading.Thread | None = None
        """The thread of gRPC that sends the frames of this call."""
        self._thread = threading.Thread(target=self._run, name=f"millpond-dial-{wanted}", daemon=True)

    def start(self) -> None:
        """Start the thread."""
        self._thread.start()

    def give_up(self, reason: LinkRefused) -> None:
        """Abandon the attempt or end the stream. The thread ends soon. Can be called from any thread."""
        with self._lock:
            self._given_up = self._given_up or reason
            call, stream = self._call, self._stream
        if stream is not None:
            stream.end(reason)
        if call is not None:
            call.cancel()

    def join(self, seconds: float) -> None:
        """Wait for the thread to end."""
        self._thread.join(seconds)

    def _run(self) -> None:
        channel = None
        call: Any = None
        try:
            self.route = self._discovery.find(self._wanted, self.route.address, self._find_seconds)
            channel = self._discovery.open_channel(self.route, _OPTIONS)
            method: Any = channel.stream_stream(f"/{SERVICE.full_name}/{self._kind.method}", None, None)
            call = method(self._frames())
            with self._lock:
                self._call = call
                given_up = self._given_up
            if given_up is not None:
                raise given_up
            stream = self._make_stream(call)
            with self._lock:
                self._stream = stream
            self._opening.put(None)
            self._done(stream)
            stream.read(call)
        except LinkRefused as refused:
            self._done(refused)
        except grpc.RpcError as error:
            self._done(self._given_up or end_reason_of(error))
        except Exception as error:  # the top level of a thread: a bug must end only this attempt
            event(_log, logging.ERROR, "peer_stream_failed", peer=self._wanted, trace=error)
            self._done(LinkRefused(Reason.FAILED, f"{type(error).__name__} in an attempt"))
        finally:
            if self._stream is None:
                self._discovery.doubt(self.route)
            self._opening.put(None)
            if call is not None:
                call.cancel()
            if channel is not None:
                channel.close()
            if self._sender is not None:
                self._sender.join(THREAD_SECONDS_MAX)
            self._ended(self)

    def _make_stream(self, call: Any) -> GrpcPeerStream:
        """Do the opener's side of the handshake, and return the stream. Raises LinkRefused, grpc.RpcError."""
        me = self._me
        opener = Opener(
            self._secret,
            PeerIdentity(me.broker_id, me.directory_id, me.cluster_id, me.peer_level_min),
            wanted=self._wanted,
            role=self._kind.role,
            nonce=os.urandom(NONCE_BYTES),
            incarnation=me.incarnation,
            wants_direct=self._wants_direct,
        )
        self._opening.put(opener.hello().SerializeToString())
        self._opening.put(opener.prove(_next_handshake_frame(call)).SerializeToString())
        sent_at = time.monotonic()
        proven = opener.finish(_next_handshake_frame(call))
        self._round_trips.note(self._wanted, time.monotonic() - sent_at)
        return self._make(peer_of(proven), proven, call.cancel)

    def _frames(self) -> Iterator[bytes]:
        """Yield the frames to send. gRPC iterates on its own thread."""
        self._sender = threading.current_thread()
        while (frame := self._opening.get()) is not None:
            yield frame
        if self._stream is not None:
            yield from self._stream.frames()


def _next_handshake_frame(call: Any) -> pb.PeerFrame:
    data = next(call, None)
    if data is None:
        raise LinkRefused(Reason.REFUSED, "the peer has ended the stream during the handshake")
    return parse_frame(data)


def peer_of(proven: AuthenticatedPeer) -> Peer:
    """Convert the result of a handshake to a `Peer`."""
    who = proven.peer
    return Peer(who.broker_id, who.directory_id, proven.incarnation, who.cluster_id)
