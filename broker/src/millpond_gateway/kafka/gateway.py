"""The options and state that all clients of one Kafka gateway share.

`app` creates the `Gateway`, and handlers reach it as `call.gateway`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, TypeVar, cast

from millpond_gateway.kafka.large import LargeWork
from millpond_gateway.kafka.peers import Peers
from millpond_gateway.kafka.refusals import RefusalLog
from millpond_gateway.shared.cluster import Cluster
from millpond_gateway.shared.jwts import Jwts
from millpond_gateway.shared.pool import PROVEN_MAX, Pool
from millpond_gateway.shared.tasks import Background

T = TypeVar("T")

BACKLOG_BYTES_MAX: Final = 64 << 20
"""The limit for the bytes of all unanswered requests. With this much, and the conversion of the largest batch
on top, a gateway needs less than 512 MiB.
"""


@dataclass(frozen=True, kw_only=True)
class Options:
    """The settings of a Kafka gateway."""

    creates_topics: bool = True
    """Whether a missing topic is created when a client asks for that."""
    delivery_s: float = 5.0
    """The delivery timeout of the gateway's own producer. Clients' requests have their own timeouts."""
    rack: str = ""
    """The rack that this gateway advertises."""
    credentials_max: int = PROVEN_MAX
    """How many credentials may have connections of their own to the cluster."""
    is_on_demand: bool = False
    """Whether the gateway creates nothing in the cluster before its first client connects."""


class Backlog:
    """Counts the bytes of all unanswered requests, including those that have arrived in part.

    While the backlog is full, the gateway reads only from clients that have no bytes in it, and from the
    client whose partial request is the oldest. So partial requests complete one after another, and cannot all
    wait for each other's room.

    Each `go_on` is the callback that resumes reading from one client. It also identifies that client.
    """

    def __init__(self) -> None:
        self._bytes = 0
        self._waiting: dict[Callable[[], None], None] = {}
        self._arriving: dict[Callable[[], None], None] = {}
        """For each partial request, the callback that resumes reading from its client. Oldest first."""

    @property
    def is_full(self) -> bool:
        """Whether the backlog is over its limit."""
        return self._bytes > BACKLOG_BYTES_MAX

    def add(self, size: int) -> None:
        """Count bytes that have arrived, or with a negative size bytes that were answered."""
        was_full = self.is_full
        self._bytes += size
        if was_full and not self.is_full:
            waiting = self._waiting
            self._waiting = {}
            for go_on in waiting:
                go_on()

    def add_partial(self, go_on: Callable[[], None]) -> None:
        """Register a request that has arrived in part."""
        self._arriving[go_on] = None

    def remove_partial(self, go_on: Callable[[], None]) -> None:
        """Remove a partial request that is complete or abandoned. In a full backlog, the next one resumes."""
        del self._arriving[go_on]
        if self.is_full and self._arriving:
            next(iter(self._arriving))()

    def has_room_for(self, go_on: Callable[[], None]) -> bool:
        """Whether to keep reading from a client that has bytes in the backlog."""
        return not self.is_full or go_on == next(iter(self._arriving), None)

    def call_when_room(self, go_on: Callable[[], None]) -> None:
        """Register `go_on` to be called when the backlog has room again."""
        self._waiting[go_on] = None


class Gateway:
    """The state that all request handlers of a Kafka gateway share."""

    def __init__(
        self, options: Options, clusters: Pool[Cluster], peers: Peers, background: Background, jwts: Jwts
    ) -> None:
        self.options: Final = options
        self.clusters: Final = clusters
        self.jwts: Final = jwts
        self.peers: Final = peers
        self.background: Final = background
        """Runs work that outlives a request, and ends when the gateway stops."""
        self.backlog: Final = Backlog()
        self.large: Final = LargeWork()
        self.refusals: Final = RefusalLog()
        self.visited: Final = asyncio.Event()
        """Set when the first client has connected."""
        self._parts: dict[Callable[[Gateway], Any], Any] = {}

    def part(self, kind: Callable[[Gateway], T]) -> T:
        """Return the gateway's single instance of `kind`, such as its registry of groups. It is created as
        `kind(gateway)` on first use.
        """
        if kind not in self._parts:
            self._parts[kind] = kind(self)
        return cast(T, self._parts[kind])
