"""Tracks which brokers are alive, as the controller of one epoch sees them (its part of rule 39).

A broker is alive while its session is open. Its registration opens the session and heartbeats extend it;
a timeout or a failed probe ends it. All events come with the time of a monotonic clock (ms). The open
sessions are passed to `planner.plan`, which fences and unfences brokers. Safety does not depend on this
module, but only on epochs: a false alarm costs an election, and a late one some seconds.

`cluster.controller` has one `Sessions` for each controller epoch that it claims. It calls `tick` every
`tick_ms`, or less often if `request_pause` allows that. Before each tick it passes on all heartbeats that
have arrived, so that no session expires while its heartbeat is waiting in a queue.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace

from millpond_broker.core.cluster.clocks import (
    FLOOR_STEP_MS,
    SKEW_MS_MAX,
    ClockReport,
    ClusterTime,
    agreed_time,
    cluster_time,
)
from millpond_broker.core.cluster.disk_latency import DiskReport
from millpond_broker.core.cluster.log_reports import LogChanges, ReportedLogs
from millpond_broker.core.cluster.room import Room
from millpond_broker.core.metadata.image import BrokerImage, BrokerState, MetadataImage
from millpond_broker.core.metadata.replicas import members
from millpond_broker.core.metadata.topic_changes import tally


@dataclass(frozen=True, slots=True, kw_only=True)
class SessionOptions:
    """The timing of sessions, in ms."""

    session_ms: int = 3000
    """The timeout after which a broker is fenced. Its lease has the same duration, from when it sent its last
    heartbeat."""
    probe_ms: int = 300
    """How long a broker whose connection was closed may take to accept another one in the same
    incarnation."""
    few_brokers: int = 16
    """In a larger cluster, a new controller probes only the voters. It is busy with the handshakes of all
    brokers, and would declare those that it keeps waiting dead."""
    handshakes_ms: int = 10
    """For the same reason, a probe may take this much longer for each broker beyond `few_brokers`."""
    replicas_per_ms: int = 4
    """A probe may also take 1 ms longer for this many replicas on the fullest broker. Thousands of replicas
    keep a broker busy after a failover, and fencing it by mistake would cause another."""
    tick_ms: int = 100
    """The interval at which `tick` is called, unless `Sessions.request_pause` allows a longer one."""
    calm_ms: int = 1_000
    """While all brokers were heard within this time, no session can expire soon, so ticks may be skipped."""
    tick_gap_ms_max: int = 300
    """If two ticks are further apart, the controller itself was paused and could not receive heartbeats."""

    def __post_init__(self) -> None:
        assert 0 < self.tick_ms <= self.tick_gap_ms_max < self.session_ms, (
            "a gap is told before a session ends"
        )
        assert 0 < self.probe_ms < self.session_ms, "a probe is what is faster than a session"


@dataclass(frozen=True, slots=True)
class Heartbeat:
    """A broker's periodic report to the controller. `applied_index` is its metadata version (rule 44)."""

    broker_id: int
    broker_epoch: int
    applied_index: int
    feature_level: int
    loop_lag_ms: int = 0
    """How far behind the broker's event loop is. A heartbeat with a lag of a whole session is ignored."""
    clock: ClockReport | None = None
    """None from brokers of versions that compare no clocks."""
    logs: LogChanges = field(default_factory=LogChanges)
    """What has changed in its logs of the partitions that have unverified members (rule 50)."""
    unreached: tuple[int, ...] = ()
    """The brokers to which it cannot connect as a follower (rule 51)."""
    disk: DiskReport | None = None
    """None unless it is timing its disk (rule 54)."""
    room: Room | None = None
    """None unless balancing is on (rule 55)."""


class HeartbeatResult(enum.Enum):
    """The controller's response to a broker's heartbeat."""

    EXTENDED = "extended"
    """The session was extended, and with it the lease, counted from when the heartbeat was sent."""
    FENCED = "fenced"
    """The session is open, but the broker is fenced: it has no lease, and must catch up."""
    IGNORED = "ignored"
    """There is no lease, because the session has ended and the broker is about to be fenced, or because its
    event loop hangs."""
    STRANGER = "stranger"
    """Another incarnation of the broker is registered, or none: the sender must register, or was replaced."""


@dataclass(frozen=True, slots=True)
class BrokerSession:
    """An open session of one incarnation of a broker, with the broker's last report. `is_heard` is False if
    this controller has not received a heartbeat yet.
    """

    broker_epoch: int
    opened_at_ms: int
    applied_index: int = 0
    feature_level: int = 1
    is_heard: bool = False
    clock: ClockReport | None = None
    """The broker's clock, shifted back to time 0 of the controller's monotonic clock. So `later(now_ms)`
    gives the clocks of all sessions at the same instant.
    """
    logs: ReportedLogs = field(default_factory=ReportedLogs)
    unreached: tuple[int, ...] = ()
    disk: DiskReport | None = None
    room: Room | None = None

    @property
    def is_slow(self) -> bool:
        """Whether its disk is far slower than those of the others (rule 54)."""
        return self.disk is not None and self.disk.is_slow


def time_of(live: Mapping[int, BrokerSession], image: MetadataImage, now_ms: int) -> ClusterTime | None:
    """Return the cluster's time at `now_ms`. None without reports of clocks."""
    reports = _clock_reports(live, image, now_ms)
    if not reports:
        return None
    return cluster_time(reports, _expected_broker_count(image), image.agreed_at_ms)


def time_to_store(live: Mapping[int, BrokerSession], image: MetadataImage, now_ms: int) -> int | None:
    """Return the time that most broker clocks agree on, or None if they do not agree or the time in the
    metadata is still close enough.
    """
    time_ms = agreed_time(_clock_reports(live, image, now_ms), _expected_broker_count(image))
    if time_ms is None or -SKEW_MS_MAX <= time_ms - image.agreed_at_ms < FLOOR_STEP_MS:
        return None
    return time_ms


def _clock_reports(live: Mapping[int, BrokerSession], image: MetadataImage, now_ms: int) -> list[ClockReport]:
    return [session.clock.later(now_ms) for session in live.values() if session.clock is not None]


def _expected_broker_count(image: MetadataImage) -> int:
    return len(members(image).union(image.voters))


@dataclass(frozen=True, slots=True)
class Probe:
    """A request to connect to a broker and to check its incarnation."""

    broker_id: int
    broker_epoch: int
    incarnation: bytes


@dataclass(slots=True)
class _TrackedBroker:
    """A registered incarnation of a broker. `session` is None unless the session is open."""

    broker: BrokerImage
    session: BrokerSession | None
    expires_at_ms: int
    """When the session expires."""
    probe_ends_at_ms: int | None = None
    """Set while a probe is in progress. Only its result ends it, because heartbeats that arrive meanwhile may
    have been sent before the connection was closed."""


class Sessions:
    """Tracks the live brokers. `image`: the metadata when this controller took over."""

    def __init__(
        self, options: SessionOptions, image: MetadataImage, now_ms: int, allowance_ms: Callable[[int], int]
    ) -> None:
        """`allowance_ms` returns how much longer a probe of a broker takes because of its distance."""
        self._allowance_ms = allowance_ms
        self._options = options
        self._known: dict[int, _TrackedBroker] = {}
        self._now_ms = now_ms
        self._ticked_at_ms = now_ms
        """When the last tick was. `request_pause` moves this ahead, so that its pause is not a gap."""
        self._voters = image.voters
        self.follow(image, now_ms)

    @property
    def probe_ms(self) -> int:
        """How long a probe of a broker nearby may take."""
        options = self._options
        more_ms = options.handshakes_ms * max(0, len(self._known) - options.few_brokers)
        more_ms += self._replicas_max // options.replicas_per_ms
        return options.probe_ms + min(more_ms, options.session_ms // 2)

    def claimed(self, now_ms: int) -> tuple[Probe, ...]:
        """Return the probes to make when this controller takes over.

        It does not know how long the brokers have been unresponsive, so it probes each one with an open
        session. With more than `few_brokers`, it probes only the voters.
        """
        probed = self._known if len(self.open) <= self._options.few_brokers else self._voters
        probes = (self.connection_closed(broker_id, now_ms) for broker_id in list(probed))
        return tuple(probe for probe in probes if probe is not None)

    def follow(self, image: MetadataImage, now_ms: int) -> None:
        """Apply a newer image. A new incarnation of a broker gets a full session; one that was fenced since
        its registration must send a heartbeat first.
        """
        self._advance_clock(now_ms)
        self._replicas_max = max(tally(image).held.values(), default=0)
        self._known = {key: known for key, known in self._known.items() if key in image.brokers}
        for broker_id, broker in image.brokers.items():
            known = self._known.get(broker_id)
            if known is not None and known.broker.epoch == broker.epoch:
                known.broker = broker
                continue
            session = None if broker.is_lost else BrokerSession(broker.epoch, now_ms)
            self._known[broker_id] = _TrackedBroker(broker, session, now_ms + self._options.session_ms)

    def heard(self, heartbeat: Heartbeat, now_ms: int) -> HeartbeatResult:
        """Record a heartbeat.

        A session that has ended opens again only after the broker was fenced. Until then the fencing is in
        progress, and a new lease would outlast the broker's leaderships.
        """
        self._advance_clock(now_ms)
        known = self._known.get(heartbeat.broker_id)
        if known is None or known.broker.epoch != heartbeat.broker_epoch:
            return HeartbeatResult.STRANGER
        is_fenced = known.broker.state is BrokerState.FENCED
        does_loop_hang = heartbeat.loop_lag_ms >= self._options.session_ms
        awaits_fencing = known.session is None and not is_fenced
        if does_loop_hang or awaits_fencing:
            return HeartbeatResult.IGNORED
        session = known.session or BrokerSession(heartbeat.broker_epoch, now_ms)
        known.session = replace(
            session,
            applied_index=max(session.applied_index, heartbeat.applied_index),
            feature_level=heartbeat.feature_level,
            is_heard=True,
            clock=heartbeat.clock and heartbeat.clock.later(-now_ms),
            logs=session.logs.after(heartbeat.logs, now_ms),
            unreached=heartbeat.unreached,
            disk=heartbeat.disk,
            room=heartbeat.room,
        )
        known.expires_at_ms = max(known.expires_at_ms, now_ms + self._options.session_ms)
        return HeartbeatResult.FENCED if is_fenced else HeartbeatResult.EXTENDED

    def connection_closed(self, broker_id: int, now_ms: int) -> Probe | None:
        """A connection of a broker was closed. Return the probe to make, or None if the session is not open
        or a probe is in progress.
        """
        self._advance_clock(now_ms)
        known = self._known.get(broker_id)
        if known is None or known.session is None or known.probe_ends_at_ms is not None:
            return None
        known.probe_ends_at_ms = now_ms + self.probe_ms + self._allowance_ms(broker_id)
        return Probe(broker_id, known.broker.epoch, known.broker.incarnation)

    def probed(self, probe: Probe, incarnation: bytes | None, now_ms: int) -> None:
        """Record the result of a probe: the incarnation that responded, or None. Any incarnation other than
        the expected one means that the registered process has exited. The expected response keeps the session
        open, but does not extend it.
        """
        self._advance_clock(now_ms)
        known = self._known.get(probe.broker_id)
        if known is None or known.broker.epoch != probe.broker_epoch or known.probe_ends_at_ms is None:
            return
        known.probe_ends_at_ms = None
        if incarnation != probe.incarnation:
            known.session = None

    def tick(self, now_ms: int, arrived: Iterable[Heartbeat] = ()) -> tuple[int, ...]:
        """Record the heartbeats in `arrived`, expire overdue sessions, and return the ids of their brokers.

        After a long gap between ticks, all deadlines are postponed by it, since no heartbeat could be
        received meanwhile.
        """
        gap_ms = now_ms - self._ticked_at_ms
        if gap_ms > self._options.tick_gap_ms_max:
            self._postpone_deadlines(gap_ms - self._options.tick_ms)
        self._advance_clock(now_ms)
        for heartbeat in arrived:
            self.heard(heartbeat, now_ms)
        ended = []
        for broker_id, known in self._known.items():
            is_unanswered = known.probe_ends_at_ms is not None and known.probe_ends_at_ms <= now_ms
            if is_unanswered:
                known.probe_ends_at_ms = None
            has_ended = is_unanswered or known.expires_at_ms <= now_ms
            if known.session is not None and has_ended:
                known.session = None
                ended.append(broker_id)
        self._ticked_at_ms = now_ms
        return tuple(ended)

    def request_pause(self, pause_ms: int) -> bool:
        """Ask to make the next tick `pause_ms` after the last one, instead of `tick_ms`. Return whether that
        is allowed; if so, the longer pause will not count as a gap.

        It is allowed if no probe is in progress, and no session is near expiry. A probe that begins during
        the pause reports its own timeout.
        """
        options = self._options
        calm_from_ms = self._ticked_at_ms + max(options.session_ms - options.calm_ms, pause_ms)
        for known in self._known.values():
            is_silent = known.session is not None and known.expires_at_ms <= calm_from_ms
            if is_silent or known.probe_ends_at_ms is not None:
                return False
        self._ticked_at_ms += pause_ms - options.tick_ms
        return True

    @property
    def open(self) -> Mapping[int, BrokerSession]:
        """The open sessions by broker id, which are those of the live brokers."""
        return {key: known.session for key, known in self._known.items() if known.session is not None}

    def _postpone_deadlines(self, by_ms: int) -> None:
        for known in self._known.values():
            known.expires_at_ms += by_ms
            if known.probe_ends_at_ms is not None:
                known.probe_ends_at_ms += by_ms

    def _advance_clock(self, now_ms: int) -> None:
        assert now_ms >= self._now_ms, "this clock only goes forward"
        self._now_ms = now_ms
