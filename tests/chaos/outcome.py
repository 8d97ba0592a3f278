"""The verdict of a chaos run, as the user reads it."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from tests.chaos.jobs import Jobs
from tests.chaos.judge import OUT_OF_ORDER, Pause, Verdict
from tests.chaos.nemesis import CLIENT, Strike

SHOWN_MAX: Final = 3
"""Examples under each heading: one bug causes hundreds of the same."""
HEADINGS: Final = {
    "unread-afresh": "Acknowledged records missing from the final read",
    "lost-write": "Acknowledged records that consumers skipped",
    "unseen": "Acknowledged records that no consumer received",
    "vanished": "Records that were read and later disappeared",
    "duplicate": "Duplicated records",
    "phantom": "Records that no producer sent",
    "G1a": "Records that were rejected but stored",
    "inconsistent-offsets": "Offsets with two different records",
    "replicas-differ": "Partitions whose replicas differ",
    "job-not-done": "Jobs that never completed",
    "job-not-read": "Jobs that the consumer group never received",
    "job-again": "Jobs that ran again after completing",
    **dict.fromkeys(OUT_OF_ORDER, "Records out of order"),
}
"""By the first word of an anomaly."""


@dataclass(frozen=True, kw_only=True)
class Outcome:
    """Everything that a run found."""

    records: Verdict
    jobs: Jobs
    kinds: Sequence[str]
    """The kinds of faults that were selected."""
    strikes: Sequence[Strike]
    client_faults: int
    outages: Sequence[Pause | None]
    """One for each strike; None if writes never resumed."""
    failures: Sequence[str]
    is_read_back: bool
    """Whether the final read completed. If not, a missing record may still exist."""

    @property
    def problems(self) -> list[str]:
        """The run passes if there are none."""
        stuck = [
            f"a partition accepted no more writes after fault {number}"
            for number, outage in enumerate(self.outages, start=1)
            if outage is None
        ]
        return [*self.records.anomalies, *self.jobs.anomalies, *self.failures, *stuck]

    def lines(self) -> Iterator[str]:
        """Yield examples of the problems, the counts, and PASSED or FAILED."""
        yield from self._examples()
        yield from self._faults()
        yield ""
        records = self.records
        rows = {
            "acknowledged": f"{records.acknowledged:,}",
            "lost": f"{records.lost:,}" if self.is_read_back else "unknown: the final read failed",
            "duplicated": f"{records.duplicated:,}",
            "out of order": f"{records.out_of_order:,}",
            "longest outage": self._longest_outage(),
        }
        if self.jobs.sent:
            undone = sum(anomaly.startswith("job-not-done") for anomaly in self.jobs.anomalies)
            rows["jobs"] = f"{self.jobs.sent:,} acknowledged, {self.jobs.sent - undone:,} completed"
        yield from (f"{name:16}{value}" for name, value in rows.items())
        yield ""
        if not self.problems:
            yield "PASSED: every acknowledged record was read back, once and in order."
        elif records.lost and self.is_read_back:
            yield f"FAILED: lost {records.lost:,} of {records.acknowledged:,} acknowledged records."
        else:
            yield "FAILED: see the problems above."

    def _faults(self) -> Iterator[str]:
        """Yield a table with a row for each selected kind, and for each mix of kinds that struck together."""
        by_kind: dict[str, list[Strike]] = {kind: [] for kind in self.kinds}
        for strike in self.strikes:
            if strike.is_whole:
                by_kind.setdefault("+".join(sorted(set(strike.names))), []).append(strike)
        width = max(16, *(len(kind) + 2 for kind in by_kind))
        yield f"{'fault':{width}}count  leader changes  controller changes"
        for kind, strikes in by_kind.items():
            count = self.client_faults if kind == CLIENT else len(strikes)
            leader_changes = sum(strike.leader_changes for strike in strikes)
            controller_changes = sum(strike.controller_changes for strike in strikes)
            yield f"{kind:{width}}{count:5}{leader_changes:16}{controller_changes:20}"

    def _examples(self) -> Iterator[str]:
        groups = defaultdict[str, list[str]](list)
        for problem in self.problems:
            kind, _, detail = problem.partition(" ")
            groups[HEADINGS.get(kind, "Problems")].append(detail if kind in HEADINGS else problem)
        for heading, details in groups.items():
            yield f"{heading}:"
            yield from (f"  {detail}" for detail in details[:SHOWN_MAX])
            if len(details) > SHOWN_MAX:
                yield f"  and {len(details) - SHOWN_MAX:,} more, in problems.log"
            yield ""

    def _longest_outage(self) -> str:
        if None in self.outages:
            return "writes never resumed"
        seconds = [outage.seconds for outage in self.outages if outage is not None]
        if not seconds:
            return "not measured: no broker faults"
        longest = self.outages[seconds.index(max(seconds))]
        assert longest is not None, "writes resumed"
        causes = [
            f"fault {number} ({len(strike.brokers)} of 3 brokers)"
            for number, strike in enumerate(self.strikes, start=1)
            if strike.began_at < longest.ended_at and (strike.healing_at or 0.0) > longest.began_at
        ]
        return f"{longest.seconds:.1f} s, during {' and '.join(causes)}"
