"""Where a queue's state was truncated, which voids the leases of records that the log has lost (rule Q1).

The log gives the offsets of lost records out again. A worker that still holds a lost record must not be taken
for the holder of the new record at its offset, or its acknowledgement would settle a job that never ran.

The coordinator (`machine`) stores the truncations. `lease_table` checks the leases that workers reclaim
against them.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from millpond.wire.ranges import OFFSET_MAX

TRUNCATIONS_MAX: Final = 32
"""The most truncations that are kept. While an old message is unsettled, each fail-over may add one, but no
lease outlasts this many fail-overs.
"""


class ProgressTruncation(NamedTuple):
    """The load with the number `load` has dropped the queue's state from `offset` on. What earlier loads
    leased at those offsets were other records, which the log has lost.
    """

    offset: int
    load: int


def with_truncation(
    truncations: Sequence[ProgressTruncation], new: ProgressTruncation, head: int
) -> tuple[ProgressTruncation, ...]:
    """Return the truncations that matter after a new one, in the order of offsets.

    `head`: all records before this offset are settled.
    """
    # The new truncation covers those from its offset on. Those before it matter only for unsettled records.
    earlier: list[ProgressTruncation] = []
    if head < new.offset:
        earlier = [truncation for truncation in truncations if truncation.offset < new.offset]
    return (*earlier, new)[-TRUNCATIONS_MAX:]


def void_from(truncations: Sequence[ProgressTruncation], load: int) -> int:
    """Return the offset from which the leases of this load are for records that the log has lost."""
    offsets = (truncation.offset for truncation in truncations if truncation.load > load)
    return min(offsets, default=OFFSET_MAX)
