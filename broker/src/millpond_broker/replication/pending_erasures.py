"""What the unfinished erasures cover in each log, for a broker's reads, pushes and repairs (rule E2)."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable

from millpond.wire.erasures import Covered, Erasing
from millpond_broker.core.metadata.image import Erasure


def erasing_by_log(erasures: Iterable[Erasure]) -> dict[tuple[bytes, int], Erasing]:
    """Return what these erasures remove from each log, by topic id and partition."""
    covered: defaultdict[tuple[bytes, int], list[Covered]] = defaultdict(list)
    trimmed_to: defaultdict[tuple[bytes, int], int] = defaultdict(int)
    for erasure in erasures:
        for log in erasure.logs:
            part = Covered(erasure.number, erasure.salt, erasure.digests, log.end, log.leader_epoch)
            covered[log.topic_id, log.partition].append(part)
        for log in erasure.trims:
            key = log.topic_id, log.partition
            trimmed_to[key] = max(trimmed_to[key], log.end)
    return {key: Erasing(tuple(covered[key]), trimmed_to[key]) for key in [*covered, *trimmed_to]}
