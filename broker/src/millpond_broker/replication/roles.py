"""Gives one replica the role that the metadata assigns to it: it leads, follows, or stands by.

A replica takes a role only with a log that is open and fit for it. Otherwise it stands by, and the operation
or repair that its log needs is started. When that ends, the role is assigned again. A replica leads each
leader epoch at most once (rule 12).

Call it only once this start of the broker is registered.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import partial

from millpond.wire.errors import CorruptBatch, NotLeader
from millpond_broker.core.cluster.comparison import LogReport
from millpond_broker.core.metadata.image import PartitionImage, TopicImage
from millpond_broker.core.metadata.partition_transitions import are_logs_wanted
from millpond_broker.core.replication.doubt import predates_doubt
from millpond_broker.core.replication.follower import Follower
from millpond_broker.core.replication.isr import CommittedPartitionState
from millpond_broker.core.replication.leader import LeaderEpochConfig
from millpond_broker.replication.disk_stalls import DiskStalls
from millpond_broker.replication.follower import FollowerCallbacks, Following
from millpond_broker.replication.follower_stream import StreamsToLeaders, StreamToLeader
from millpond_broker.replication.full_disk import FullDisk
from millpond_broker.replication.group_sync import Syncer
from millpond_broker.replication.isr_requests import Requests
from millpond_broker.replication.last_copies import known_in
from millpond_broker.replication.log_tasks import Clear, LogWork, Open, Truncate
from millpond_broker.replication.metadata_view import MetadataView
from millpond_broker.replication.partition import Partition, State
from millpond_broker.replication.producer_state_fetcher import ProducerStateFetcher
from millpond_broker.replication.recovered import ComparedLog
from millpond_broker.replication.replica_repair import ReplicaRepair
from millpond_broker.replication.segment_repairer import SegmentRepairer
from millpond_broker.storage.log import Log
from millpond_broker.storage.options import log_options_of


def stand_by(partition: Partition, state: PartitionImage) -> None:
    """End a replica's role, if it has one. Its callers are referred to the leader in `state`."""
    if partition.state in (State.LEADING, State.FOLLOWING):
        partition.stand_by(not_leader(partition, state))


def keeps_role(partition: Partition, state: PartitionImage) -> bool:
    """Whether a replica already leads or follows in the leader epoch of `state`."""
    if partition.following is not None:
        return state.leader is not None and partition.following.leader_epoch == state.leader_epoch
    if partition.leader is None:
        return False
    return state.leader is not None and partition.last_epoch == state.leader_epoch


def not_leader(partition: Partition, state: PartitionImage) -> NotLeader:
    """Return the error that refers a caller to the leader in `state`."""
    topic, number = partition.name
    return NotLeader(topic=topic, partition=number, leader=state.leader)


class Roles:
    """Assigns the roles of this broker's replicas."""

    def __init__(
        self,
        view: MetadataView,
        *,
        work: LogWork,
        syncer: Syncer,
        requests: Requests,
        leaders: StreamsToLeaders,
        repair: ReplicaRepair,
        segment_repairer: SegmentRepairer,
        producer_state_fetcher: ProducerStateFetcher,
        full_disk: FullDisk,
        stalls: DiskStalls,
    ) -> None:
        self._view = view
        self._work = work
        self._syncer = syncer
        self._requests = requests
        self._leaders = leaders
        self._repair = repair
        self._segment_repairer = segment_repairer
        self._producer_state_fetcher = producer_state_fetcher
        self._full_disk = full_disk
        self._stalls = stalls
        # The replicas whose logs the controller wants to compare before an election (rules 50 and 51).
        self._compared: dict[Partition, ComparedLog] = {}
        # The ids of the brokers that leaders avoid (rule 54), as in `CommittedPartitionState`.
        self._slow: frozenset[int] = frozenset()
        self._unhealthy: frozenset[int] = frozenset()

    def assign(self, partition: Partition, topic: TopicImage, state: PartitionImage) -> None:
        """Give a replica its role in `state`, or start what its log needs first."""
        partition.floor = max(partition.floor, self._view.floor_in(state))
        self._note_whether_compared(partition, topic, state)
        if self._work.is_due(partition):
            # The replica can at most keep its role until the operation on its log has ended. A follower may
            # itself have asked for that operation.
            following = partition.following
            if following is None or following.leader_epoch != state.leader_epoch:
                stand_by(partition, state)
            return
        log = partition.log
        if log is None:
            self._work.ask(partition, Open(log_options_of(topic.config, topic.name)))
        elif partition.damage.corrupt_in is not None:
            stand_by(partition, state)
            self._repair.start_over(partition, log, state)
        elif self._waits_for_segment_repair(partition, log, state):
            stand_by(partition, state)
            self._repair.give_up_if_corrupt(partition, state)
        elif self._repair.handle_unreported_loss(partition, state):
            stand_by(partition, state)
        elif state.leader == self._view.broker_id:
            self._lead(partition, log, topic, state)
        elif state.leader is not None and not self._full_disk.is_out(partition):
            self._follow(partition, log, state)
        else:  # nobody leads, or this replica stays out because it could not write
            stand_by(partition, state)
            self._repair.give_up_if_corrupt(partition, state)
            is_compared = partition in self._compared
            self._repair.lead_again_if_repaired(partition, log, state, is_compared=is_compared)

    def _waits_for_segment_repair(self, partition: Partition, log: Log, state: PartitionImage) -> bool:
        """Start the repair of a damaged log, if there can be one (rule 48). Return whether the replica has
        to stand by for it.
        """
        if log.corruption is None or log.failure is not None:
            return False
        if self._view.is_only_replica(state):
            # No other replica has the batches, so a repair can only give them up. An administrator has to
            # ask for that (rule 52).
            if not self._segment_repairer.may_give_up(partition):
                return False
            if partition.leader is not None:
                self._requests.give_up(partition, leaves=False)  # it leads again in the next epoch (rule 12)
        has_other_leader = state.leader not in (None, self._view.broker_id)
        return self._segment_repairer.takes(partition, log, can_copy=has_other_leader)

    # --- leading --------------------------------------------------------------------------------------

    def _lead(self, partition: Partition, log: Log, topic: TopicImage, state: PartitionImage) -> None:
        committed = self._committed(topic, state)
        if partition.leader is not None and partition.last_epoch == state.leader_epoch:
            partition.committed(committed)
            return
        if partition.last_epoch >= state.leader_epoch:
            return  # the log failed in this epoch, and the replica has resigned (rule 12)
        if self._repair.give_up_if_corrupt(partition, state):
            stand_by(partition, state)
            return
        if log.failure is not None:
            stand_by(partition, state)
            self._repair.reopen(partition)
            return
        stand_by(partition, state)
        if self._repair.skip_missing_records(partition, log, state):
            return
        if log.durable_end < log.log_start:
            partition.fail(CorruptBatch(reason="no record after the log start is intact", offset=None))
            return
        me = self._view.me()
        assert me is not None, "only a registered broker leads"
        config = LeaderEpochConfig(
            topic=partition.name.topic,
            partition=partition.name.partition,
            broker_id=me.broker_id,
            broker_epoch=me.broker_epoch,
            leader_epoch=state.leader_epoch,
            waits_for_sync=partition.options.waits_for_sync,
            committed=committed,
        )
        partition.lead(log, config)

    def _committed(self, topic: TopicImage, state: PartitionImage) -> CommittedPartitionState:
        return CommittedPartitionState.of(topic, state, self._view.image, self._slow, self._unhealthy)

    def avoid(self, slow: frozenset[int], unhealthy: frozenset[int], partitions: Iterable[Partition]) -> None:
        """Tell the leaders among `partitions`, and all later ones, which brokers have slow disks, and which
        are too unhealthy to replace those (rule 54).
        """
        if slow == self._slow and unhealthy == self._unhealthy:
            return
        self._slow = slow
        self._unhealthy = unhealthy
        led_here = [partition for partition in partitions if partition.leader is not None]
        for partition in led_here:
            state = self._view.state_of(partition.key)
            if state is not None:
                partition.committed(self._committed(self._view.topic_of(partition.key), state))

    # --- following ------------------------------------------------------------------------------------

    def _follow(self, partition: Partition, log: Log, state: PartitionImage) -> None:
        me = self._view.me()
        assert me is not None, "only a registered broker follows"
        assert state.leader is not None, "there is a leader to follow"
        following = partition.following
        if following is not None and following.leader_epoch == state.leader_epoch:
            self._keep_following(partition, following, log, state)
            return
        error = not_leader(partition, state)
        stand_by(partition, state)
        if partition.damage.missing is not None:  # the loss was reported, and the leader has the records
            partition.damage.missing = None
            self._repair.note_loss_reported(partition, log, is_copied=True)
        if log.failure is not None:
            self._repair.reopen(partition)
            return
        known_in_epoch = known_in(partition, log)
        machine = Follower(
            me,
            state.leader_epoch,
            log.position(),
            max(log.log_start, partition.known_high_watermark),
            waits_for_sync=partition.options.waits_for_sync,
            partition_epoch=state.partition_epoch,
            may_cut_committed=predates_doubt(known_in_epoch, state.recovering_epoch),
            last_session=self._leaders.last_session,
        )
        stream = self._leaders.stream_to(state.leader)
        following = Following(partition, machine, self._callbacks(partition, stream), known_in=known_in_epoch)
        partition.follow(following, error)
        self._stalls.withdraw_if_stalled(partition)
        if log.corruption is not None:
            following.log_corrupt()
        stream.add(partition.key, following)  # last, since it may send the position immediately

    def _keep_following(
        self, partition: Partition, following: Following, log: Log, state: PartitionImage
    ) -> None:
        """Pass newer metadata of the same leader epoch to a follower."""
        view = self._view
        following.saw(state.partition_epoch, view.floor_in(state), is_member=view.is_in_isr_or_elr(state))
        following.check_leader(is_eligible=view.broker_id in state.elr)
        if log.corruption is not None and not self._work.is_due(partition):
            following.log_corrupt()

    def _callbacks(self, partition: Partition, stream: StreamToLeader) -> FollowerCallbacks:
        return FollowerCallbacks(
            request_sync=partial(self._syncer.request, partition),
            request_writes=partial(self._work.background_writer.request, partition, is_awaited=True),
            truncate=lambda offset, sets_aside: self._work.ask(partition, Truncate(offset, sets_aside)),
            clear=lambda offset, sets_aside: self._work.ask(partition, Clear(offset, sets_aside)),
            cannot_write=partial(self._full_disk.cannot_write, partition),
            leave_isr=partial(self._requests.give_up, partition, leaves=True),
            on_served=lambda log, answer: self._producer_state_fetcher.served(partition, log, answer),
            push_again=partial(stream.push_again, partition.key),
            on_end=partial(self._leaders.unfollow, stream, partition.key),
        )

    # --- logs that the controller compares (rule 50) --------------------------------------------------

    def _note_whether_compared(self, partition: Partition, topic: TopicImage, state: PartitionImage) -> None:
        is_wanted = are_logs_wanted(state, topic.min_insync_of(len(state.replicas)))
        if is_wanted:
            self._compared[partition] = ComparedLog(partition, state.partition_epoch)
        else:
            self._compared.pop(partition, None)

    def log_reports(self) -> Iterator[LogReport]:
        """Describe the logs that the controller wants to compare, except those that are about to change."""
        for partition, compared in self._compared.items():
            if self._work.is_due(partition):
                continue
            report = compared.report()
            if report is not None:
                yield report

    def forget(self, partition: Partition) -> None:
        """Stop reporting the log of a replica that was deleted."""
        self._compared.pop(partition, None)
