"""One attempt to connect to another voter, and the link that results: one channel, one call, and one queue.

Frames are made on the thread on which gRPC iterates over a call's requests. It takes everything that is
queued at once, so a burst of messages needs one frame, and it waits while gRPC cannot send. If a peer does
not read, only this queue fills up, and it is bounded.

After the link has moved to a direct connection (`voter_direct.py`), `put` writes small messages itself.
Another thread writes the large ones, and whatever the kernel does not take at once.

`voter_outgoing.py` makes one `Connection` after another, and calls `run` on the *thread of the link*.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

import grpc

from millpond_broker.observe.logs import event
from millpond_broker.peers.voter_port import PeerEvents
from millpond_broker.rpc.encryption import Encryption
from millpond_broker.rpc.peers.discovery import Discovery, Route
from millpond_broker.rpc.peers.frames import (
    FRAME_BYTES_MAX,
    FRAME_PAYLOAD_BYTES_MAX,
    MESSAGE_BYTES_MAX,
    FrameSplitter,
    parse_frame,
)
from millpond_broker.rpc.peers.handshake import (
    DETAILS_CHARACTERS_MAX,
    NONCE_BYTES,
    AuthenticatedPeer,
    LinkRefused,
    Opener,
    Reason,
    unreached,
)
from millpond_broker.rpc.peers.voter_direct import MOVED, DirectSender
from millpond_broker.v1 import peer_pb2 as pb

_log: Final = logging.getLogger(__name__)

QUEUED_BYTES_MAX: Final = MESSAGE_BYTES_MAX + (32 << 20)
"""The limit for data that wait to be sent to a peer: the largest message, and others that follow
meanwhile."""
QUEUED_MESSAGES_MAX: Final = 65_536
"""The limit for messages, because small ones take more memory than their bytes."""
ATTEMPT_SECONDS_MAX: Final = 5.0
"""The time-out of an attempt: enough for a resolver whose first server is down, and for the handshake."""
HURRIED_SECONDS: Final = 0.5
"""The time-out if the peer is known to be running. A longer attempt is probably using an outdated address or
waiting for the name server, and the next one succeeds at once."""
STALL_SECONDS_MAX: Final = 5.0
"""How long one frame may wait to be sent. A longer wait means that the peer does not read."""
THREAD_SECONDS_MAX: Final = 1.0
"""How long to wait for gRPC's threads after their call was cancelled."""
AT_ONCE_BYTES_MAX: Final = 64 << 10
"""The most that `put` writes to a direct connection itself. More would hold up the voter."""
METHOD: Final = f"/{pb.DESCRIPTOR.services_by_name['PeerService'].full_name}/Metadata"

_OPTIONS: Final = (
    ("grpc.max_send_message_length", FRAME_BYTES_MAX),
    ("grpc.max_receive_message_length", FRAME_BYTES_MAX),
    ("grpc.http2.bdp_probe", 0),  # windows that do not grow; see rpc/server.py
    # A host that fails silently is noticed after the sum of these two.
    ("grpc.keepalive_time_ms", 1_000),
    ("grpc.keepalive_timeout_ms", 1_500),
    ("grpc.http2.ping_timeout_ms", 1_500),  # without it, gRPC ignores the keepalive time-out (1.85)
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.min_reconnect_backoff_ms", 1_500),  # the time-out of one attempt to connect
    ("grpc.enable_http_proxy", 0),
    ("grpc.enable_retries", 0),
    ("grpc.service_config_disable_resolution", 1),  # saves a second DNS query
    # Each attempt opens its own connection, to the address that the name has now.
    ("grpc.use_local_subchannel_pool", 1),
)


class Connection:
    """One attempt to connect to another voter, and the link that results. It cannot be reused."""

    def __init__(
        self,
        peer: int,
        address: str,
        events: PeerEvents,
        secret: bytes,
        discovery: Discovery,
        *,
        direct_encryption: Encryption | None,
    ) -> None:
        """Without `direct_encryption`, the link stays on gRPC."""
        self._peer = peer
        self._address = address
        self._events = events
        self._secret = secret
        self._discovery = discovery
        self._direct_encryption = direct_encryption
        lock = threading.Lock()
        self._changed = threading.Condition(lock)
        """Guards the following fields, and wakes the thread of the link. It is never held while other code is
        called."""
        self._work = threading.Condition(lock)
        """Uses the same lock and wakes the sending thread; a single condition would wake both for every
        message."""
        self._queue: deque[bytes] = deque()
        self._queued_bytes = 0
        self._proven = False
        """Whether the peer is authenticated and admitted."""
        self._end: LinkRefused | None = None
        """The reason why the link has ended, or None. Only the first reason counts."""
        self._handed_at: float | None = None
        """Since when gRPC has had a frame that it has not sent yet. None if it has none."""
        self._direct: DirectSender | None = None
        """The direct connection, once it is open."""
        self._has_moved = False
        """Whether MOVED, the last frame on gRPC, was given to it."""
        self._has_left_grpc = False
        """Whether the peer has read MOVED. From then on, the end of the gRPC call does not end the link."""
        self._is_direct_free = False
        """Whether the link has moved and its sending thread waits for work, so that `put` may write."""
        self._call: Any = None
        self._done = threading.Event()
        """Set when gRPC has ended the call."""
        self._threads: set[threading.Thread] = set()
        """The threads of gRPC for this call, and of the direct connection. They are joined at the end."""
        self._began_at = time.monotonic()
        self._is_hurried = False
        """Whether the peer is known to be running, so that HURRIED_SECONDS is the time-out."""
        self._is_answered = False
        """Whether the peer has answered the first frame of the handshake."""

    # --- on the thread of the link -----------------------------------------------------------------------

    def run(self, connected: Callable[[], None], disconnected: Callable[[], None]) -> LinkRefused:
        """Connect. Call `connected` once the peer is authenticated, and `disconnected` when the link has
        ended. Return the reason. All resources are released then.
        """
        try:
            route = self._discovery.find(self._peer, self._address, 0.0)  # the link tries again soon
        except LinkRefused as unknown:
            return unknown
        channel = self._discovery.open_channel(route, _OPTIONS)
        try:
            stream: Any = channel.stream_stream(METHOD, None, None)
            call = stream(self._frames(route))
            call.add_done_callback(self._on_done)
            with self._changed:
                self._call = call
                self._work.notify_all()
            if self._wait_until_authenticated():
                try:
                    connected()
                    self._wait_until_ended_or_moved()
                    self._watch_direct_connection(channel)
                finally:
                    # Only the first reason counts, so this one is used only if something above has raised.
                    self.end(LinkRefused(Reason.FAILED, "the voter could not be notified"))
                    call.cancel()  # nothing may be sent after `disconnected`
                    disconnected()
        finally:
            self.end(LinkRefused(Reason.CLOSED, "the link was closed"))
            if not self._proven:
                self._discovery.doubt(route)
            if self._call is not None:
                self._call.cancel()
                self._done.wait(THREAD_SECONDS_MAX)
            channel.close()
            for thread in self._threads - {threading.current_thread()}:
                thread.join(THREAD_SECONDS_MAX)
            if self._direct is not None:
                self._direct.close()
        assert self._end is not None, "the link has ended"
        return self._end

    def _wait_until_authenticated(self) -> bool:
        """Wait for the handshake, and end the attempt at its time-out. Return whether the link is up."""
        with self._changed:
            while not self._proven and self._end is None:
                # Once the peer has answered, do not hurry: two voters that connect to each other could abort
                # each other.
                is_hurried = self._is_hurried and not self._is_answered
                seconds = HURRIED_SECONDS if is_hurried else ATTEMPT_SECONDS_MAX
                if (wait := self._began_at + seconds - time.monotonic()) <= 0:
                    reason, why = (
                        (Reason.MOVED, f"no answer within {seconds} s, although the peer is running")
                        if is_hurried
                        else (Reason.TOO_SLOW, f"no link within {seconds} s")
                    )
                    self._end_locked(LinkRefused(reason, why))
                self._changed.wait(wait)
            return self._end is None

    def _wait_until_ended_or_moved(self) -> None:
        """Wait while the link is on gRPC, and end it if the peer stops reading."""
        with self._changed:
            while self._end is None and not self._has_moved:
                if self._handed_at is not None and time.monotonic() - self._handed_at > STALL_SECONDS_MAX:
                    self._end_locked(
                        LinkRefused(Reason.STALLED, f"it has not read for {STALL_SECONDS_MAX} s")
                    )
                self._changed.wait(STALL_SECONDS_MAX / 4)

    def _watch_direct_connection(self, channel: grpc.Channel) -> None:
        """Close gRPC once the peer has read all of it, and wait until the link ends."""
        if self._end is not None:
            return
        assert self._direct is not None, "the link has moved"
        try:
            self._direct.wait_for_sign()  # the first sign says that the peer has read MOVED
            self._has_left_grpc = True
            self._call.cancel()
            channel.close()
            while self._end is None:
                self._direct.wait_for_sign()
        except LinkRefused as refused:
            self.end(refused)

    # --- on any thread -----------------------------------------------------------------------------------

    def end(self, reason: LinkRefused) -> None:
        """End the link, unless it has ended."""
        with self._changed:
            self._end_locked(reason)

    def hurry(self) -> None:
        """Replace a slow attempt by a new one, because the peer is known to be running."""
        with self._changed:
            self._is_hurried = True
            self._changed.notify_all()

    def _end_locked(self, reason: LinkRefused) -> None:
        if self._end is None:
            self._end = reason
            self._queue.clear()
            self._queued_bytes = 0
            if self._direct is not None:
                self._direct.interrupt()
            self._changed.notify_all()
            self._work.notify_all()

    def put(self, messages: Sequence[bytes]) -> None:
        """Queue messages if the link is established. End the link if the queue is full."""
        size = sum(map(len, messages))
        with self._changed:
            if not self._proven or self._end is not None:
                return
            if self._is_direct_free and size <= AT_ONCE_BYTES_MAX:
                self._send_at_once(messages)
                return
            if (
                self._queued_bytes + size > QUEUED_BYTES_MAX
                or len(self._queue) + len(messages) > QUEUED_MESSAGES_MAX
            ):
                self._end_locked(
                    LinkRefused(Reason.NO_ROOM, f"{self._queued_bytes} bytes are waiting to be sent")
                )
                return
            self._queue.extend(messages)
            self._queued_bytes += size
            self._wake_sending_thread()

    def _send_at_once(self, messages: Sequence[bytes]) -> None:
        assert self._direct is not None, "the link has moved"
        try:
            self._direct.send(messages)
        except LinkRefused as refused:
            self._end_locked(refused)
        if self._direct.has_unsent:
            self._wake_sending_thread()

    def _wake_sending_thread(self) -> None:
        self._is_direct_free = False
        self._work.notify()

    # --- on the thread of the direct connection ----------------------------------------------------------

    def _run_direct(self, route: Route, proven: AuthenticatedPeer, encryption: Encryption) -> None:
        """Connect, which a name server or a firewall may delay, and then write until the link ends."""
        try:
            direct = DirectSender(route, proven, encryption)
        except OSError as error:
            if self._end is None:
                event(
                    _log,
                    logging.INFO,
                    "no_direct_connection",
                    peer=self._peer,
                    at=route.address,
                    error=str(error),
                )
            return
        with self._work:
            if self._end is not None:
                direct.close()
                return
            self._threads.add(threading.current_thread())
            self._direct = direct
            self._work.notify()
            self._work.wait_for(lambda: self._has_moved or self._end is not None)
        try:
            self._send_directly(direct)
        except LinkRefused as refused:
            self.end(refused)
        finally:
            self.end(LinkRefused(Reason.FAILED, "its sending thread has failed"))

    def _send_directly(self, direct: DirectSender) -> None:
        """Write the messages that `put` has queued or sent only in part, until the link ends. Raises
        LinkRefused.
        """
        while True:
            with self._work:
                while not self._queue and not direct.has_unsent and self._end is None:
                    self._is_direct_free = True
                    self._work.wait()  # whoever notifies has reset the flag, or ended the link
                if self._end is not None:
                    return
                messages = [] if direct.has_unsent else self._take_queued_messages()
            if messages:
                direct.send(messages)
            direct.flush(STALL_SECONDS_MAX)

    # --- on gRPC's threads -------------------------------------------------------------------------------

    def _on_done(self, call: Any) -> None:
        self._threads.add(threading.current_thread())
        code = call.code()
        details = call.details() or ""
        told = f"{code.name}: {details[:DETAILS_CHARACTERS_MAX]}"
        if self._has_left_grpc:
            pass  # the link goes on
        elif code is grpc.StatusCode.UNAVAILABLE:
            self.end(unreached(details))
        elif code is grpc.StatusCode.CANCELLED:
            # Normal: the peer is stopping, or a newer link has replaced this one. A peer that cancels a
            # handshake for another reason logs the warning itself.
            self.end(LinkRefused(Reason.CLOSED, told))
        else:
            self.end(LinkRefused(Reason.REFUSED, told))
        self._done.set()

    def _frames(self, route: Route) -> Iterator[bytes]:
        """Yield the frames to send. gRPC takes the next one when it can send it."""
        self._threads.add(threading.current_thread())
        try:
            yield from self._handshake_and_messages(route)
        except LinkRefused as refused:
            self.end(refused)
        except grpc.RpcError:
            pass  # the call has ended; `_on_done` has the reason
        except Exception as error:  # the top level of a thread: a bug must end only this link
            event(_log, logging.ERROR, "peer_link_failed", peer=self._peer, trace=error)
            self.end(LinkRefused(Reason.FAILED, f"{type(error).__name__} in a link"))

    def _handshake_and_messages(self, route: Route) -> Iterator[bytes]:
        """Yield the frames of the handshake, then those of the messages, and MOVED if the link moves."""
        with self._work:
            if not self._work.wait_for(lambda: self._call is not None, ATTEMPT_SECONDS_MAX):
                return
        nonce = os.urandom(NONCE_BYTES)
        opener = Opener(
            self._secret,
            self._events.identity(),
            wanted=self._peer,
            role=pb.PEER_ROLE_METADATA,
            nonce=nonce,
            wants_direct=self._direct_encryption is not None,
        )
        yield opener.hello().SerializeToString()
        challenge = self._next_handshake_frame()
        self._is_answered = True
        yield opener.prove(challenge).SerializeToString()
        proven = opener.finish(self._next_handshake_frame())
        if (refusal := self._events.admit(proven.peer)) is not None:
            raise LinkRefused(Reason.NOT_ADMITTED, refusal)
        splitter = FrameSplitter(proven.key)
        with self._changed:
            self._proven = True
            self._changed.notify_all()
        if proven.direct_port and self._direct_encryption is not None:
            threading.Thread(
                target=self._run_direct,
                args=(route, proven, self._direct_encryption),
                name=f"millpond-peer-{self._peer}-direct",
                daemon=True,
            ).start()
        while messages := self._wait_for_messages_on_grpc():
            for frame in splitter.cut(messages):
                self._handed_at = time.monotonic()
                yield frame
                if self._end is not None:
                    return
            self._handed_at = None
        if self._direct is not None and self._end is None:
            with self._changed:
                self._has_moved = True
                self._changed.notify_all()
                self._work.notify_all()
            yield MOVED

    def _next_handshake_frame(self) -> pb.PeerFrame:
        data = next(self._call, None)
        if data is None:
            raise LinkRefused(Reason.REFUSED, "the peer has ended the stream during the handshake")
        return parse_frame(data)

    def _wait_for_messages_on_grpc(self) -> list[bytes]:
        """Return at least one queued message; an empty list once the link has ended, or can move."""
        with self._work:
            while not self._queue and self._end is None and self._direct is None:
                self._work.wait()  # ends when `run` ends the link
            return self._take_queued_messages() if self._direct is None else []

    def _take_queued_messages(self) -> list[bytes]:
        """Return the queued messages for one frame. The caller holds the lock."""
        taken = []
        size = 0
        while self._queue and size < FRAME_PAYLOAD_BYTES_MAX:
            message = self._queue.popleft()
            size += len(message)
            taken.append(message)
        self._queued_bytes -= size
        return taken
