"""Detects two processes that claim one broker, such as a copy of a data directory and its original.

Only one of them can register (rule 12). After a restart, the new process also has to retry, but its
predecessor no longer responds. So a duplicate is reported only if the attempts persist while the registered
process still responds to pings. The second process then gives up permanently (rule 83).

`peer_requests` passes the attempts here. They reach the controller, or another voter if the controller itself
is duplicated (see `Metadata.controller_elsewhere`).
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from millpond.wire.cluster_events import describe
from millpond.wire.errors import MillpondError
from millpond_broker.cluster.event_recorder import EventRecorder
from millpond_broker.core.cluster.health_problems import HealthProblemKind, first_names
from millpond_broker.core.metadata.commands import Barrier, RegisterBroker
from millpond_broker.core.metadata.image import BrokerImage, BrokerState
from millpond_broker.metadata.proposer import Metadata
from millpond_broker.peers.control_messages import Ping, Pong
from millpond_broker.peers.requests import Target, Unanswered, ask_once
from millpond_broker.replication.health_monitor import POLL_SECONDS, HealthMonitor
from millpond_broker.system import Clock
from millpond_broker.ticks import next_tick

PERSIST_SECONDS: Final = 8.0
"""How long the attempts must persist. A process that is dead, paused or too slow is fenced well before."""
EXPIRE_SECONDS: Final = 15.0
"""How long a claim lasts without another attempt. A process that is locked out tries every five seconds."""
PING_SECONDS_MAX: Final = 1.0


@dataclass(slots=True)
class _Claim:
    """A second process's attempts to register in place of `holder`."""

    holder: BrokerImage
    first_at: float
    last_at: float
    description: str = ""
    """Empty until the duplicate is confirmed."""


class Duplicates:
    """Reports duplicate brokers as a health problem and as a cluster event. `run` is its task."""

    def __init__(
        self, metadata: Metadata, clock: Clock, health: HealthMonitor, events: EventRecorder
    ) -> None:
        self._metadata = metadata
        self._clock = clock
        self._health = health
        self._events = events
        self._claims: dict[tuple[bytes, str], _Claim] = {}
        """By the second process's incarnation and address, until they expire."""

    def note_attempt(self, command: RegisterBroker) -> str:
        """Note an attempt to register. Return a description if it comes from a known duplicate, or ""."""
        holder = self._metadata.image.brokers.get(command.broker_id)
        if holder is None or holder.incarnation == command.incarnation:
            return ""
        now = self._clock.monotonic()
        claim = self._claims.setdefault((command.incarnation, command.address), _Claim(holder, now, now))
        claim.last_at = now
        return claim.description if self._is_current(claim) else ""

    async def run(self) -> None:
        """Confirm and expire claims until cancelled."""
        while True:
            self._claims = {key: claim for key, claim in self._claims.items() if self._is_current(claim)}
            for (_, address), claim in list(self._claims.items()):
                if not claim.description and claim.last_at - claim.first_at >= PERSIST_SECONDS:
                    await self._confirm(claim, address)
            found = [claim.description for claim in self._claims.values() if claim.description]
            self._health.announce(HealthProblemKind.DUPLICATE_BROKER, first_names(found))
            if self._events.pending:
                with suppress(MillpondError):  # the next round tries again
                    await self._metadata.propose(Barrier())  # gives the event an index
            await next_tick(POLL_SECONDS)

    def _is_current(self, claim: _Claim) -> bool:
        """Whether the holder's registration is unchanged, and the other one is still trying."""
        holder = self._metadata.image.brokers.get(claim.holder.broker_id)
        is_held = holder == claim.holder and claim.holder.state is BrokerState.RUNNING
        return is_held and self._clock.monotonic() - claim.last_at < EXPIRE_SECONDS

    async def _confirm(self, claim: _Claim, address: str) -> None:
        """Confirm a claim if its holder responds. A dead one stays registered while nobody can fence it."""
        holder, streams = claim.holder, self._metadata.streams
        assert streams is not None, "claims come from other brokers"
        target = Target(holder.broker_id, holder.peer_address)
        with suppress(Unanswered):
            if await ask_once(streams, target, Ping(), PING_SECONDS_MAX) == Pong(holder.incarnation):
                addresses = holder.address, address
                claim.description = describe(
                    "duplicate_broker", "", holder.broker_id, (), 0, addresses=addresses
                )
                self._events.add_warning("duplicate_broker", holder.broker_id, addresses)
