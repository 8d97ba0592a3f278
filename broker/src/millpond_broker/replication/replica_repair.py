"""Decides what happens to a replica on this broker whose log is damaged or has failed (rules 15 and 40).

A replica with a damaged log leaves the ISR and the ELR, and `segment_repairer` repairs the log. The only
replica stays as it is. Requests to the controller are repeated until the metadata show the result.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

from millpond_broker.core.metadata.apply import PartitionImage, TopicImage
from millpond_broker.core.replication.isr import Member
from millpond_broker.observe.logs import event
from millpond_broker.replication.isr_requests import Requests
from millpond_broker.replication.log_tasks import Clear, LogWork, Open, Reopen, SkipMissing
from millpond_broker.replication.partition import Key, Partition
from millpond_broker.storage.log import Log
from millpond_broker.system import Clock

_log: Final = logging.getLogger(__name__)

REOPEN_SECONDS: Final = 1.0
"""The minimum time between two attempts to repair a log, apart from those of the upkeep. Otherwise, if the
disk fails every sync, leadership would move back and forth many times a second."""


class ReplicaRepair:
    """Decides whether a replica with a damaged or failed log resigns, reopens it, or starts over."""

    def __init__(
        self,
        broker_id: int,
        clock: Clock,
        *,
        work: LogWork,
        requests: Requests,
        me: Callable[[], Member | None],
        state_of: Callable[[Key], tuple[TopicImage, PartitionImage] | None],
    ) -> None:
        """`me` returns this start once it is registered, `state_of` a partition from the latest image."""
        self._broker_id = broker_id
        self._clock = clock
        self._work = work
        self._requests = requests
        self._me = me
        self._state_of = state_of

    def give_up_if_corrupt(self, partition: Partition, state: PartitionImage) -> bool:
        """Whether the log is damaged and other replicas exist, so that this one must not lead. It then leaves
        the ISR and the ELR (rule 15), which takes the partition offline if no other member is left. If it
        continued to lead, the other replicas would truncate records that they still have. Without other
        replicas it continues: the intact part is served, and nothing is appended.
        """
        log = partition.log
        me = self._broker_id
        if log is None or log.corruption is None or set(state.replicas) == {me}:
            return False
        has_seat = me in state.isr or me in state.elr
        if has_seat and not state.is_offline and self._me() is not None:
            self._requests.give_up(partition, leaves=True)
        return True

    def lead_again_if_repaired(
        self, partition: Partition, log: Log, state: PartitionImage, *, is_compared: bool
    ) -> None:
        """Request the leadership of a partition that went offline with this replica, if its log has been
        repaired. After an unclean stop or a loss of records, the controller compares the logs instead (rule
        50).
        """
        if is_compared and partition.damage.lost_in == state.leader_epoch:
            return
        is_trusted = log.corruption is None and log.failure is None and not state.unverified
        if is_trusted and self._is_last_and_repaired(partition, state):
            self._requests.lead_again(partition, state.partition_epoch)

    def _is_last_and_repaired(self, partition: Partition, state: PartitionImage) -> bool:
        is_repaired = partition.damage.repaired_at is not None and (
            partition.damage.missing is None or bool(state.unverified)
        )
        return is_repaired and state.is_offline and state.elr == (self._broker_id,)

    def skip_missing_records(self, partition: Partition, log: Log, state: PartitionImage) -> bool:
        """Skip the missing records if the leader's log lacks some that no replica can provide. Return whether
        that was scheduled.
        """
        is_only = set(state.replicas) == {self._broker_id}
        found = log.corruption
        if partition.damage.missing is None and not (
            is_only and found is not None and found.resumes_at is not None
        ):
            return False
        self._work.ask(partition, SkipMissing())
        return True

    def resign_if_files_missing(self, partition: Partition, state: PartitionImage) -> bool:
        """Whether the only replica leads and lacks files. It then resigns, and continues in its next
        epoch.
        """
        found = None if partition.log is None else partition.log.corruption
        if found is None or found.resumes_at is None or set(state.replicas) != {self._broker_id}:
            return False
        self._requests.give_up(partition, leaves=False)
        return True

    def gives_up(self, partition: Partition, state: PartitionImage) -> bool:
        """Leave the ISR and the ELR if they have other members, which hold the acknowledged records. Return
        whether there are such members.
        """
        me = self._broker_id
        seats = {*state.isr, *state.elr}
        if not seats - {me}:
            return False
        if me in seats and self._me() is not None:
            self._requests.give_up(partition, leaves=True)
        return True

    def handle_unreported_loss(self, partition: Partition, state: PartitionImage) -> bool:
        """Whether the log lost records after this broker had registered, while the ISR or the ELR relies on
        them (rule 15). The replica then takes no part until it has left both. The last member takes the
        partition offline, until the logs are compared (rule 50). If there are no other replicas, it goes on.
        """
        me = self._broker_id
        partition.damage.has_lost &= (me in state.isr or me in state.elr) and set(state.replicas) != {me}
        if partition.damage.has_lost and state.is_offline:
            partition.damage.has_lost = False
            partition.damage.lost_in = state.leader_epoch
        if not partition.damage.has_lost:
            return False
        if not self.gives_up(partition, state):
            event(_log, logging.ERROR, "lost_bytes_unreported", log=str(partition.name))
            self._requests.give_up(partition, leaves=True)
        return True

    def start_over(self, partition: Partition, log: Log, state: PartitionImage) -> None:
        """Empty a log that cannot be repaired, once the replica has left the ISR and the ELR (rule 15). The
        last member opens it anew instead, so that it is only damaged, and can be repaired.
        """
        me = self._broker_id
        assert partition.damage.corrupt_in is not None, "the log cannot be repaired"
        if me not in (*state.isr, *state.elr) and dict(state.floors).get(me, 0) > partition.damage.corrupt_in:
            self._work.ask(partition, Clear(log.log_start))
        elif {*state.isr, *state.elr} - {me}:
            self._requests.give_up(partition, leaves=True)
        elif log.corruption is not None and not partition.damage.is_gone:
            self._work.ask(partition, Open(log.options, is_anew=True))

    def reopen(self, partition: Partition) -> None:
        """Try to open a failed log again (rule 40). With flush=interval, acknowledged records may be lost
        beyond the durable end, so the replica leaves the ISR and the ELR first; the last member stays in
        them, and offline.
        """
        found = self._state_of(partition.key)
        seats = () if found is None else (*found[1].isr, *found[1].elr)
        if partition.options.waits_for_sync or partition.damage.is_gone or self._broker_id not in seats:
            now = self._clock.monotonic()
            if now - partition.damage.reopened_at > REOPEN_SECONDS:  # otherwise the upkeep will try again
                partition.damage.reopened_at = now
                self._work.ask(partition, Reopen())
        else:
            self._requests.give_up(partition, leaves=True)

    def has_led_in_this_epoch(self, partition: Partition) -> bool:
        """Whether this replica has led in the current leader epoch, so that its log must not be truncated
        before the next one (rule 12).
        """
        found = self._state_of(partition.key)
        if found is None or found[1].leader != self._broker_id:
            return False
        return partition.last_epoch == found[1].leader_epoch
