"""A client that sends what real ones would not."""

from __future__ import annotations

import dataclasses
import socket
import struct
from datetime import timedelta
from io import BytesIO
from typing import Any, Self

from kio.serial import entity_reader, entity_writer

from millpond_gateway.kafka.protocol.messages import _schema_modules

ANSWER_SECONDS = 30


class RawClient:
    """One connection to a gateway."""

    def __init__(self, address: str, client_id: str = "raw") -> None:
        host, _, port = address.rpartition(":")
        self._socket = socket.create_connection((host, int(port)), timeout=ANSWER_SECONDS)
        self._client_id = client_id.encode()
        self._sent = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._socket.close()

    def send(self, key: int, version: int, name: str, /, **fields: Any) -> None:
        """Send a request and do not wait. `name`: its class."""
        request = part(key, version, name, **fields)
        kind = type(request)
        self._sent += 1
        buffer = BytesIO()
        buffer.write(struct.pack(">hhih", key, version, self._sent, len(self._client_id)) + self._client_id)
        buffer.write(b"\0" * kind.__flexible__)
        entity_writer(kind)(buffer, request)
        data = buffer.getvalue()
        self._socket.sendall(struct.pack(">i", len(data)) + data)

    def receive(self, key: int, version: int, name: str) -> Any:
        """The next answer."""
        kind = getattr(_schema_modules(key, version)[1], name)
        (size,) = struct.unpack(">i", self._read(4))
        data = self._read(size)
        begin = 4 + kind.__header_schema__.__flexible__
        answer, read = entity_reader(kind)(data, begin)
        assert begin + read == size
        return answer

    def ask(self, key: int, version: int, name: str, /, **fields: Any) -> Any:
        """Send a request, and return its answer. `name` has no `Request` at its end."""
        self.send(key, version, f"{name}Request", **fields)
        return self.receive(key, version, f"{name}Response")

    def _read(self, size: int) -> bytes:
        data = b""
        while len(data) < size:
            data += (more := self._socket.recv(size - len(data)))
            assert more, "the connection has ended"
        return data


def part(key: int, version: int, name: str, /, **fields: Any) -> Any:
    """A request or a part of one. Fields that this version does not have are left out."""
    kind = getattr(_schema_modules(key, version)[0], name)
    return kind(
        **{field.name: fields[field.name] for field in dataclasses.fields(kind) if field.name in fields}
    )


def sign_in(raw: RawClient, token: str) -> timedelta:
    raw.ask(17, 1, "SaslHandshake", mechanism="PLAIN")
    answer = raw.ask(36, 2, "SaslAuthenticate", auth_bytes=f"\0any\0{token}".encode())
    assert answer.error_code == 0
    return answer.session_lifetime


def is_closed(raw: RawClient) -> bool:
    """Make a request that needs a broker. It must be answered without an error, or not at all."""
    try:
        code = raw.ask(16, 0, "ListGroups").error_code
    except AssertionError as error:
        return "the connection has ended" in str(error)
    assert code == 0
    return False
