"""Keeps the controller's copy of a broker's log reports up to date with small heartbeats (rule 50).

A heartbeat carries the changes from one *version* of the reports to the next. Version 0 has no reports, and
a broker never uses another version twice. The controller applies changes only to the version that they are
based on, and responds with the version that it has. If that is not the one sent, the broker starts from 0.

So a lost heartbeat or a new controller can delay a report, but cannot leave a wrong one in place.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from millpond_broker.core.cluster.comparison import LogReport

Key = tuple[bytes, int]
"""A topic ID and a partition number."""

CHANGES_MAX: Final = 250
"""The most reports in one heartbeat. Encoding or decoding them takes a few milliseconds."""


class LogChanges(NamedTuple):
    """The difference between two versions of a broker's log reports."""

    reports: tuple[LogReport, ...] = ()
    """The reports that are new or have changed."""
    withdrawn: tuple[Key, ...] = ()
    base_version: int = 0
    version: int = 0


class LogReporter:
    """A broker's side: remembers what it has sent."""

    def __init__(self) -> None:
        self._sent: dict[Key, LogReport] = {}
        self._version = 0
        self._last_version = 0
        """The highest version so far, even after `start_over`."""
        self.has_more = False
        """Whether the last changes were cut off at CHANGES_MAX."""

    def changes(self, reports: Iterable[LogReport]) -> LogChanges:
        """Return the changes for the next heartbeat. `reports` are all current ones."""
        changed: dict[Key, LogReport] = {}
        unseen = dict.fromkeys(self._sent)
        for report in reports:
            key = (report.topic_id, report.partition)
            unseen.pop(key, None)
            if self._sent.get(key) != report:
                changed[key] = report
                if len(changed) == CHANGES_MAX:
                    break
        withdrawn = tuple(unseen)[: CHANGES_MAX - len(changed)]
        self.has_more = len(changed) + len(withdrawn) == CHANGES_MAX
        base_version = self._version
        if changed or withdrawn:
            self._sent.update(changed)
            for key in withdrawn:
                del self._sent[key]
            self._last_version += 1
            self._version = self._last_version
        return LogChanges(tuple(changed.values()), withdrawn, base_version, self._version)

    def start_over(self) -> None:
        """Send all reports again, because the controller may lack some changes."""
        self._sent = {}
        self._version = 0


@dataclass(frozen=True, slots=True)
class ReportedLogs:
    """The controller's side: what one broker has reported."""

    reports: Mapping[Key, LogReport] = field(default_factory=dict)
    arrived_ms: Mapping[Key, int] = field(default_factory=dict)
    """When each of these reports first arrived."""
    version: int = 0

    def after(self, changes: LogChanges, now_ms: int) -> ReportedLogs:
        """Return the reports with the changes, or without them if they are based on another version."""
        reports: dict[Key, LogReport] = {}
        arrived_ms: dict[Key, int] = {}
        if changes.base_version:
            if changes.base_version != self.version or changes.version == self.version:
                return self
            reports, arrived_ms = dict(self.reports), dict(self.arrived_ms)
        for key in changes.withdrawn:
            reports.pop(key, None)
            arrived_ms.pop(key, None)
        for report in changes.reports:
            key = (report.topic_id, report.partition)
            reports[key] = report
            arrived_ms[key] = self.arrived_ms[key] if self.reports.get(key) == report else now_ms
        return ReportedLogs(reports, arrived_ms, changes.version)
