"""Times this broker's disk while any disk of the cluster seems slow, and acts on the verdicts (rule 54).

The reports travel in heartbeats and their answers. While all syncs are quick, nothing is timed or sent.

`core/cluster/disk_latency.py` gives the verdicts. `broker.py` runs `SlowDisks.run`, and has the durations of
syncs passed to `synced`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path
from typing import Final, NamedTuple

from millpond_broker.cluster.controller import ControllerHost
from millpond_broker.core.cluster.disk_latency import SLOW_MS_MIN, DiskLatency, DiskReport, Sample
from millpond_broker.core.cluster.health_problems import HealthProblemKind
from millpond_broker.replication.replica_manager import ReplicaManager
from millpond_broker.storage.files import Files
from millpond_broker.system import Blocking

PAUSE_SECONDS: Final = 0.5
"""The pause between two timed writes."""
TICK_MS: Final = 10
"""A wait for the disk is counted in ticks of the event loop of this length. A busy loop then counts less
time, not more, so it cannot make the disk look slow."""
TIMING_MS: Final = 6000
"""For how long the disk is timed after the last slow sync here, or the last request of another broker."""
KEPT_MS: Final = 3000
"""For how long another broker's report counts. In that time, a new controller has heard from every live
broker."""
HAND_OVER_MS: Final = 10_000
"""The pause between two attempts of a slow controller to let another voter lead."""
CANNOT_WRITE: Final = frozenset(
    {HealthProblemKind.DISK_FULL, HealthProblemKind.DISK_RESERVE, HealthProblemKind.OPEN_FILES}
)


class _HeardReport(NamedTuple):
    """Another broker's report, and when it arrived."""

    report: DiskReport
    heard_at_ms: int


class SlowDisks:
    """Finds out whether this broker's disk is slow, and learns which others are. `run` is its task."""

    def __init__(
        self,
        host: ControllerHost,
        partitions: ReplicaManager,
        files: Files,
        path: Path,
        *,
        disk: Blocking,
        hand_over: Callable[[], None] | None,
    ) -> None:
        """`path` is the file to write. `hand_over` lets another voter become the controller."""
        self._host = host
        self._partitions = partitions
        self._files = files
        self._path = path
        self._disk = disk
        self._hand_over = hand_over
        self._latency = DiskLatency()
        self.is_stopping = False
        self._others: dict[int, _HeardReport] = {}
        """The latest reports of the other brokers, by their ids."""
        self._was_sync_slow = False
        self._began_ms: int | None = None
        """When the timed write in progress began."""
        now_ms = self._now_ms()
        self._times_until_ms = now_ms
        """Until when the disk is timed."""
        self._asks_until_ms = now_ms
        """Until when this broker has a cause of its own to ask the others to time their disks."""
        self._hands_over_at_ms = now_ms
        """The earliest time of the next attempt to let another voter lead."""
        self._wake = asyncio.Event()

    def synced(self, seconds: float) -> None:
        """Note how long a sync of logs took. Two long ones in a row are a reason to time the disk."""
        was_slow = self._was_sync_slow
        self._was_sync_slow = seconds * 1000 >= SLOW_MS_MIN
        is_second_in_a_row = was_slow and self._was_sync_slow
        if is_second_in_a_row and self._host.streams is not None:  # a broker alone has nobody to compare with
            self._keep_timing()
            self._asks_until_ms = self._times_until_ms

    def report(self) -> DiskReport | None:
        """Return the report for a heartbeat, or None if there is nothing to say."""
        pending_ms = 0 if self._began_ms is None else self._now_ms() - self._began_ms
        has_cause = self._now_ms() < self._asks_until_ms
        report = self._latency.report(self._host.broker_id, pending_ms, has_cause=has_cause)
        if not self._latency.is_slow and any(heard.report.is_slow for heard in self._others.values()):
            # The leaders must not count on this broker in place of the slow one, if it will not be writing.
            problems = {problem.kind for problem in self._partitions.health_monitor.current}
            if self.is_stopping or problems & CANNOT_WRITE:
                return DiskReport(self._host.broker_id, 0, asks=False, is_slow=False, needs_relief=True)
        return report

    def heard(self, reports: Sequence[DiskReport]) -> None:
        """Take the other brokers' reports from the controller's answer."""
        now_ms = self._now_ms()
        self._others = self._recent() | {report.broker_id: _HeardReport(report, now_ms) for report in reports}
        known = [heard.report for heard in self._others.values()]
        own = self.report()
        if own is not None:
            known.append(own)
        slow = frozenset(report.broker_id for report in known if report.is_slow)
        unhealthy = slow.union(report.broker_id for report in known if report.needs_relief)
        self._partitions.avoid(slow, unhealthy)
        if any(report.asks for report in reports):
            self._keep_timing()

    async def run(self) -> None:
        """Time the disk whenever there is a reason, until cancelled."""
        while True:
            await self._wake.wait()
            while self._latency.is_slow or self._now_ms() < self._times_until_ms:
                sample = await self._sample()
                others = [heard.report for heard in self._recent().values() if not heard.report.needs_relief]
                if sample is None:
                    self._latency.forget()
                else:
                    self._latency.add(sample, [report.sync_ms for report in others])
                self._act(others)
                await asyncio.sleep(PAUSE_SECONDS)
            self._latency.forget()
            self._wake.clear()

    def _act(self, others: Sequence[DiskReport]) -> None:
        """Report a slow disk as a health problem. If this broker is the controller, let another voter
        lead.
        """
        report = self.report()
        metadata = self._host.metadata
        if report is None or not report.is_slow:
            self._partitions.health_monitor.clear(HealthProblemKind.DISK_SLOW)
            return
        self._partitions.health_monitor.report(
            HealthProblemKind.DISK_SLOW, reason=f"a sync takes {report.sync_ms:,} ms"
        )
        if self._hand_over is None or not metadata.log.term:
            return
        has_quick_voter = any(
            not other.is_slow and other.broker_id in metadata.image.voters for other in others
        )
        if has_quick_voter and self._now_ms() >= self._hands_over_at_ms:
            self._hands_over_at_ms = self._now_ms() + HAND_OVER_MS
            self._hand_over()

    async def _sample(self) -> Sample | None:
        """Time one write. Return None if it fails: a disk that is full or broken is a matter of rule 40."""
        loop = asyncio.get_running_loop()
        waited_ms = 0
        timer: asyncio.TimerHandle

        def tick() -> None:
            nonlocal timer, waited_ms
            waited_ms += TICK_MS
            timer = loop.call_later(TICK_MS / 1000, tick)

        timer = loop.call_later(TICK_MS / 1000, tick)
        self._began_ms = began_ms = self._now_ms()
        try:
            await self._disk.run(self._write)
        except OSError:
            return None
        finally:
            timer.cancel()
            self._began_ms = None
        return Sample(began_ms, self._now_ms(), waited_ms)

    def _write(self) -> None:
        with closing(self._files.open(self._path, create=not self._files.exists(self._path))) as file:
            file.write_at(0, [b"%20d\n" % self._now_ms()])
            file.sync()

    def _recent(self) -> dict[int, _HeardReport]:
        """Return the reports of other brokers that still count."""
        return {
            broker_id: heard
            for broker_id, heard in self._others.items()
            if self._now_ms() - heard.heard_at_ms < KEPT_MS
        }

    def _keep_timing(self) -> None:
        self._times_until_ms = self._now_ms() + TIMING_MS
        self._wake.set()

    def _now_ms(self) -> int:
        return int(self._host.clock.monotonic() * 1000)
