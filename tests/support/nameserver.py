"""A name server on loopback whose answers a test changes."""

from __future__ import annotations

import socket
import threading
from types import TracebackType
from typing import Final, Self

_TYPE_A: Final = 1
_TYPE_SRV: Final = 33


class NameServer:
    """Every name has the IPv4 `address` here, if there is one, unless it is in `hosts`."""

    def __init__(self, address: str = "") -> None:
        self.address = address
        self.hosts: dict[str, list[str]] = {}
        self.services: dict[str, list[tuple[str, int]]] = {}
        """The host and port of each SRV record of a name."""
        self.questions = 0
        self.is_silent = False
        """Takes questions, and answers none; nor later ones of whoever asks meanwhile."""
        self._ignored: set[tuple[str, int]] = set()
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._socket.bind(("127.0.0.1", 0))
        self.port = self._socket.getsockname()[1]
        self._thread = threading.Thread(target=self._serve)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as last:
            last.sendto(b"", ("127.0.0.1", self.port))
        self._thread.join()
        self._socket.close()

    def _serve(self) -> None:
        while True:
            query, sender = self._socket.recvfrom(512)
            if not query:
                return
            answer = self._answer(query)
            if self.is_silent:
                self._ignored.add(sender)
            if sender not in self._ignored:
                self._socket.sendto(answer, sender)

    def _answer(self, query: bytes) -> bytes:
        self.questions += 1
        end = query.index(b"\0", 12) + 1  # of the name, which is labels and a zero
        question = query[12 : end + 4]
        records = self._records(query[12:end], int.from_bytes(question[-4:-2], "big"))
        # A pointer to the name in the question, its type and class, for 300 s.
        head = b"\xc0\x0c" + question[-4:] + (300).to_bytes(4, "big")
        answers = b"".join(head + len(record).to_bytes(2, "big") + record for record in records)
        counts = b"\x00\x01" + len(records).to_bytes(2, "big") + bytes(4)
        return query[:2] + b"\x81\x80" + counts + question + answers

    def _records(self, name: bytes, kind: int) -> list[bytes]:
        if kind == _TYPE_A:
            hosts = {_labels(host): found for host, found in self.hosts.copy().items()}
            return [socket.inet_aton(each) for each in hosts.get(name, [self.address]) if each]
        services = {_labels(service): found for service, found in self.services.copy().items()}
        targets = services.get(name, []) if kind == _TYPE_SRV else []
        return [bytes(4) + port.to_bytes(2, "big") + _labels(host) for host, port in targets]


def _labels(name: str) -> bytes:
    return b"".join(bytes([len(label)]) + label.encode() for label in name.split(".")) + b"\0"
