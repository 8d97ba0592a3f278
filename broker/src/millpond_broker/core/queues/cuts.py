"""Where a queue's state was cut, which voids the leases of records that the log has lost (rule Q1).

The log gives the offsets of lost records out again. A worker that still holds a lost record must not be taken
for the holder of the new record at its offset, or its acknowledgement would settle a job that never ran.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from millpond.wire.ranges import OFFSET_MAX

CUTS_MAX: Final = 32
"""Each fail-over may add one while an old message is unsettled. No lease outlasts that many."""


class Cut(NamedTuple):
    """This load has dropped the state from `offset` on. Earlier loads leased other records there."""

    offset: int
    load: int


def with_cut(cuts: Sequence[Cut], new: Cut, head: int) -> tuple[Cut, ...]:
    """Return the cuts after a new one, in the order of offsets. `head`: all before it is settled."""
    earlier = [cut for cut in cuts if cut.offset < new.offset] if head < new.offset else []
    return (*earlier, new)[-CUTS_MAX:]


def void_from(cuts: Sequence[Cut], load: int) -> int:
    """Return the offset from which the leases of this load are for records that the log has lost."""
    return min((cut.offset for cut in cuts if cut.load > load), default=OFFSET_MAX)
