"""What all clients of one Kafka gateway share."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, TypeVar, cast

from millpond_gateway.kafka.peers import Peers
from millpond_gateway.shared.cluster import Cluster
from millpond_gateway.shared.pool import Pool
from millpond_gateway.shared.tasks import Background

T = TypeVar("T")

BACKLOG_BYTES_MAX: Final = 256 << 20
TELL_SECONDS: Final = 5.0
"""How often the log tells of connections that were closed."""

_log: Final = logging.getLogger("millpond")


@dataclass(frozen=True, kw_only=True)
class Options:
    """What holds for all clients of a gateway."""

    creates_topics: bool = True
    """Whether a topic that does not exist is made when a client asks for that."""
    delivery_s: float = 5.0
    """How long the gateway itself tries to write something. Clients say how long they wait."""
    rack: str = ""
    """Where this gateway is, for clients that care."""
    is_on_demand: bool = False
    """Whether nothing is made in the cluster before the first client comes."""


class Backlog:
    """The bytes of all requests that are not answered yet, also of those that have come in part. While there
    are too many, only those clients are read that have none among them, and the one whose request has been
    arriving for longest: so one after the other becomes complete.
    """

    def __init__(self) -> None:
        self._bytes = 0
        self._waiting: dict[Callable[[], None], None] = {}
        self._arriving: dict[Callable[[], None], None] = {}
        """For each request that has come in part, what lets its client go on. The oldest is the first."""

    @property
    def is_full(self) -> bool:
        """Whether there are too many."""
        return self._bytes > BACKLOG_BYTES_MAX

    def add(self, size: int) -> None:
        """So much has come, or with a negative size was answered."""
        was_full = self.is_full
        self._bytes += size
        if was_full and not self.is_full:
            waiting, self._waiting = self._waiting, {}
            for go_on in waiting:
                go_on()

    def begin(self, go_on: Callable[[], None]) -> None:
        """A request has come in part."""
        self._arriving[go_on] = None

    def end(self, go_on: Callable[[], None]) -> None:
        """Its end has come, or never will. If there are too many bytes, it is the next one's turn."""
        del self._arriving[go_on]
        if self.is_full and self._arriving:
            next(iter(self._arriving))()

    def has_room_for(self, go_on: Callable[[], None]) -> bool:
        """Whether a client with bytes among them is read on."""
        return not self.is_full or go_on == next(iter(self._arriving), None)

    def wait(self, go_on: Callable[[], None]) -> None:
        """Have `go_on` called when there is room again."""
        self._waiting[go_on] = None


class Gateway:
    """A gateway, for those who answer requests."""

    def __init__(
        self, options: Options, clusters: Pool[Cluster], peers: Peers, background: Background
    ) -> None:
        self.options: Final = options
        self.clusters: Final = clusters
        self.peers: Final = peers
        self.background: Final = background
        """For work that outlives a request. It ends when the gateway stops."""
        self.backlog: Final = Backlog()
        self._closed = 0
        self._closed_at = -math.inf
        self.visited: Final = asyncio.Event()
        """Set when the first client has come."""
        self._parts: dict[Callable[[Gateway], Any], Any] = {}

    def closed(self, host: str, reason: object) -> None:
        """Tell why a client's connection is closed. Clients may come back at once, and again."""
        self._closed += 1
        now = asyncio.get_running_loop().time()
        if now >= self._closed_at + TELL_SECONDS:
            others = f" (and {self._closed - 1} others before)" if self._closed > 1 else ""
            _log.warning("the connection of a Kafka client at %s was closed: %s%s", host, reason, others)
            self._closed, self._closed_at = 0, now

    def part(self, kind: Callable[[Gateway], T]) -> T:
        """What a part of the gateway keeps for all clients, such as its groups: one `kind(gateway)`, made
        when it is first asked for.
        """
        if kind not in self._parts:
            self._parts[kind] = kind(self)
        return cast(T, self._parts[kind])
