"""Streams between brokers over gRPC: the ones that this broker opens, and the ones that it serves.

`stream.py` implements one end of a stream, and `dial.py` opens one. This module serves incoming streams and
keeps track of all, so that their number is bounded and `close` ends them. Streams with many small messages
move to a direct connection where that is possible (`direct_port.py`). `port.py` creates the one
`GrpcPeerStreams`.
"""

from __future__ import annotations

import asyncio
import logging
import os
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Final, TypeVar

import grpc

from millpond.wire.addresses import join_address, split_address
from millpond_broker.observe.logs import event
from millpond_broker.peers.port import (
    ROUND_TRIPS_TO_ASK,
    Peer,
    PeerRefused,
    PeerStream,
    PeerTooOld,
    PeerUnreachable,
    Purpose,
    StreamClosed,
)
from millpond_broker.peers.voter_port import PeerIdentity
from millpond_broker.rpc.peers.dial import Dial, peer_of
from millpond_broker.rpc.peers.direct_port import CONNECT_SECONDS_MAX, URGENT_SECONDS_MAX, DirectPort, Offer
from millpond_broker.rpc.peers.discovery import Route
from millpond_broker.rpc.peers.handshake import NONCE_BYTES, AuthenticatedPeer, LinkRefused, Reason, Server
from millpond_broker.rpc.peers.server import PeerServer, abort, serve_handshake
from millpond_broker.rpc.peers.stream import STREAM_KINDS, GrpcPeerStream, Keys

_log: Final = logging.getLogger(__name__)

SERVED_PER_PEER_MAX: Final = 10
"""The limit for the streams that are served for one broker: five for heartbeats, requests, replication,
metadata and probes, and as many that have ended unnoticed. At the limit, the oldest is ended for the
newest.
"""
DIRECT_PURPOSES: Final = (Purpose.CONTROLLER, Purpose.QUESTIONS, Purpose.REPLICATION)
"""The purposes whose streams ask for a direct connection."""
FIND_SHARE: Final = 0.75
"""The share of an attempt's time that may go to finding the peer. If that fails, it does so before the
attempt times out, and the caller learns the reason."""
CLOSE_SECONDS_MAX: Final = 3.0
"""The time-out for everything that `close` waits for."""
_IS_REACHED: Final = "is reached; it grows with the limit of open files"

T = TypeVar("T")
Handler = Callable[[PeerStream], Awaitable[None]]


class GrpcPeerStreams:
    """Opens and serves streams between brokers, over gRPC or direct TCP. Implements `PeerStreams`."""

    def __init__(self, secret: bytes, port: PeerServer) -> None:
        self._secret = secret
        self._port = port
        self._direct = DirectPort(port.options.encryption)
        self._handlers: dict[Purpose, Handler] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        """One task for each stream that is served."""
        self._loop: asyncio.AbstractEventLoop | None = None
        self._me: Callable[[], Peer] | None = None
        self._admit: Callable[[Peer], str | None] | None = None
        self._is_started = False
        self._lock = threading.Lock()
        """Guards the following fields."""
        self._closed = False
        self._served: list[GrpcPeerStream] = []
        """The streams that are served, the oldest first; at most the port's `served_max`."""
        self._readers: set[threading.Thread] = set()
        """The reading threads of served streams, including ended ones."""
        self._dials: set[Dial] = set()
        """The streams that this broker has opened or is opening; at most the port's `connections_max`. Each
        takes three threads.
        """

    @property
    def direct_port(self) -> DirectPort:
        """The port for direct connections, which the links of the voter share."""
        return self._direct

    # --- on the event loop -------------------------------------------------------------------------------

    def serve(self, purpose: Purpose, handler: Handler) -> None:
        """Set the handler for the streams that other brokers open for this purpose."""
        self._handlers[purpose] = handler

    async def start(self, me: Callable[[], Peer], admit: Callable[[Peer], str | None]) -> str:
        """Start to listen, and return the host:port at which other brokers reach this one."""
        assert not self._is_started, "`start` is called once"
        self._loop = asyncio.get_running_loop()
        self._me = me
        self._admit = admit
        for purpose, line in STREAM_KINDS.items():
            self._port.serve(line.method, self._grpc_handler(purpose))
        port = await _run_in_thread(self._port.start)
        self._is_started = True
        options = self._port.options
        host, _ = split_address(options.listen)
        if options.is_direct:
            self._direct.listen(join_address(host, options.direct_port))
        return options.advertise or join_address(host, port)

    async def open(self, broker_id: int, address: str, purpose: Purpose, seconds: float) -> PeerStream:
        """Open an authenticated stream to a broker. Raises PeerUnreachable and PeerRefused."""
        loop = asyncio.get_running_loop()
        me = self._me
        assert me is not None, "`start` comes first"
        kind = STREAM_KINDS[purpose.served_as]
        settled: asyncio.Future[GrpcPeerStream | LinkRefused] = loop.create_future()
        seconds += self.allowance(broker_id)
        give_up_at = loop.time() + seconds
        offered: list[AuthenticatedPeer] = []  # has the peer if it has offered a direct connection

        # `make` and `done` run on the thread of the dial, and `settle` on the event loop.
        def settle(result: GrpcPeerStream | LinkRefused) -> None:
            if not settled.done():
                settled.set_result(result)
            elif isinstance(result, GrpcPeerStream):
                result.close()  # the caller has given up in the meantime

        def done(result: GrpcPeerStream | LinkRefused) -> None:
            try:
                loop.call_soon_threadsafe(settle, result)
            except RuntimeError:  # the loop is closed
                dial.give_up(LinkRefused(Reason.CLOSED, "the event loop is closed"))

        def make(peer: Peer, proven: AuthenticatedPeer, cancel: Callable[[], object]) -> GrpcPeerStream:
            if (refusal := self._refusal(peer)) is not None:
                raise LinkRefused(Reason.NOT_ADMITTED, refusal)
            if proven.direct_port:
                offered.append(proven)
            keys = Keys(sent=proven.key, received=proven.answers_key)
            return GrpcPeerStream(peer, kind, keys, loop=loop, cancel=cancel)

        dial = Dial(
            broker_id,
            address,
            line=kind,
            secret=self._secret,
            discovery=self._port.discovery,
            find_seconds=FIND_SHARE * seconds,
            me=me(),
            wants_direct=purpose in DIRECT_PURPOSES and self._port.options.is_direct,
            round_trips=self._port.handshakes.round_trips,
            make=make,
            done=done,
            ended=self._forget_dial,
        )
        with self._lock:
            if self._closed:
                raise PeerUnreachable("this broker is stopping")
            if len(self._dials) >= self._port.options.connections_max:
                raise PeerUnreachable(f"the limit of {len(self._dials)} opened streams {_IS_REACHED}")
            self._dials.add(dial)
        dial.start()
        result = None
        try:
            async with asyncio.timeout_at(give_up_at):
                result = await settled
        except TimeoutError:
            raise PeerUnreachable(f"no stream within {seconds:.3g} s") from None
        finally:
            if result is None:
                dial.give_up(LinkRefused(Reason.CLOSED, "the caller has stopped waiting"))
        if isinstance(result, LinkRefused):
            if result.reason is Reason.NOT_ADMITTED:
                raise PeerRefused(result.detail)
            if result.reason is Reason.VERSION:
                raise PeerTooOld(f"{result.reason}: {result.detail}")
            raise PeerUnreachable(f"{result.reason}: {result.detail}")
        if not offered:
            return result
        return await self._upgrade_to_direct(result, purpose, dial.route, offered[0], give_up_at)

    def allowance(self, broker_id: int) -> float:
        """Return the seconds to add to timeouts for the network latency to this broker."""
        return ROUND_TRIPS_TO_ASK * self._port.handshakes.round_trips.of(broker_id)

    async def _upgrade_to_direct(
        self,
        stream: GrpcPeerStream,
        purpose: Purpose,
        route: Route,
        proven: AuthenticatedPeer,
        give_up_at: float,
    ) -> PeerStream:
        """Return the direct connection that replaces a new stream, or else the stream itself."""
        moved: PeerStream | None = None
        try:
            left = give_up_at - asyncio.get_running_loop().time()
            is_urgent = purpose is Purpose.CONTROLLER
            seconds = URGENT_SECONDS_MAX if is_urgent else CONNECT_SECONDS_MAX
            seconds = min(left, seconds + self.allowance(stream.peer.broker_id))
            kind = STREAM_KINDS[purpose.served_as]
            moved = (
                await self._direct.connect(route, stream.peer, kind, proven, seconds, is_urgent=is_urgent)
                or stream
            )
        finally:
            if moved is not stream:
                stream.close()
        return moved

    async def close(self) -> None:
        """End all streams and stop listening, within CLOSE_SECONDS_MAX."""
        deadline = time.monotonic() + CLOSE_SECONDS_MAX
        for line in STREAM_KINDS.values():
            self._port.serve(line.method, None)
        with self._lock:
            self._closed = True
            streams, dials, readers = list(self._served), list(self._dials), list(self._readers)
        stopping = LinkRefused(Reason.CLOSED, "this broker is stopping")
        for stream in streams:
            stream.end(stopping)
        for dial in dials:
            dial.give_up(stopping)
        await self._direct.close()
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=max(0.0, deadline - time.monotonic()))

        def end() -> None:
            self._port.stop(max(0.0, deadline - time.monotonic()))
            for reader in readers:
                reader.join(max(0.0, deadline - time.monotonic()))
            for dial in dials:
                dial.join(max(0.0, deadline - time.monotonic()))

        await _run_in_thread(end)

    def _accept(self, stream: PeerStream, handler: Handler) -> None:
        if self._closed:
            return
        task = asyncio.Task(self._handle(stream, handler), name=f"stream of broker {stream.peer.broker_id}")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _handle(self, stream: PeerStream, handler: Handler) -> None:
        try:
            await handler(stream)
        except StreamClosed:
            pass  # a normal end
        except Exception as error:  # the top level of a task: a bug must end only this stream
            event(_log, logging.ERROR, "peer_stream_failed", peer=stream.peer.broker_id, trace=error)
        finally:
            stream.close()

    # --- on the server's threads -------------------------------------------------------------------------

    def _grpc_handler(
        self, purpose: Purpose
    ) -> Callable[[Iterator[bytes], grpc.ServicerContext], Iterator[bytes]]:
        def serve(requests: Iterator[bytes], context: grpc.ServicerContext) -> Iterator[bytes]:
            return self._serve(purpose, requests, context)

        return serve

    def _serve(
        self, purpose: Purpose, requests: Iterator[bytes], context: grpc.ServicerContext
    ) -> Iterator[bytes]:
        """Serve one incoming stream: authenticate its opener, start its reader, and yield the frames to
        send.
        """
        assert self._me is not None
        peer = 0
        stream = None
        try:
            me = self._me()
            server = Server(
                self._secret,
                PeerIdentity(me.broker_id, me.directory_id, me.cluster_id, me.peer_level_min),
                role=STREAM_KINDS[purpose].role,
                nonce=os.urandom(NONCE_BYTES),
                incarnation=me.incarnation,
            )
            proven = yield from serve_handshake(server, self._port.handshakes, requests, context)
            peer = proven.peer.broker_id
            if (refusal := self._refusal(peer_of(proven))) is not None:
                yield server.refuse(refusal).SerializeToString()
                raise LinkRefused(Reason.NOT_ADMITTED, refusal)
            handler = self._handlers.get(purpose)
            if handler is None:
                raise LinkRefused(Reason.CLOSED, "this service is not available yet")
            stream = self._register_incoming_stream(purpose, proven, context)
            direct_port = self._direct.port if server.wants_direct else 0
            if direct_port:
                kind = STREAM_KINDS[purpose]
                self._direct.offer(Offer(stream, kind, proven, partial(self._accept, handler=handler)))
            yield server.accept(direct_port).SerializeToString()
            self._start_reader(stream, handler, requests, may_move=direct_port > 0)
            yield from stream.frames()
            if stream.end_reason is not None:
                raise stream.end_reason
        except LinkRefused as refused:
            self._log_stream_end(peer, stream, refused, context)
            abort(context, refused)
        except grpc.RpcError:
            pass  # the stream has ended, which the opener notices
        except Exception as error:  # the top level of a stream: a bug must end only this one
            event(_log, logging.ERROR, "peer_stream_failed", peer=peer, trace=error)
            context.abort(grpc.StatusCode.INTERNAL, f"{type(error).__name__} in a stream")
        finally:
            if stream is not None:
                stream.end(LinkRefused(Reason.UNREACHABLE, "the peer has disconnected"))
                self._direct.withdraw(stream)

    def _refusal(self, peer: Peer) -> str | None:
        assert self._admit is not None, "`start` comes first"
        return self._admit(peer)

    def _register_incoming_stream(
        self, purpose: Purpose, proven: AuthenticatedPeer, context: grpc.ServicerContext
    ) -> GrpcPeerStream:
        """Create the stream for an authenticated peer, within the limits. Raises LinkRefused."""
        assert self._loop is not None
        keys = Keys(sent=proven.answers_key, received=proven.key)
        new = GrpcPeerStream(
            peer_of(proven),
            STREAM_KINDS[purpose],
            keys,
            loop=self._loop,
            cancel=context.cancel,
            over=self._forget_stream,
        )
        oldest = None
        with self._lock:
            if self._closed:
                raise LinkRefused(Reason.CLOSED, "this broker is stopping")
            same = [stream for stream in self._served if stream.peer.broker_id == proven.peer.broker_id]
            if len(same) >= SERVED_PER_PEER_MAX:
                oldest = same[0]
                self._served.remove(oldest)
            if len(self._served) >= self._port.options.served_max:
                raise LinkRefused(Reason.TOO_MANY, f"the limit of {len(self._served)} streams {_IS_REACHED}")
            self._served.append(new)
        if oldest is not None:
            oldest.end(LinkRefused(Reason.REPLACED, f"replaced by {SERVED_PER_PEER_MAX} newer streams"))
        gone = LinkRefused(Reason.UNREACHABLE, "the peer has disconnected")
        if not context.add_callback(lambda: new.end(gone)):
            new.end(gone)
        return new

    def _start_reader(
        self, stream: GrpcPeerStream, handler: Handler, requests: Iterator[bytes], *, may_move: bool
    ) -> None:
        """Start the thread that reads the stream, and have its handler called.

        If the stream `may_move` to a direct connection, the handler gets it only once a message has arrived
        over gRPC, which shows that it stays there. Otherwise `DirectPort` hands the direct stream over
        instead.
        """
        loop = self._loop
        assert loop is not None

        def hand_over() -> None:
            try:
                loop.call_soon_threadsafe(self._accept, stream, handler)
            except RuntimeError:
                raise LinkRefused(Reason.CLOSED, "this broker has stopped") from None

        def frames() -> Iterator[bytes]:
            for number, data in enumerate(requests):
                if not number:
                    # The opener has given the direct connection up, but its ticket may still wait in the
                    # port's backlog, and must not be admitted later.
                    self._direct.withdraw(stream)
                    hand_over()
                yield data

        if not may_move:
            hand_over()

        def read() -> None:
            try:
                stream.read(frames() if may_move else requests)
            finally:
                with self._lock:
                    self._readers.discard(threading.current_thread())

        name = f"millpond-stream-of-{stream.peer.broker_id}"
        reader = threading.Thread(target=read, name=name, daemon=True)
        with self._lock:
            self._readers.add(reader)
            reader.start()  # within the lock, before `close` can join it

    def _forget_stream(self, stream: GrpcPeerStream) -> None:
        with self._lock:
            if stream in self._served:
                self._served.remove(stream)

    def _forget_dial(self, dial: Dial) -> None:
        with self._lock:
            self._dials.discard(dial)

    def _log_stream_end(
        self, peer: int, stream: GrpcPeerStream | None, refused: LinkRefused, context: grpc.ServicerContext
    ) -> None:
        if refused.reason is Reason.MOVED:
            return
        usual = refused.reason in (Reason.CLOSED, Reason.UNREACHABLE)
        self._port.log.tell(
            logging.INFO if usual else logging.WARNING,
            "peer_stream_refused" if stream is None else "peer_stream_ended",
            peer,
            refused.reason,
            at=context.peer(),
            detail=refused.detail,
        )


async def _run_in_thread(call: Callable[[], T]) -> T:
    """Run a blocking call on a temporary thread."""
    with ThreadPoolExecutor(1, thread_name_prefix="millpond-peer-port") as thread:
        return await asyncio.get_running_loop().run_in_executor(thread, call)
