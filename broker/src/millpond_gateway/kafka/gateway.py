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
from millpond_gateway.shared.budget import Budget
from millpond_gateway.shared.cluster import Cluster
from millpond_gateway.shared.jwts import Jwts
from millpond_gateway.shared.pool import PROVEN_MAX, Pool

T = TypeVar("T")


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


class Gateway:
    """The state that all request handlers of a Kafka gateway share."""

    def __init__(
        self, options: Options, clusters: Pool[Cluster], peers: Peers, jwts: Jwts, budget: Budget
    ) -> None:
        self.options: Final = options
        self.clusters: Final = clusters
        self.jwts: Final = jwts
        self.peers: Final = peers
        self.background: Final = clusters.background
        """Runs work that outlives a request, and ends when the gateway stops."""
        self.budget: Final = budget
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
