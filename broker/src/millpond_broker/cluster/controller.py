"""The controller on this broker: it claims the role, tracks which brokers are alive, and proposes changes.

Controller election is the voters' Raft leader election, which `metadata/raft/voter.py` holds. The
controller's epoch is the term that it claimed by a replicated command. Every command contains the epoch, so a
deposed controller cannot change anything. Each term begins with nothing but the image; the controller then
probes the brokers and waits for their heartbeats to learn which are alive (rule 39).

The decisions are made in `core/cluster/`: by `sessions.py`, `planner.py` and `balancer.py`. `broker.py` runs
`Controller.run` on every broker. Heartbeats come from `cluster/peer_requests.py`, and this broker's own from
`cluster/heartbeats.py`.
"""

from __future__ import annotations

import asyncio
import logging
from dataclasses import dataclass, field
from typing import Final

from millpond.wire.errors import MillpondError
from millpond.wire.feature_levels import FEATURE_LEVEL
from millpond_broker.cluster.image_digest import Digests
from millpond_broker.core.backoff import Backoff
from millpond_broker.core.cluster.balancer import Balancer
from millpond_broker.core.cluster.clocks import ClusterTime
from millpond_broker.core.cluster.disk_latency import DiskReport
from millpond_broker.core.cluster.internal_topics import grown_topics
from millpond_broker.core.cluster.planner import PlanOptions, plan
from millpond_broker.core.cluster.sessions import (
    BrokerSession,
    Heartbeat,
    HeartbeatResult,
    Probe,
    SessionOptions,
    Sessions,
    time_of,
)
from millpond_broker.core.metadata.apply import MetadataImage
from millpond_broker.core.metadata.commands import ClaimController, Command, SetBalancing
from millpond_broker.metadata.proposer import PROPOSE_SECONDS_MAX, Deposed, Metadata
from millpond_broker.observe.logs import event
from millpond_broker.peers.control_messages import HeartbeatReply, HeartbeatRequest, Ping, Pong
from millpond_broker.peers.port import PeerStreams
from millpond_broker.peers.requests import Target, Unanswered, ask_once
from millpond_broker.system import ClusterClock
from millpond_broker.ticks import event_or_tick, seconds_to_tick

_log: Final = logging.getLogger(__name__)

COMMAND_BACKOFF: Final = Backoff.fixed(0.5)
"""The pause after a command that failed. It is short because clients may be waiting for a leader, and long
enough not to flood the log."""
POLL_SECONDS: Final = 1.0
"""How often the planner runs without an event. It waits for things that take seconds."""
REST_SECONDS: Final = 0.5
"""How often sessions are checked while all brokers send their heartbeats in time."""
PLAN_SHARE: Final = 4
"""Planning pauses for three times as long as it took, so it takes at most a quarter of the event loop's
time."""
DRAIN_TURNS: Final = 3
"""How many iterations of the event loop to wait before a session expires. Heartbeats that have already
arrived need them to get from the socket to the message, to the stream, and to the controller.
"""


@dataclass(frozen=True, kw_only=True)
class ControllerHost:
    """What the controller needs to know about its broker. `streams` is None if there are no other brokers."""

    metadata: Metadata
    broker_id: int
    incarnation: bytes
    clock: ClusterClock
    streams: PeerStreams | None
    sessions: SessionOptions = field(default_factory=SessionOptions)
    plan: PlanOptions = field(default_factory=PlanOptions)
    feature_level_max: int = FEATURE_LEVEL


class Controller:
    """Acts as the controller whenever this broker leads the voters. `run` is its task."""

    def __init__(self, host: ControllerHost, digests: Digests) -> None:
        self._host = host
        self._metadata = host.metadata
        self._digests = digests
        self._term: _ControllerTerm | None = None

    @property
    def is_controller(self) -> bool:
        """Whether this broker leads the voters and has claimed the role of controller."""
        return self._term is not None and self._term.is_claimed

    async def run(self) -> None:
        """Act as the controller whenever this broker leads the voters, until cancelled."""
        # `log.term` is 0 while this broker does not lead the voters.
        log = self._metadata.log
        while True:
            await self._metadata.wait(lambda _image: log.term > 0)
            term = log.term
            current = _ControllerTerm(self._host, term)
            async with asyncio.TaskGroup() as tasks:
                task = tasks.create_task(current.run(), name=f"controller of term {term}")
                self._term = current
                try:
                    await self._metadata.wait(lambda _image, term=term: log.term != term)  # type: ignore[misc]  # bound now
                finally:
                    self._term = None
                    task.cancel()

    def why_fenced(self, broker_id: int) -> str:
        """Return why this controller ended the broker's latest session, or "" if it did not."""
        return "" if self._term is None else self._term.why_ended.get(broker_id, "")

    # --- heartbeats -------------------------------------------------------------------------------------

    def beat(self, beat: HeartbeatRequest) -> HeartbeatReply:
        """Respond to a broker's heartbeat. If this broker is not the controller, the reply's `heard` is
        None.
        """
        log = self._metadata.log
        image = self._metadata.image
        current = self._term
        if current is None or not current.is_claimed:
            return HeartbeatReply(None, image.controller_epoch, image.version, log.leader)
        heard = current.heard(beat.heartbeat)
        # Only digests of the same version can be compared, and either side may have skipped computing its
        # own.
        differs = False
        if beat.digest and beat.heartbeat.applied_index == image.version:
            own_digest = self._digests.of(image)
            differs = bool(own_digest) and own_digest != beat.digest
        everywhere = current.version_applied_by_others(beat.heartbeat.broker_id)
        time = current.time()
        disks = current.disks_of_others(beat.heartbeat.broker_id)
        return HeartbeatReply(
            heard,
            image.controller_epoch,
            image.version,
            log.leader,
            everywhere,
            differs,
            time,
            disks,
            current.logs_version_of(beat.heartbeat.broker_id),
        )

    def connection_closed(self, broker_id: int) -> None:
        """Note that a stream on which the broker sent heartbeats was closed."""
        if self._term is not None and self._term.is_claimed:
            self._term.connection_closed(broker_id)


class _ControllerTerm:
    """One term as the controller, with all its tasks."""

    def __init__(self, host: ControllerHost, epoch: int) -> None:
        self.is_claimed = False
        self.why_ended: dict[int, str] = {}
        """Why each broker's latest session ended."""
        self._host = host
        self._metadata = host.metadata
        self._epoch = epoch
        self._wake = asyncio.Event()
        """Set when the planner may have something to do."""
        self._sessions = self._new_sessions()
        self._followed = self._metadata.image
        """The image that `_sessions` was last given, and on which the planner decides."""
        self._tasks = asyncio.TaskGroup()

    def _new_sessions(self) -> Sessions:
        streams = self._host.streams

        def allowance_ms(broker_id: int) -> int:
            return 0 if streams is None else int(1000 * streams.allowance(broker_id))

        return Sessions(self._host.sessions, self._metadata.image, self._now_ms(), allowance_ms)

    def _now_ms(self) -> int:
        """Return a time that advances while the machine sleeps, as do the reported clocks (rule 45)."""
        return self._host.clock.steady_ms()

    async def run(self) -> None:
        """Claim the role and act as the controller until cancelled."""
        unsubscribe = self._metadata.subscribe(self._wake_on_new_image)
        try:
            await self._claim()
            # Claiming may have taken a while. The sessions begin now, with the image that has the claim.
            self._sessions = self._new_sessions()
            self._followed = self._metadata.image
            self.is_claimed = True
            level = logging.DEBUG if self._host.streams is None else logging.INFO
            event(_log, level, "controller", broker=self._host.broker_id, epoch=self._epoch)
            async with self._tasks:
                for probe in self._sessions.claimed(self._now_ms()):
                    self._start_probe(probe)
                self._tasks.create_task(self._expire_sessions(), name="sessions")
                self._tasks.create_task(self._run_planner(), name="planner")
        except* Deposed:
            pass  # `Controller.run` follows the term as well, and stops this task
        finally:
            self.is_claimed = False
            unsubscribe()

    async def _claim(self) -> None:
        """Record in the metadata that this broker is the controller of this term. Raises Deposed."""
        command = ClaimController(broker_id=self._host.broker_id, term=self._epoch)
        while True:
            is_accepted = await self._try_to_propose(command)
            if is_accepted or self._is_claim_applied():
                return
            await asyncio.sleep(COMMAND_BACKOFF.fixed_s)

    def _is_claim_applied(self) -> bool:
        """Whether the image contains this claim, which may have been applied although its outcome is
        unknown.
        """
        image = self._metadata.image
        return (image.controller_id, image.controller_epoch) == (self._host.broker_id, self._epoch)

    def _wake_on_new_image(self, _image: MetadataImage) -> None:
        self._wake.set()

    def _update_sessions(self) -> None:
        """Pass the latest image to the sessions."""
        if self._metadata.image is not self._followed:
            self._followed = self._metadata.image
            self._sessions.follow(self._followed, self._now_ms())

    # --- sessions ---------------------------------------------------------------------------------------

    def heard(self, heartbeat: Heartbeat) -> HeartbeatResult:
        """Record a heartbeat, and return its effect on the broker's session."""
        self._update_sessions()
        before = self._sessions.open.get(heartbeat.broker_id)
        heard = self._sessions.heard(heartbeat, self._now_ms())
        is_news = _is_news(before, self._sessions.open.get(heartbeat.broker_id))
        may_be_unfenced = heard is HeartbeatResult.FENCED
        may_raise_level = self._followed.feature_level < self._host.feature_level_max
        if is_news or may_be_unfenced or may_raise_level:
            self._wake.set()
        return heard

    def logs_version_of(self, broker_id: int) -> int:
        """Return the version of a broker's log reports that this controller has."""
        session = self._sessions.open.get(broker_id)
        return 0 if session is None else session.logs.version

    def time(self) -> ClusterTime | None:
        """Return the cluster's time, computed from the brokers' latest heartbeats."""
        return time_of(self._sessions.open, self._followed, self._now_ms())

    def disks_of_others(self, asker: int) -> tuple[DiskReport, ...]:
        """Return what the live brokers except `asker` report about their disks."""
        return tuple(
            session.disk
            for broker_id, session in self._sessions.open.items()
            if session.disk and broker_id != asker
        )

    def version_applied_by_others(self, asker: int) -> int:
        """Return the metadata version that all live brokers except `asker` have applied."""
        applied = [
            session.applied_index for broker_id, session in self._sessions.open.items() if broker_id != asker
        ]
        return min(applied, default=self._metadata.image.version)

    def connection_closed(self, broker_id: int) -> None:
        """Probe the broker to find out whether it has failed."""
        self._update_sessions()
        probe = self._sessions.connection_closed(broker_id, self._now_ms())
        if probe is not None:
            self._start_probe(probe)

    def _start_probe(self, probe: Probe) -> None:
        self._tasks.create_task(self._run_probe(probe), name=f"probe of broker {probe.broker_id}")

    async def _run_probe(self, probe: Probe) -> None:
        incarnation = await self._incarnation_of(probe)
        self._sessions.probed(probe, incarnation, self._now_ms())
        if incarnation != probe.incarnation:
            self.why_ended[probe.broker_id] = "unreachable" if incarnation is None else "restarted"
            event(_log, logging.INFO, "broker_gone", broker=probe.broker_id, epoch=probe.broker_epoch)
            self._wake.set()

    async def _incarnation_of(self, probe: Probe) -> bytes | None:
        """Return the incarnation that responds at the broker's address, or None on a timeout."""
        if probe.broker_id == self._host.broker_id:
            return self._host.incarnation
        address = self._metadata.address_of(probe.broker_id)
        if self._host.streams is None or address is None:
            return None
        seconds = self._sessions.probe_ms / 1000
        try:
            reply = await ask_once(self._host.streams, Target(probe.broker_id, address), Ping(), seconds)
        except Unanswered:
            return None
        return reply.incarnation if isinstance(reply, Pong) else None

    async def _expire_sessions(self) -> None:
        """Expire unresponsive brokers' sessions, and wake the planner, which fences them."""
        while True:
            seconds = seconds_to_tick(REST_SECONDS)
            # Sessions are checked rarely only while none is near expiry.
            if not self._sessions.request_pause(int(seconds * 1000)):
                seconds = self._host.sessions.tick_ms / 1000
            await asyncio.sleep(seconds)
            for _ in range(DRAIN_TURNS):
                await asyncio.sleep(0)
            self._update_sessions()
            for broker_id in self._sessions.tick(self._now_ms()):
                self.why_ended[broker_id] = "no_heartbeats"
                event(_log, logging.INFO, "broker_silent", broker=broker_id)
                self._wake.set()

    # --- planning ---------------------------------------------------------------------------------------

    async def _run_planner(self) -> None:
        """Propose what the latest image and the sessions call for, in a loop."""
        balancer = Balancer()
        while True:
            started = self._host.clock.monotonic()
            self._wake.clear()
            self._update_sessions()
            # Internal topics grow, and replicas are balanced, only while the planner has nothing to do.
            commands = plan(self._followed, self._sessions.open, self._now_ms(), self._host.plan)
            commands = commands or [*grown_topics(self._followed)]
            commands = commands or balancer.plan(self._followed, self._sessions.open, self._now_ms())
            planning_seconds = self._host.clock.monotonic() - started
            try:
                results = [await self._try_to_propose(command) for command in commands]
            except Deposed:
                return  # `Controller.run` stops the other tasks
            if all(results):
                await asyncio.sleep(planning_seconds * (PLAN_SHARE - 1))
            else:
                await asyncio.sleep(COMMAND_BACKOFF.fixed_s)
            await event_or_tick(self._wake, POLL_SECONDS)

    async def _try_to_propose(self, command: Command) -> bool:
        """Propose a command, and return whether it was applied with all its items. A failure is only logged:
        the caller decides again on the latest image. Raises Deposed.
        """
        try:
            refused = await self._metadata.propose_as_controller(command, self._epoch, PROPOSE_SECONDS_MAX)
        except MillpondError as error:
            event(_log, logging.WARNING, "not_controlled", command=type(command).__name__, error=str(error))
            return False
        if isinstance(command, SetBalancing):
            event(_log, logging.INFO, "balancing", status=command.status)
        if isinstance(refused, tuple) and refused:
            first = refused[0].refused.error
            event(
                _log,
                logging.INFO,
                "not_all_controlled",
                command=type(command).__name__,
                refused=len(refused),
                first=str(first),
            )
            return False
        return True


def _is_news(before: BrokerSession | None, after: BrokerSession | None) -> bool:
    """Whether a heartbeat has changed a broker's session in a way that matters to the planner."""
    if before is None or after is None or not before.is_heard:
        return True
    if before.logs is not after.logs and before.logs.reports != after.logs.reports:
        return True
    return before.feature_level != after.feature_level or before.is_slow != after.is_slow
