"""Decides what happens to a replica on this broker whose log is damaged or has failed (rules 15 and 40).

A log is *damaged* if stored records are corrupt or missing, and has *failed* if a write or a sync has. While
the ISR or the ELR relies on a replica, that replica must keep what it has acknowledged. So a damaged replica
first leaves both, and only then may lose records. A partition's only replica stays as it is.

This module only decides. `isr_requests` asks the controller until the metadata show the result, `log_tasks`
works on the log, and `segment_repairer` fetches intact batches.
"""

from __future__ import annotations

import logging
from dataclasses import replace
from typing import Final

from millpond.wire.errors import MillpondError
from millpond_broker.core.metadata.image import PartitionImage
from millpond_broker.observe.logs import event
from millpond_broker.replication.isr_requests import Requests
from millpond_broker.replication.log_tasks import Clear, LogWork, Open, Reopen, SkipMissing
from millpond_broker.replication.metadata_view import MetadataView
from millpond_broker.replication.partition import Partition
from millpond_broker.storage.log import Log
from millpond_broker.system import Clock

_log: Final = logging.getLogger(__name__)

REOPEN_SECONDS: Final = 1.0
"""The minimum time between two attempts to reopen a failed log. Without it, a disk that fails every sync
would move the leadership back and forth many times a second."""


class ReplicaRepair:
    """Decides whether a replica with a damaged or failed log resigns, reopens the log, or starts over."""

    def __init__(self, view: MetadataView, clock: Clock, *, work: LogWork, requests: Requests) -> None:
        self._view = view
        self._clock = clock
        self._work = work
        self._requests = requests

    # --- damaged logs ---------------------------------------------------------------------------------

    def resign_if_damaged(self, partition: Partition) -> bool:
        """Handle damage that a leader has found in its log. Return whether the leader resigns."""
        state = self._view.state_of(partition.key)
        if state is None:
            return False
        return self.give_up_if_corrupt(partition, state) or self._resign_if_files_missing(partition, state)

    def give_up_if_corrupt(self, partition: Partition, state: PartitionImage) -> bool:
        """Return whether this replica must not lead, because its log is damaged and other replicas exist.

        It then leaves the ISR and the ELR (rule 15), which takes the partition offline if no other member is
        left. If it continued to lead, the other replicas would truncate records that they still have. A
        partition's only replica does continue: it serves the intact part, and appends nothing.
        """
        log = partition.log
        if log is None or log.corruption is None:
            return False
        if self._view.is_only_replica(state):
            return False
        is_relied_on = self._view.is_in_isr_or_elr(state) and not state.is_offline
        if is_relied_on and self._view.is_registered:
            self._requests.give_up(partition, leaves=True)
        return True

    def _resign_if_files_missing(self, partition: Partition, state: PartitionImage) -> bool:
        """Resign if the only replica lacks files, and return whether it does. In its next leader epoch, it
        skips their records.
        """
        if partition.log is None or not self._only_replica_lacks_files(partition.log, state):
            return False
        self._requests.give_up(partition, leaves=False)
        return True

    def skip_missing_records(self, partition: Partition, log: Log, state: PartitionImage) -> bool:
        """Have a replica that is about to lead skip the records that its log lacks, since no other replica
        can provide them. Return whether that operation was scheduled.
        """
        if partition.damage.missing is None and not self._only_replica_lacks_files(log, state):
            return False
        self._work.ask(partition, SkipMissing())
        return True

    def _only_replica_lacks_files(self, log: Log, state: PartitionImage) -> bool:
        lacks_files = log.corruption is not None and log.corruption.resumes_at is not None
        return lacks_files and self._view.is_only_replica(state)

    def lead_again_if_repaired(
        self, partition: Partition, log: Log, state: PartitionImage, *, is_compared: bool
    ) -> None:
        """Request the leadership of a partition that went offline with this replica, if its log has been
        repaired (rule 48).

        After an unclean stop or a loss of records, the controller compares the logs instead (rule 50).
        `is_compared` says whether it is doing so.
        """
        damage = partition.damage
        if is_compared and damage.lost_in == state.leader_epoch:
            return
        is_intact = log.corruption is None and log.failure is None
        if not is_intact or state.unverified:
            return
        is_repaired = damage.repaired_at is not None and damage.missing is None
        is_last_eligible = state.is_offline and state.elr == (self._view.broker_id,)
        if is_repaired and is_last_eligible:
            self._requests.lead_again(partition, state.partition_epoch)

    def start_over(self, partition: Partition, log: Log, state: PartitionImage) -> None:
        """Empty a log that can neither be truncated nor opened, once the replica has left the ISR and the ELR
        (rule 15). Their last member opens its log anew instead: that log is then only damaged, and can be
        repaired.
        """
        corrupt_in = partition.damage.corrupt_in
        assert corrupt_in is not None, "the log cannot be repaired"
        # The floor shows that the metadata have noted this loss, and not only an earlier one.
        has_left = not self._view.is_in_isr_or_elr(state) and self._view.floor_in(state) > corrupt_in
        if has_left:
            self._work.ask(partition, Clear(log.log_start))
        elif self._has_other_members(state):
            self._requests.give_up(partition, leaves=True)
        elif log.corruption is not None and not partition.damage.is_gone:
            self._work.ask(partition, Open(log.options, is_anew=True))

    # --- lost records ---------------------------------------------------------------------------------

    def leave_if_others_remain(self, partition: Partition, state: PartitionImage) -> bool:
        """Leave the ISR and the ELR if they have other members, which hold the acknowledged records. Return
        whether there are such members.
        """
        if not self._has_other_members(state):
            return False
        if self._view.is_in_isr_or_elr(state) and self._view.is_registered:
            self._requests.give_up(partition, leaves=True)
        return True

    def _has_other_members(self, state: PartitionImage) -> bool:
        """Whether another broker is in the ISR or the ELR."""
        return any(member != self._view.broker_id for member in (*state.isr, *state.elr))

    def handle_unreported_loss(self, partition: Partition, state: PartitionImage) -> bool:
        """Return whether the replica has to stand by, because its log lost records after this broker had
        registered, and the ISR or the ELR still relies on those records (rule 15).

        The replica then asks to leave both. If it is their last member, that takes the partition offline
        until the logs are compared (rule 50). A partition's only replica goes on.
        """
        damage = partition.damage
        if not damage.has_lost:
            return False
        if not self._view.is_in_isr_or_elr(state) or self._view.is_only_replica(state):
            damage.has_lost = False
            return False
        if state.is_offline:
            damage.has_lost = False
            damage.lost_in = state.leader_epoch
            return False
        if not self.leave_if_others_remain(partition, state):
            event(_log, logging.ERROR, "lost_bytes_unreported", log=str(partition.name))
            self._requests.give_up(partition, leaves=True)
        return True

    def note_loss_reported(self, partition: Partition, log: Log, *, is_copied: bool = False) -> None:
        """Record in a log that the controller knows of its loss, so that the next start does not report the
        loss again. `is_copied` says that the lost records will be copied from the leader.
        """
        log.options = replace(log.options, postpones_files=True)
        try:
            log.note_loss_reported(is_copied=is_copied)
        except MillpondError as error:  # the next start reports the loss again, which does no harm
            event(_log, logging.WARNING, "no_checkpoint", log=str(partition.name), error=str(error))

    # --- failed logs ----------------------------------------------------------------------------------

    def reopen(self, partition: Partition) -> None:
        """Try to open a failed log again, which cuts it to its durable end (rule 40).

        With flush=interval, that cut may remove acknowledged records, so the replica leaves the ISR and the
        ELR first. Their last member stays in them, and offline.
        """
        damage = partition.damage
        state = self._view.state_of(partition.key)
        is_relied_on = state is not None and self._view.is_in_isr_or_elr(state)
        may_lose_acknowledged = is_relied_on and not partition.options.waits_for_sync
        if may_lose_acknowledged and not damage.is_gone:
            self._requests.give_up(partition, leaves=True)
            return
        now = self._clock.monotonic()
        if now - damage.reopened_at > REOPEN_SECONDS:  # otherwise log maintenance will try again
            damage.reopened_at = now
            self._work.ask(partition, Reopen())

    def has_led_in_this_epoch(self, partition: Partition) -> bool:
        """Whether this replica has led in the current leader epoch, so that its log must not be truncated
        before the next one (rule 12).
        """
        state = self._view.state_of(partition.key)
        if state is None or state.leader != self._view.broker_id:
            return False
        return partition.last_epoch == state.leader_epoch
