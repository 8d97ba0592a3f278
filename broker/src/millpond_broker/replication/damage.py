"""What is known about the damage and the losses of one replica, beyond what its open log knows.

A repair closes a `Log` and opens another, so these facts stay with the `Partition`, as its `damage`.
`log_tasks` and `segment_repairer` record them, `replica_repair` decides from them, and `health_monitor` and
`gaps` show the losses.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any

from millpond_broker.core.replication.leader import Leader
from millpond_broker.storage.inventory import LostRange
from millpond_broker.storage.missing import Missing


@dataclass(slots=True)
class ReplicaDamage:
    """The state of one replica's repair. The defaults describe a replica that was always intact."""

    has_lost: bool = False
    """The log lost records when it was opened, after this broker had registered. So the registration has not
    reported the loss, and the ISR or the ELR may still rely on those records (rule 15).
    """
    lost_in: int | None = None
    """The leader epoch in which the partition was offline after such an unreported loss."""
    missing: Missing | None = None
    """The records that are missing in the log, until they are copied from another replica or given up."""
    lost_records: tuple[LostRange, ...] = ()
    """Records that no replica has any more. They are listed until an administrator trims past them."""
    loss_accepted_by: Leader[Any] | None = None
    """The leadership in which an administrator accepted what an internal log has lost (rule H6)."""
    is_gone: bool = False
    """Files of the open log were removed. The log is opened again once this replica has left the ISR and the
    ELR.
    """
    corrupt_in: int | None = None
    """The partition epoch in which the log proved so damaged that it can neither be truncated nor opened."""
    repaired_at: int | None = None
    """The offset of the damage that was repaired last (rule 48)."""
    reopened_at: float = -math.inf
    """The monotonic time of the last attempt to open the failed log again."""

    def forget_losses_before(self, offset: int) -> None:
        """Stop listing the lost ranges that end at or before this offset, to which the log was trimmed."""
        self.lost_records = tuple(lost for lost in self.lost_records if lost.next_offset > offset)
