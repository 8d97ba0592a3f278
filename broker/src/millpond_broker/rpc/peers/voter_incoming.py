"""The receiving side of links: authenticates other voters and passes on their messages in order.

A peer's new link replaces its earlier ones, and no message of those is passed on after one of the new link.
"""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Callable, Iterator
from typing import Final

import grpc

from millpond_broker.observe.logs import event
from millpond_broker.peers.voter_port import PeerEvents
from millpond_broker.rpc.peers.direct_port import DirectPort
from millpond_broker.rpc.peers.frames import FrameJoiner, parse_frame
from millpond_broker.rpc.peers.handshake import NONCE_BYTES, AuthenticatedPeer, LinkRefused, Reason, Server
from millpond_broker.rpc.peers.server import LINKS_MAX, PeerServer, abort, serve_handshake
from millpond_broker.rpc.peers.voter_direct import MOVED, DirectReceiver
from millpond_broker.v1 import peer_pb2 as pb

_log: Final = logging.getLogger(__name__)


class _IncomingLink:
    """A link that another voter has opened to this one."""

    def __init__(self, proven: AuthenticatedPeer, cancel: Callable[[], object], turn: threading.Lock) -> None:
        self.peer: Final = proven.peer.broker_id
        self.proven: Final = proven
        self.joiner: Final = FrameJoiner(proven.key)
        self.direct: Final = DirectReceiver(proven)
        self._cancel_call = cancel
        self.turn: Final = turn
        """Held while `on_message` is called. All links of a peer share it, so that no message of a replaced
        link follows one of the newer link. No method of `PeerLinks` acquires it."""
        self.over = False
        """Whether the link was replaced or closed, so that its messages are ignored."""

    def cancel(self) -> None:
        """End the link, on whichever connection it is."""
        self._cancel_call()
        self.direct.interrupt()

    def messages(self, requests: Iterator[bytes]) -> Iterator[bytes]:
        """Yield the messages on gRPC, and then those on the direct connection. Raises LinkRefused."""
        for data in requests:
            if data == MOVED:
                yield from self.direct.messages()
                return
            yield from self.joiner.join(parse_frame(data))


class IncomingLinks:
    """Serves the gRPC method PeerService.Metadata. `served` is called with the id of each peer that
    connects.
    """

    def __init__(
        self,
        events: PeerEvents,
        secret: bytes,
        port: PeerServer,
        served: Callable[[int], None],
        direct: DirectPort | None,
    ) -> None:
        self._events = events
        self._secret = secret
        self._log = port.log
        self._handshakes = port.handshakes
        self._served = served
        self._direct = direct
        self._lock = threading.Lock()
        self._links: list[_IncomingLink] = []
        """All links, including replaced ones until their streams have ended; at most LINKS_MAX."""
        self._closed = False

    def close(self) -> None:
        """Stop passing on messages."""
        with self._lock:
            self._closed = True
            links = list(self._links)
            for link in links:
                link.over = True
        for link in links:
            link.cancel()

    def serve(self, requests: Iterator[bytes], context: grpc.ServicerContext) -> Iterator[bytes]:
        """Serve one link, on a thread of the server. A link that has moved to a direct connection keeps this
        thread after its gRPC call has ended.
        """
        link: _IncomingLink | None = None
        peer = 0
        try:
            nonce = os.urandom(NONCE_BYTES)
            identity = self._events.identity()
            server = Server(self._secret, identity, role=pb.PEER_ROLE_METADATA, nonce=nonce)
            proven = yield from serve_handshake(server, self._handshakes, requests, context)
            peer = proven.peer.broker_id
            if (refusal := self._events.admit(proven.peer)) is not None:
                raise LinkRefused(Reason.NOT_ADMITTED, refusal)
            link = self._register_link(proven, context.cancel)
            direct_port = self._offer_direct_port(link) if server.wants_direct else 0
            yield server.accept(direct_port).SerializeToString()
            self._log.tell(logging.INFO, "peer_came_in", peer, at=context.peer())
            self._served(peer)
            self._receive(link, requests)
        except LinkRefused as refused:
            self._log.tell(
                logging.INFO if refused.reason is Reason.CLOSED else logging.WARNING,
                "peer_refused" if link is None else "peer_broken_off",
                peer,
                refused.reason,
                at=context.peer(),
                detail=refused.detail,
            )
            abort(context, refused)
        except grpc.RpcError:
            pass  # the stream has ended, which the opener notices
        except Exception as error:  # the top level of a stream: a bug must end only this link
            event(_log, logging.ERROR, "peer_link_failed", peer=peer, trace=error)
            context.abort(grpc.StatusCode.INTERNAL, f"{type(error).__name__} in a link")
        finally:
            if link is not None:
                self._forget(link)

    def _register_link(self, proven: AuthenticatedPeer, cancel: Callable[[], object]) -> _IncomingLink:
        """Create the link of an authenticated peer, and end that peer's earlier links. Raises LinkRefused."""
        with self._lock:
            if self._closed:
                raise LinkRefused(Reason.CLOSED, "this voter is stopping")
            if len(self._links) >= LINKS_MAX:
                raise LinkRefused(Reason.TOO_MANY, f"the limit of {LINKS_MAX} links is reached")
            old = [link for link in self._links if link.peer == proven.peer.broker_id]
            for link in old:
                link.over = True
            new = _IncomingLink(proven, cancel, old[0].turn if old else threading.Lock())
            self._links.append(new)
        for link in old:
            link.cancel()
        return new

    def _offer_direct_port(self, link: _IncomingLink) -> int:
        """Return the port to which the link may move, or 0."""
        if self._direct is None:
            return 0
        self._direct.offer_to_link(link.proven, link.direct)
        return self._direct.port

    def _forget(self, link: _IncomingLink) -> None:
        if self._direct is not None:
            self._direct.withdraw_from_link(link.proven)
        link.direct.close()
        with self._lock:
            self._links.remove(link)

    def _receive(self, link: _IncomingLink, requests: Iterator[bytes]) -> None:
        for message in link.messages(requests):
            with link.turn:
                if link.over and self._closed:
                    raise LinkRefused(Reason.CLOSED, "this voter is stopping")
                if link.over:
                    raise LinkRefused(Reason.REPLACED, "replaced by a newer link")
                room = self._events.on_message(link.peer, message)
            if not room:
                raise LinkRefused(Reason.NO_ROOM, "the voter has no room for more messages")
