"""Where a queue's state was truncated, which voids the leases of records that the log has lost (rule Q1).

The log gives the offsets of lost records out again. A worker that still holds a lost record must not be taken
for the holder of the new record at its offset, or its acknowledgement would settle a job that never ran.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from millpond.wire.ranges import OFFSET_MAX

TRUNCATIONS_MAX: Final = 32
"""Each fail-over may add one while an old message is unsettled. No lease outlasts that many."""


class ProgressTruncation(NamedTuple):
    """This load has dropped the state from `offset` on. Earlier loads leased other records there."""

    offset: int
    load: int


def with_truncation(
    truncations: Sequence[ProgressTruncation], new: ProgressTruncation, head: int
) -> tuple[ProgressTruncation, ...]:
    """Return the truncations after a new one, in the order of offsets. `head`: all before it is settled."""
    earlier = [each for each in truncations if each.offset < new.offset] if head < new.offset else []
    return (*earlier, new)[-TRUNCATIONS_MAX:]


def void_from(truncations: Sequence[ProgressTruncation], load: int) -> int:
    """Return the offset from which the leases of this load are for records that the log has lost."""
    return min((each.offset for each in truncations if each.load > load), default=OFFSET_MAX)
