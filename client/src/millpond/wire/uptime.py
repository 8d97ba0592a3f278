"""Records when a broker has served clients, for the rules that remove something because nobody has used it
for a long time (rule 45).

Such a rule stores the time of day at which it last saw a user. No user could have come while the cluster was
off, asleep or without a controller, so the rule counts only the uptime since then. A broker's uptime is at
most the cluster's, so any span that it does not know or has forgotten only makes it keep things longer.

MQTT gateways and embedded queues count their own uptime in the same way.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

DAY_MS: Final = 24 * 3_600_000
STEP_MS_MAX: Final = DAY_MS
"""The most uptime that one call of `note` adds. A process that was frozen for a month has not served for a
month.
"""
GAP_MS_MIN: Final = 2000
"""Spans with a shorter gap between them are joined. Such a gap comes from reading two clocks, and is no
outage.
"""
SPANS_MAX: Final = 200
"""Beyond this number, the oldest spans are joined."""


class Span(NamedTuple):
    """Times of day between which the broker has served."""

    start_ms: int
    end_ms: int

    @property
    def length_ms(self) -> int:
        return self.end_ms - self.start_ms


class Uptime:
    """The spans in which a broker has served, over all its restarts."""

    def __init__(self) -> None:
        self.spans: list[Span] = []
        """The oldest first. They do not overlap."""
        self._noted_ms: int | None = None
        """The monotonic time of the last note, if the broker was serving then."""

    def restore(self, spans: Iterable[Span]) -> None:
        """Take the spans of earlier processes, before the first note."""
        self.spans = list(spans)

    def note(self, now_ms: int, monotonic_ms: int, *, is_serving: bool) -> None:
        """Count the time since the last note, if the broker was serving then. The monotonic clock stands
        still while the machine sleeps.
        """
        before_ms = self._noted_ms
        self._noted_ms = monotonic_ms if is_serving else None
        if before_ms is None:
            return
        self.add(now_ms - min(monotonic_ms - before_ms, STEP_MS_MAX), now_ms)

    def add(self, start_ms: int, end_ms: int) -> None:
        """Count the time between two times of day, as the latest span."""
        # Spans that lie ahead are left from before the clock was set back. They are dropped, or they would
        # count as idle time for users that are seen from now on.
        while self.spans and self.spans[-1].start_ms >= start_ms:
            self.spans.pop()
        if self.spans and start_ms - self.spans[-1].end_ms < GAP_MS_MIN:
            start_ms = self.spans.pop().start_ms
        self.spans.append(Span(start_ms, end_ms))
        if len(self.spans) > SPANS_MAX:
            first, second = self.spans[:2]
            # The joined span has the length of both, and begins where the first did.
            self.spans[:2] = [Span(first.start_ms, first.end_ms + second.length_ms)]

    def since_ms(self, time_ms: int) -> int:
        """Return for how long the broker has served since a time of day."""
        return sum(max(0, span.end_ms - max(span.start_ms, time_ms)) for span in self.spans)

    def time_before(self, uptime_ms: int) -> int:
        """Return the time of day since which the broker has served for `uptime_ms`, or 0 if it has served
        less in all.
        """
        for span in reversed(self.spans):
            if uptime_ms <= span.length_ms:
                return span.end_ms - uptime_ms
            uptime_ms -= span.length_ms
        return 0
