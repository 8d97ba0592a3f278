"""Heartbeats, which keep a broker's session with the controller open, and the lease that they grant (rule
39).

Heartbeats have a control stream of their own, so that nothing delays them; the controller sends them to
itself. Each contains a digest of the metadata image. A broker whose digest differs from the controller's for
the same version must stop.

`broker.py` runs `Heartbeats.run`, and gives the `Lease` to the replicas. `cluster/membership.py` waits for
`known_everywhere` before the broker stops.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable
from typing import Final

from millpond.wire.errors import BrokerNotReady, OperationTimeout
from millpond_broker.cluster.controller import ControllerHost
from millpond_broker.cluster.image_digest import Digests
from millpond_broker.cluster.readiness import Readiness
from millpond_broker.cluster.slow_disks import SlowDisks
from millpond_broker.core.backoff import Backoff
from millpond_broker.core.cluster.comparison import LogReport
from millpond_broker.core.cluster.log_reports import LogChanges, LogReporter
from millpond_broker.core.cluster.room import Room
from millpond_broker.core.cluster.sessions import Heartbeat, HeartbeatResult
from millpond_broker.core.metadata.apply import BrokerImage, BrokerState, MetadataImage
from millpond_broker.metadata.log import MetadataLogFailed
from millpond_broker.observe.logs import event
from millpond_broker.peers.control_messages import HeartbeatReply, HeartbeatRequest
from millpond_broker.peers.port import Purpose
from millpond_broker.peers.requests import ControlClient, Unanswered
from millpond_broker.system import Clock
from millpond_broker.ticks import event_or_tick, seconds_to_tick

_log: Final = logging.getLogger(__name__)

SESSION_SECONDS: Final = 3.0
"""The duration of a lease from when the heartbeat was sent: the same as that of a session
(`SessionOptions`)."""
LATE_SECONDS_MAX: Final = SESSION_SECONDS / 2
"""How long this broker may be behind the controller, or without an answer, before it looks for another source
of metadata. The rest of the session is enough to find one (rule 44)."""
BEAT_SECONDS: Final = 0.5
"""The interval between two heartbeats. Several may be lost within a session."""
HEARTBEAT_BACKOFF: Final = Backoff.fixed(0.1)
"""The pause after a heartbeat that was not answered, or not by the controller."""
UNDER_WAY_MAX: Final = 8
"""How many heartbeats may wait for an answer. A slow answer is waited for on the same stream while others
follow. If the stream were closed instead, the controller would probe the broker, and a slow one would fail
the probe."""

GAP_SECONDS_MAX: Final = 0.8
"""The longest gap between two iterations of the task that sends a heartbeat every half second. After a longer
one, another broker may have taken over: a silent controller is replaced within a second, and the new one
finds out at once which brokers do not answer.
"""
UNHEARD_SECONDS_MAX: Final = 1.25
"""How long the leader of the voters may take to notice that it has lost the majority. Another leader may be
elected in that time, so an answer that this broker gives itself as the controller may be outdated by as
much."""
PROOF_SECONDS_MAX: Final = 1.0
"""How long a controller may take to confirm after a gap that it still is the controller."""


class MetadataLag:
    """Measures for how long this broker's metadata have been behind the controller's (rule 44)."""

    def __init__(self) -> None:
        # The oldest version that the controller has reported and this broker lacks, and when it was reported.
        self._awaited_version: int | None = None
        self._awaited_since = 0.0

    def heard(self, version: int, own: int, now: float) -> None:
        """Note the metadata version that the controller has reported. `own` is this broker's version."""
        self._clear_if_reached(own)
        if self._awaited_version is None and version > own:
            self._awaited_version = version
            self._awaited_since = now

    def since(self, own: int, now: float) -> float:
        """Return for how many seconds this broker has been behind; 0 if it is not."""
        self._clear_if_reached(own)
        if self._awaited_version is None:
            return 0.0
        return now - self._awaited_since

    def _clear_if_reached(self, own: int) -> None:
        if self._awaited_version is not None and own >= self._awaited_version:
            self._awaited_version = None


class BrokerReplaced(MetadataLogFailed):
    """Another start of this broker has been registered, so this process must end."""


class Lease:
    """The time until which this broker may act as the leader of its partitions without asking the controller.
    A gap in which this process did not run ends the lease, because earlier answers may be outdated.
    """

    def __init__(self, clock: Clock, *, is_alone: bool) -> None:
        """`is_alone` means that no other broker could lead anything."""
        self._clock = clock
        self._is_alone = is_alone
        # All times are of `Clock.boottime`, which goes on while the machine sleeps.
        self._until = float("-inf")
        self._ended_at = float("-inf")
        self._awake_at = clock.boottime()

    def holds(self) -> bool:
        """Whether the lease is valid now."""
        if self._is_alone:
            return True
        now = self._clock.boottime()
        return now < self._until and now - self._awake_at < GAP_SECONDS_MAX

    def extend(self, sent_at: float, *, by_itself: bool = False) -> None:
        """Extend the lease, because a heartbeat that was sent at `sent_at` has extended the session.
        `by_itself` means that this broker has answered its own heartbeat, as the controller.
        """
        if sent_at >= self._ended_at:
            self._until = max(self._until, _known_at(sent_at, by_itself=by_itself) + SESSION_SECONDS)

    def end(self) -> None:
        """End the lease. Answers to heartbeats that were sent before do not renew it."""
        self._until = float("-inf")
        self._ended_at = self._clock.boottime()

    def awake(self) -> bool:
        """Record that this process is running. If the previous call was GAP_SECONDS_MAX or more ago, end the
        lease and return False.
        """
        now = self._clock.boottime()
        was_in_time = now - self._awake_at < GAP_SECONDS_MAX
        self._awake_at = now
        if not was_in_time:
            self.end()
        return was_in_time


def _known_at(sent_at: float, *, by_itself: bool) -> float:
    """Return the time up to which the answer to a heartbeat proves which broker is the controller."""
    return sent_at - UNHEARD_SECONDS_MAX if by_itself else sent_at


class Heartbeats:
    """Sends this broker's heartbeats. `run` is their task."""

    def __init__(
        self,
        host: ControllerHost,
        beat_here: Callable[[HeartbeatRequest], HeartbeatReply],
        *,
        lease: Lease,
        digests: Digests,
        logs: Callable[[], Iterable[LogReport]] = tuple,
        unreached: Callable[[], tuple[int, ...]] = tuple,
        disks: SlowDisks | None = None,
        room: Callable[[], Room | None] = lambda: None,
    ) -> None:
        """`beat_here` passes a heartbeat to the controller on this broker. `logs`, `unreached` and `room`
        return those fields of a `Heartbeat`.
        """
        self._room = room
        self._logs = logs
        self._log_reporter = LogReporter()
        self._disks = disks
        self._unreached = unreached
        # The metadata version that all other live brokers have, according to the last answer.
        self._version_everywhere = 0
        # Each event is used once: it is set by the next answer and then replaced.
        self._answered = asyncio.Event()
        self._metadata = host.metadata
        self._broker_id = host.broker_id
        self._feature_level_max = host.feature_level_max
        self._incarnation = host.incarnation
        self._lease = lease
        self._digests = digests
        self._clock = host.clock
        self.readiness: Final = Readiness(host.clock, is_alone=host.streams is None)
        self._beat_here = beat_here
        self._client: ControlClient | None = None
        if host.streams:
            self._client = ControlClient(host.streams, host.metadata.controller_elsewhere, Purpose.CONTROLLER)
        self._under_way = 0
        self._metadata_lag = MetadataLag()
        self._answered_at = self._clock.monotonic()
        self._next_switch_at = float("-inf")
        """The earliest time at which this broker may switch its source of metadata again."""
        self._is_proven = True
        """Whether this broker's own answers as the controller count: it has not been paused since it was last
        confirmed in that role.
        """
        self._was_unfenced = False
        """Whether this start has ever been unfenced. Until then, being replaced is no error: it registers
        again (rule 12).
        """
        self._last_situation: object = None
        """The facts whose change makes `_follow` send a heartbeat at once, as it last saw them."""
        self._wake = asyncio.Event()

    async def run(self) -> None:
        """Send heartbeats until cancelled. Raises BrokerReplaced, and MetadataLogFailed if the image of this
        broker differs from the controller's.
        """
        unsubscribe = self._metadata.subscribe(self._follow)
        try:
            async with asyncio.TaskGroup() as tasks:
                await self._run(tasks)
        except ExceptionGroup as group:  # all heartbeats fail for the same reason
            raise group.exceptions[0] from None
        finally:
            unsubscribe()
            if self._client is not None:
                await self._client.close()

    async def _run(self, tasks: asyncio.TaskGroup) -> None:
        due = self._clock.monotonic()
        self._lease.awake()  # the time before the start is not a gap
        while True:
            # How late the event loop is. The controller gives no lease to a broker whose loop hangs.
            lag = max(0.0, self._clock.monotonic() - due)
            if not self._lease.awake():
                self._is_proven = False
            if self._under_way < UNDER_WAY_MAX:
                tasks.create_task(self._beat(lag), name="heartbeat")
            due = self._clock.monotonic() + seconds_to_tick(BEAT_SECONDS)
            await event_or_tick(self._wake, BEAT_SECONDS)
            self._wake.clear()

    def unheard_seconds(self) -> float:
        """Return for how long the metadata here may have been outdated: the time since the controller's last
        answer, or since they fell behind the controller's, whichever is longer.
        """
        behind = self._metadata_lag.since(self._metadata.image.version, self._clock.monotonic())
        return max(self.readiness.unheard_seconds(), behind)

    async def known_everywhere(self, version: int) -> None:
        """Wait until all other live brokers have this metadata version. The caller sets the time-out."""
        while self._version_everywhere < version:
            await self._answered.wait()

    def _follow(self, image: MetadataImage) -> None:
        """Send a heartbeat at once if there is news for the controller, or a new controller."""
        log = self._metadata.log
        broker = image.brokers.get(self._broker_id)
        if broker is not None and broker.incarnation == self._incarnation:
            self._was_unfenced |= broker.state is not BrokerState.FENCED
        registration = None if broker is None else (broker.epoch, broker.state, broker.since)
        situation = (log.leader, log.term, image.controller_epoch, registration, image.feature_level)
        if situation != self._last_situation:
            self._last_situation = situation
            self._wake.set()
        if self._client is not None:
            self._client.follow()

    def _own_registration(self) -> BrokerImage | None:
        """Return this start's entry in the image, or None. Raises BrokerReplaced."""
        broker = self._metadata.image.brokers.get(self._broker_id)
        if broker is None:
            return None
        if broker.incarnation == self._incarnation:
            return broker
        if self._was_unfenced:
            raise BrokerReplaced(f"broker {self._broker_id} was started again and has replaced this process")
        return None

    async def _beat(self, lag_seconds: float) -> None:
        """Send one heartbeat and handle the answer. The next one follows soon if no controller has answered,
        or if the controller has unfenced this broker and the image here does not show it yet.
        """
        broker = self._own_registration()
        if broker is None:
            return
        image = self._metadata.image
        if not self._is_up_to_date(image.version):
            return
        heartbeat = Heartbeat(
            broker_id=self._broker_id,
            broker_epoch=broker.epoch,
            applied_index=image.version,
            feature_level=self._feature_level_max,
            loop_lag_ms=int(lag_seconds * 1000),
            clock=self._clock.report(),
            logs=self._log_changes(image),
            unreached=self._unreached(),
            disk=None if self._disks is None else self._disks.report(),
            room=self._room() if image.balancing.is_on else None,
        )
        beat = HeartbeatRequest(heartbeat, self._digests.of(image))
        sent_at = self._clock.boottime()
        by_itself = bool(self._metadata.log.term)
        self._under_way += 1
        try:
            answer = await self._ask(beat)
        finally:
            self._under_way -= 1
        if answer is None or answer.logs_version != heartbeat.logs.version:
            self._log_reporter.start_over()
        elif self._log_reporter.has_more:
            self._wake.set()
        if answer is not None and answer.heard is not None:
            by_itself |= bool(self._metadata.log.term)  # it may have become the controller meanwhile
            self._apply_answer(answer, image)
            # The time and the disks in a late answer are outdated: this process was paused.
            if self._clock.boottime() - sent_at < SESSION_SECONDS:
                self._clock.adjust(answer.time)
                if self._disks is not None:
                    self._disks.heard(answer.disks)
            in_session = answer.heard is HeartbeatResult.EXTENDED
            self.readiness.heard(_known_at(sent_at, by_itself=by_itself), in_session=in_session)
            if in_session:
                self._lease.extend(sent_at, by_itself=by_itself)
            # Unsettled: the image says that this broker is fenced, and the controller's answer does not.
            is_settled = broker.state is not BrokerState.FENCED or answer.heard is HeartbeatResult.FENCED
        else:
            is_settled = False
        if not is_settled:
            await asyncio.sleep(HEARTBEAT_BACKOFF.fixed_s)
            self._wake.set()

    def _log_changes(self, image: MetadataImage) -> LogChanges:
        return self._log_reporter.changes(self._logs())

    def _is_up_to_date(self, version: int) -> bool:
        """Whether this broker may send heartbeats (rule 44). If it has been behind for a while, or without an
        answer, it looks for another source of metadata, because its controller may have been replaced. If it
        has been behind for longer than a session, it gives up its lease and stays silent, so that it is
        fenced and others lead until it has caught up.
        """
        now = self._clock.monotonic()
        behind_seconds = self._metadata_lag.since(version, now)
        doubted_seconds = max(behind_seconds, now - self._answered_at)
        if doubted_seconds > LATE_SECONDS_MAX and now >= self._next_switch_at:
            self._next_switch_at = now + SESSION_SECONDS
            why = "behind" if behind_seconds > LATE_SECONDS_MAX else "unanswered"
            event(_log, logging.INFO, "metadata_doubted", why=why, seconds=round(doubted_seconds, 1))
            self._metadata.log.switch_source()
        if behind_seconds <= SESSION_SECONDS:
            return True
        self._lease.end()
        return False

    def _apply_answer(self, answer: HeartbeatReply, image: MetadataImage) -> None:
        """Take note of the controller's answer to a heartbeat that described `image`."""
        self._answered_at = self._clock.monotonic()
        self._metadata_lag.heard(answer.version, self._metadata.image.version, self._answered_at)
        self._version_everywhere = answer.everywhere
        self._answered.set()
        self._answered = asyncio.Event()
        if answer.differs:
            raise MetadataLogFailed(
                f"the metadata of version {image.version} differ from those of the controller, broker"
                f" {answer.leader}: one of the two is corrupt"
            )
        if answer.heard in (HeartbeatResult.FENCED, HeartbeatResult.STRANGER):
            self._lease.end()

    async def _ask(self, beat: HeartbeatRequest) -> HeartbeatReply | None:
        """Pass a heartbeat to the controller, here or on another broker. Return its reply, or None."""
        if self._metadata.log.term:
            if await self._is_controller():
                return self._beat_here(beat)
            return None
        if self._client is None:
            return None
        try:
            answer = await self._client.ask(beat, SESSION_SECONDS)
        except Unanswered as error:
            event(_log, logging.DEBUG, "heartbeat_unanswered", reason=str(error))
            if error.was_asked:
                self._client.hang_up()  # the connection hangs or is closed
            return None
        return answer if isinstance(answer, HeartbeatReply) else None

    async def _is_controller(self) -> bool:
        """Whether this broker still leads the voters; confirmed by a majority if there was a gap."""
        if not self._is_proven and self._client is not None:
            try:
                await self._metadata.log.barrier(PROOF_SECONDS_MAX)
            except (BrokerNotReady, OperationTimeout):
                return False
        self._is_proven = True
        return bool(self._metadata.log.term)
