"""MQTT over WebSockets (section 6): the HTTP handshake, and the framing of MQTT's bytes. It does no I/O."""

from __future__ import annotations

from collections.abc import Collection
from ipaddress import ip_address
from typing import Final
from urllib.parse import urlsplit

from wsproto import ConnectionType, WSConnection
from wsproto.events import (
    AcceptConnection,
    BytesMessage,
    CloseConnection,
    Event,
    Message,
    Ping,
    RejectConnection,
    Request,
)
from wsproto.utilities import LocalProtocolError, RemoteProtocolError

PROTOCOLS: Final = ("mqtt", "mqttv3.1")
"""The subprotocols of [MQTT-6.0.0-3] and -4. Older web clients offer only the second."""


class WebSocket:
    """The server's side of one WebSocket connection."""

    def __init__(self, origins: Collection[str] | None) -> None:
        """`origins`: the hosts whose web pages may connect, in addition to localhost. None
        allows all hosts.
        """
        self._connection = WSConnection(ConnectionType.SERVER)
        self._origins = origins

    def received(self, data: bytes) -> tuple[list[bytes], bytes, bool]:
        """Decode bytes from the socket. Returns the MQTT payloads, the bytes to reply, and whether to
        close.
        """
        payloads: list[bytes] = []
        answer = bytearray()
        is_over = False
        try:
            self._connection.receive_data(data)
            for event in self._connection.events():
                reply = self._reply_to(event)
                if reply is not None:
                    answer += self._connection.send(reply)
                if isinstance(event, BytesMessage):
                    payloads.append(bytes(event.data))  # [MQTT-6.0.0-2]: packets may span frames
                elif isinstance(event, CloseConnection | Message) or isinstance(reply, RejectConnection):
                    is_over = True  # [MQTT-6.0.0-1]: only binary frames
        except (RemoteProtocolError, LocalProtocolError) as error:
            hint = getattr(error, "event_hint", None)
            if hint is not None:
                answer += self._connection.send(hint)
            is_over = True
        return payloads, bytes(answer), is_over

    def _reply_to(self, event: Event) -> Event | None:
        match event:
            case Request():
                if not self._is_origin_allowed(event):
                    return RejectConnection(status_code=403)
                known = [each for each in PROTOCOLS if each in event.subprotocols]
                return AcceptConnection(subprotocol=known[0]) if known else RejectConnection(status_code=400)
            case Ping():
                return event.response()
            case CloseConnection():
                return event.response()
        return None

    def _is_origin_allowed(self, request: Request) -> bool:
        """Whether the request's Origin is allowed. Browsers send that header, and other clients do not."""
        if self._origins is None:
            return True
        headers = {name.lower(): value for name, value in request.extra_headers}
        origin = headers.get(b"origin")
        if origin is None:
            return True
        host = urlsplit(origin.decode("latin-1")).hostname or ""
        return host == "localhost" or host in self._origins or _is_loopback(host)

    def encode_frame(self, data: bytes) -> bytes:
        """Wrap bytes in a binary frame."""
        return self._connection.send(BytesMessage(data=data))

    def encode_close_frame(self) -> bytes:
        """Return the frame that closes the connection, or nothing if it is not open."""
        try:
            return self._connection.send(CloseConnection(code=1000))
        except LocalProtocolError:  # the WebSocket is closed, or its handshake is not done
            return b""


def _is_loopback(host: str) -> bool:
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return False
