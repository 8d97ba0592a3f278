"""A client of MQTT for tests, which sees and sends single packets."""

from __future__ import annotations

import socket
import ssl
from collections import deque
from contextlib import suppress
from types import TracebackType
from typing import Any, Self, TypeVar

from millpond_gateway.mqtt.packets import (
    Connack,
    Connect,
    Disconnect,
    Packet,
    Pingreq,
    Pingresp,
    Properties,
    Puback,
    Pubcomp,
    Publish,
    Pubrec,
    Pubrel,
    ReasonCode,
    Suback,
    Subscribe,
    Subscription,
    Version,
    Will,
)
from millpond_gateway.mqtt.packets.codec import Reader, encode

P = TypeVar("P")
WAIT_SECONDS = 20


class MqttClient:
    """Connected by the time it is made. It acknowledges messages only when `messages` returns them."""

    def __init__(
        self,
        address: str,
        client_id: str = "",
        *,
        version: Version = Version.V5_0,
        clean: bool = True,
        keep_alive_s: int = 0,
        will: Will | None = None,
        user: tuple[str, bytes] | None = None,
        tls: ssl.SSLContext | None = None,
        is_bridge: bool = False,
        **properties: Any,
    ) -> None:
        host, _, port = address.rpartition(":")
        self._socket = socket.create_connection((host, int(port)), timeout=WAIT_SECONDS)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if tls is not None:
            self._socket = tls.wrap_socket(self._socket, server_hostname=host)
        self._version = version
        self._reader = Reader(1 << 28, version)
        self._packets = deque[Packet]()
        self._last_id = 0
        connect = Connect(
            client_id=client_id,
            version=version,
            clean_start=clean,
            keep_alive_s=keep_alive_s,
            will=will,
            user_name=None if user is None else user[0],
            password=None if user is None else user[1],
            is_bridge=is_bridge,
            properties=Properties(**properties),
        )
        self.send(connect)
        self.connack = self.expect(Connack)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        with suppress(OSError):  # the server may have closed it
            self.send(Disconnect())
        self.cut()

    def cut(self) -> None:
        """Break the connection without a word."""
        self._socket.close()

    def send(self, packet: Packet) -> None:
        self.send_bytes(encode(packet, self._version))

    def send_bytes(self, data: bytes) -> None:
        self._socket.sendall(data)

    def read(self, timeout: float = WAIT_SECONDS) -> Packet | None:
        """The next packet, or None at the end of the connection. Raises TimeoutError."""
        self._socket.settimeout(timeout)
        while not self._packets:
            data = self._socket.recv(1 << 16)
            if not data:
                return None
            self._packets += self._reader.feed(data)
        return self._packets.popleft()

    def expect(self, kind: type[P]) -> P:
        """The next packet of this kind. Messages that come before it stay."""
        others = list[Packet]()
        while True:
            packet = self.read()
            if isinstance(packet, kind):
                self._packets.extendleft(reversed(others))
                return packet
            assert isinstance(packet, Publish), (kind, packet)
            others.append(packet)

    def subscribe(self, *filters: str, qos: int = 2, **options: Any) -> tuple[ReasonCode, ...]:
        wanted = tuple(Subscription(each, qos, **options) for each in filters)
        self.send(Subscribe(self._next_id(), wanted))
        return self.expect(Suback).reasons

    def publish(self, topic: str, payload: bytes, qos: int = 1, **more: Any) -> ReasonCode:
        """Returns once it is acknowledged, with QoS 1 and 2."""
        packet_id = self._next_id() if qos else 0
        self.send(Publish(topic, payload, qos, packet_id=packet_id, **more))
        if qos == 0:
            return ReasonCode.SUCCESS
        if qos == 1:
            return self.expect(Puback).reason
        received = self.expect(Pubrec)
        if not received.reason.is_failure:
            self.send(Pubrel(packet_id))
            assert self.expect(Pubcomp) == Pubcomp(packet_id)
        return received.reason

    def messages(self, count: int) -> list[Publish]:
        """Exactly as many messages, acknowledged."""
        found = list[Publish]()
        while len(found) < count:
            packet = self.read()
            assert packet is not None, f"the connection ended after {found}"
            if isinstance(packet, Publish):
                found.append(packet)
                if packet.qos == 1:
                    self.send(Puback(packet.packet_id))
                elif packet.qos == 2:
                    self.send(Pubrec(packet.packet_id))
                    assert self.expect(Pubrel) == Pubrel(packet.packet_id)
                    self.send(Pubcomp(packet.packet_id))
        return found

    def payloads(self, count: int) -> list[bytes]:
        return [each.payload for each in self.messages(count)]

    def _next_id(self) -> int:
        self._last_id += 1
        return self._last_id


def is_quiet(client: MqttClient) -> bool:
    """Whether nothing else is on its way."""
    client.send(Pingreq())
    return client.read() == Pingresp()
