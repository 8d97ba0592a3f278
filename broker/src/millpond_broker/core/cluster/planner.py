"""Decides what the controller does next: a pure function of the image, the live brokers, and the time.

`plan` returns the changes that are due now; for administrative requests, see `admin_requests`.
`core.metadata.apply` accepts the commands as long as the image has not changed. Otherwise it rejects those
whose epochs are outdated (rule 12).

The controller runs `plan` in a loop, and proposes its commands.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple, TypeVar

from millpond.wire.feature_levels import (
    FEATURE_LEVEL,
    PREVIOUS_LEVEL,
)
from millpond_broker.core.cluster.clocks import agree
from millpond_broker.core.cluster.comparison import LogReport, can_relieve, is_complete, longest_log
from millpond_broker.core.cluster.sessions import BrokerSession, time_of, time_to_store
from millpond_broker.core.metadata.apply import (
    BrokerImage,
    BrokerState,
    MetadataImage,
    PartitionImage,
    TopicImage,
)
from millpond_broker.core.metadata.brokers import why_not_raise
from millpond_broker.core.metadata.commands import (
    BrokerStart,
    Command,
    Election,
    ElectionKind,
    ElectLeaders,
    FenceBroker,
    FinishReassignments,
    PartitionSeen,
    RaiseFeatureLevel,
    SetAgreedTime,
    StopBroker,
    UnfenceBroker,
)
from millpond_broker.core.metadata.partition_transitions import (
    next_leader,
    trusted_members,
    why_not_finish_reassignment,
)
from millpond_broker.core.metadata.replicas import recovery_candidates, running
from millpond_broker.core.metadata.topic_changes import tally
from millpond_broker.core.metadata.topics import EPOCH_MAX

CHANGES_MAX: Final = 500
"""The number of partition changes in one command. A voter sends no heartbeats while it applies a command."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PlanOptions:
    """How long the controller waits, and how much it changes at a time. Times are in ms."""

    cut_grace_ms: int = 30_000
    """How long to wait for absent replicas if the others have lost records, or have stopped uncleanly: an
    absent one may have more (rules 15 and 50).
    """
    compare_after_ms: int = 3000
    """How long to wait for the logs of replicas that are needed only if several disks have lost records."""
    rebalance_after_ms: int = 10_000
    """How long a preferred leader must have been running before it gets its partitions back."""
    clocks_grace_ms: int = 10_000
    """How long a broker waits for others to compare its clock with, before it may lead anyway."""
    rebalance_max: int = 500
    """How many leaderships may move at a time only for balance, since each move interrupts producers for a
    moment."""
    lifts: bool = False
    """Whether this broker has started on data from below the previous release's level (rule 74)."""


def plan(
    image: MetadataImage,
    live: Mapping[int, BrokerSession],
    now_ms: int,
    options: PlanOptions | None = None,
) -> list[Command]:
    """Return the commands to propose now, in order. `live` has the open sessions by broker id
    (`Sessions.open`), and `now_ms` is the time of their clock. All commands can be applied to this image, and
    each of them changes something.

    Changes of brokers are returned first and alone, because all other decisions depend on the image that
    results.
    """
    options = options or PlanOptions()
    if image.cluster_id is None:
        return []
    if options.lifts and image.feature_level < PREVIOUS_LEVEL:
        return _lift(image)
    unfences = _plan_unfencing(image, live, now_ms, options)
    if broker_changes := [*_plan_fencing(image, live), *unfences, *_plan_stops(image)]:
        return broker_changes
    elections, finishes = _plan_partition_changes(_PlanInput(image, live, running(image), now_ms, options))
    time_ms = time_to_store(live, image, now_ms)
    commands = _raise_feature_level(image, live)
    commands += map(ElectLeaders, _chunks(elections))
    commands += map(FinishReassignments, _chunks(finishes))
    if time_ms is not None:
        commands.append(SetAgreedTime(time_ms))
    return commands


Item = TypeVar("Item")


def _chunks(items: Sequence[Item]) -> Iterator[tuple[Item, ...]]:
    return (tuple(items[start : start + CHANGES_MAX]) for start in range(0, len(items), CHANGES_MAX))


# --- brokers (rules 12 and 39) ---------------------------------------------------------------------------


def _raise_feature_level(image: MetadataImage, live: Mapping[int, BrokerSession]) -> list[Command]:
    """Raise the feature level once all brokers have reported that they support the next one."""
    level = image.feature_level + 1
    supporters = tuple(
        BrokerStart(broker_id, session.broker_epoch)
        for broker_id, session in sorted(live.items())
        if session.feature_level >= level
    )
    command = RaiseFeatureLevel(level, supporters)
    if level > FEATURE_LEVEL or why_not_raise(image, command):
        return []
    # A voter that is down would not record the level, and may return with an older version (rule 74).
    if image.voters.keys() - {each.broker_id for each in supporters}:
        return []
    return [command]


def _lift(image: MetadataImage) -> list[Command]:
    """Raise older metadata to the latest level, without waiting for any broker. Those of older versions
    cannot connect to this one.
    """
    epochs = dict.fromkeys(image.voters, 0) | {key: broker.epoch for key, broker in image.brokers.items()}
    everybody = tuple(BrokerStart(*each) for each in sorted(epochs.items()))
    return [RaiseFeatureLevel(level + 1, everybody) for level in range(image.feature_level, FEATURE_LEVEL)]


def _plan_fencing(image: MetadataImage, live: Mapping[int, BrokerSession]) -> list[Command]:
    """Fence the brokers that have no open session.

    That includes newly registered brokers, although they are fenced already. The command marks them as lost,
    since their reports of losses count only while they are alive (see `BrokerImage.is_lost`).
    """
    return [
        FenceBroker(broker.broker_id, broker.epoch)
        for broker in image.brokers.values()
        if not broker.is_lost and _current_session(broker, live) is None
    ]


def _plan_unfencing(
    image: MetadataImage, live: Mapping[int, BrokerSession], now_ms: int, options: PlanOptions
) -> list[Command]:
    """Unfence the live brokers that have caught up, and use the cluster's time (rule 45).

    A broker has caught up once it has the metadata up to its fencing, and so knows what it no longer leads.
    """
    time = time_of(live, image, now_ms)

    def uses_cluster_time(session: BrokerSession) -> bool:
        if time is None or session.clock is None:
            return True  # no clocks are compared
        is_compared = time.is_confirmed or now_ms - session.opened_at_ms >= options.clocks_grace_ms
        return is_compared and agree(session.clock.later(now_ms).used_ms, time.now_ms)

    commands: list[Command] = []
    for broker in image.brokers.values():
        if broker.state is not BrokerState.FENCED:
            continue
        session = _current_session(broker, live)
        if session is None or not session.is_heard:
            continue
        has_caught_up = session.applied_index >= broker.since
        if has_caught_up and uses_cluster_time(session):
            commands.append(UnfenceBroker(broker.broker_id, broker.epoch))
    return commands


def _current_session(broker: BrokerImage, live: Mapping[int, BrokerSession]) -> BrokerSession | None:
    """Return the open session of this incarnation of the broker, or None."""
    session = live.get(broker.broker_id)
    return session if session is not None and session.broker_epoch == broker.epoch else None


def _plan_stops(image: MetadataImage) -> list[Command]:
    """Return another `StopBroker` for each stopping broker that stayed in an ISR as its last member, once a
    running broker has joined that ISR.
    """
    stopping = {key for key, broker in image.brokers.items() if broker.state is BrokerState.STOPPING}
    if not stopping:
        return []
    alive = running(image)
    can_go = set()
    for topic in image.topics.values():
        for partition in topic.partitions:
            if any(member in alive for member in partition.isr):
                can_go.update(stopping.intersection(partition.isr))
    return [StopBroker(key, image.brokers[key].epoch) for key in sorted(can_go)]


# --- partitions (rules 14 and 15) ------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class _PlanInput:
    """The input for decisions on partitions. `alive` has the brokers that may lead."""

    image: MetadataImage
    live: Mapping[int, BrokerSession]
    alive: frozenset[int]
    now_ms: int
    options: PlanOptions


class _Choice(NamedTuple):
    """The replica that is to lead a partition, and the kind of leader election."""

    leader: int
    kind: ElectionKind


def _plan_partition_changes(inputs: _PlanInput) -> tuple[list[Election], list[PartitionSeen]]:
    """Return the leader elections to hold and the reassignments to finish: at most one per partition."""
    changes = _PartitionChanges(inputs)
    if changes.has_brokers_to_avoid or tally(inputs.image).unsettled:
        for topic in inputs.image.topics.values():
            for number, partition in enumerate(topic.partitions):
                changes.consider(topic, number, partition)
    return changes.elections, changes.finishes


class _PartitionChanges:
    """Collects leader elections and finished reassignments in one pass over the partitions."""

    def __init__(self, inputs: _PlanInput) -> None:
        self.elections: list[Election] = []
        self.finishes: list[PartitionSeen] = []
        self._inputs = inputs
        self._wrong_clock = _brokers_with_wrong_clocks(inputs)
        unreached = {other for broker_id in inputs.alive for other in inputs.live[broker_id].unreached}
        self._unreached = unreached & inputs.alive
        """The running brokers to which some follower cannot connect."""
        self._slow = _brokers_with_slow_disks(inputs)
        self._able = inputs.alive - self._wrong_clock - self._unreached
        """The brokers that may relieve a leader whose clock is wrong."""
        self._healthy = self._able - self._slow
        """The brokers that may relieve a leader whose disk is slow."""
        settled_at_ms = inputs.now_ms - inputs.options.rebalance_after_ms
        self._settled = {
            broker_id for broker_id in self._healthy if inputs.live[broker_id].opened_at_ms <= settled_at_ms
        }
        """The brokers that may get back the partitions that prefer them."""
        self._moves_left = inputs.options.rebalance_max
        """How many more leaders may be replaced without urgent need."""

    @property
    def has_brokers_to_avoid(self) -> bool:
        """Whether a partition may need another leader although its preferred one leads."""
        return any((self._wrong_clock, self._unreached, self._slow))

    def consider(self, topic: TopicImage, number: int, partition: PartitionImage) -> None:
        """Add the most urgent change that is possible for this partition, if there is one."""
        if max(partition.leader_epoch, partition.partition_epoch) >= EPOCH_MAX:
            return
        leader = partition.leader
        if leader is None:
            if choice := _choose_leader(self._inputs, topic, number):
                self._elect(topic, number, choice)
            return
        if leader in self._unreached:
            choice = _choose_relief(self._inputs, topic, number)
            if choice is not None:
                self._elect(topic, number, choice)
                return
        if leader in self._wrong_clock:
            successor = next_leader(partition, self._able)
            if successor is not None:
                self._elect(topic, number, _Choice(successor, ElectionKind.RELIEVING))
                return
        if leader in self._slow and self._moves_left:
            successor = next_leader(partition, self._healthy)
            if successor is not None:
                self._moves_left -= 1
                self._elect(topic, number, _Choice(successor, ElectionKind.RELIEVING))
                return
        if partition.adding or partition.removing:
            if _may_finish(self._inputs.image, topic, partition):
                self.finishes.append(PartitionSeen(topic.topic_id, number, partition.partition_epoch))
        elif self._moves_left and _can_elect_preferred_leader(partition, self._settled):
            self._moves_left -= 1
            self._elect(topic, number, _Choice(partition.replicas[0], ElectionKind.PREFERRED))

    def _elect(self, topic: TopicImage, number: int, choice: _Choice) -> None:
        partition_epoch = topic.partitions[number].partition_epoch
        self.elections.append(Election(topic.topic_id, number, choice.leader, partition_epoch, choice.kind))


def _may_finish(image: MetadataImage, topic: TopicImage, partition: PartitionImage) -> bool:
    """Whether a reassignment can be finished now."""
    if image.balancing.guards_moves:
        # Balancing drops a replica that is in sync only if all that stay are in sync (rule 55).
        isr = set(partition.isr)
        drops_replica_in_sync = not isr.isdisjoint(partition.removing)
        if drops_replica_in_sync and not isr.issuperset(partition.target):
            return False
    return why_not_finish_reassignment(partition, topic.min_insync_of(len(partition.target))) is None


def _brokers_with_wrong_clocks(inputs: _PlanInput) -> set[int]:
    """Return the brokers with wrong clocks, which lead only if no other replica is in sync (rule 45)."""
    return {key for key, session in inputs.live.items() if session.clock is not None and session.clock.is_off}


def _brokers_with_slow_disks(inputs: _PlanInput) -> set[int]:
    """Return the brokers with slow disks, which lead only if no healthy replica is in sync (rule 54)."""
    return {key for key, session in inputs.live.items() if session.is_slow}


def _can_elect_preferred_leader(partition: PartitionImage, settled: Container[int]) -> bool:
    """Whether the preferred leader could lead but does not."""
    preferred = partition.replicas[0]
    if partition.leader == preferred:
        return False
    return preferred in partition.isr and preferred in settled


class _Reach(NamedTuple):
    """How many running replicas of a partition can connect to one of them, including that one."""

    members: int
    """Counts only that replica and the members of the ISR and ELR. The others may never get in sync."""
    replicas: int
    """Counts all of them."""


def _choose_relief(inputs: _PlanInput, topic: TopicImage, number: int) -> _Choice | None:
    """Return the successor of a leader that too few of its followers reach, or None (rule 51)."""
    partition = topic.partitions[number]
    present = [member for member in partition.replicas if member in inputs.alive]

    def reach_of(leader: int | None) -> _Reach:
        reaching = {member for member in present if leader not in inputs.live[member].unreached}
        return _Reach(len(reaching & {leader, *partition.isr, *partition.elr}), len(reaching))

    current = reach_of(partition.leader)
    needed = max(2, topic.min_insync_of(len(partition.replicas)))
    if current.members >= needed:
        return None
    better = [member for member in present if reach_of(member) > current]

    # The first choice is a replica that the metadata shows to have all acknowledged records.
    trusted = (*partition.isr, *trusted_members(partition, partition.elr))
    if candidates := [member for member in better if member in trusted]:
        return _Choice(max(candidates, key=reach_of), ElectionKind.RELIEVING)

    # The second is a replica whose report shows that it has all that the leader may have committed.
    reports = _log_reports(inputs, topic, number)
    if partition.leader is None or partition.leader not in reports:
        return None
    leader_report = reports.pop(partition.leader)
    candidates = [
        member
        for member in better
        if member in reports and can_relieve(partition, leader_report, member, reports[member])
    ]
    if candidates:
        return _Choice(max(candidates, key=reach_of), ElectionKind.COMPARED)

    # The third is the longest of several unverified logs, if it reaches the leader's high watermark.
    if topic.config.flush != "commit" or len(reports.keys() & partition.elr) <= 1:
        return None  # nothing shows whether the leader's last records were committed
    winner = longest_log(partition, reports)
    if winner in better and reports[winner].log_end >= leader_report.high_watermark:
        return _Choice(winner, ElectionKind.COMPARED_IN_DOUBT)
    return None


def _log_reports(inputs: _PlanInput, topic: TopicImage, number: int) -> dict[int, LogReport]:
    """Return what the running replicas have reported in the current partition epoch, by broker id."""
    partition = topic.partitions[number]
    reports = {}
    for member in partition.replicas:
        if member not in inputs.alive:
            continue
        report = inputs.live[member].logs.reports.get((topic.topic_id, number))
        if report is not None and report.partition_epoch == partition.partition_epoch:
            reports[member] = report
    return reports


def _choose_by_comparison(inputs: _PlanInput, topic: TopicImage, number: int) -> _Choice | None:
    """Return the replica with the longest log, or None while reports are awaited (rule 50). An election in
    doubt is a possibly unclean election.
    """
    partition = topic.partitions[number]
    reports = _log_reports(inputs, topic, number)
    eligible = reports.keys() & partition.elr  # the members of the ELR that have reported
    has_uncut = bool(eligible - {cut.broker_id for cut in partition.cuts})
    # A damaged log is not reported. So a report from the last member of an offline partition shows a repair.
    is_repaired = partition.is_offline and bool(eligible)
    has_usable_log = has_uncut or is_repaired
    if not has_usable_log and eligible.isdisjoint(recovery_candidates(topic, partition)):
        return None
    is_synced = topic.config.flush == "commit"
    winner = longest_log(partition, reports)
    # With flush=interval even a healthy disk may have lost records, and an absent trusted member has them.
    absent_member_may_have_more = not is_synced and bool(trusted_members(partition, partition.elr))
    if absent_member_may_have_more and not allows_unclean_election(topic):
        return None

    has_needed_reports = is_complete(partition, reports)
    first_report_ms = min(inputs.live[member].logs.arrived_ms[topic.topic_id, number] for member in eligible)
    # Running replicas that do not report have damaged logs too, and a long wait for them is useless.
    are_others_damaged = is_repaired and inputs.alive.issuperset(partition.replicas)
    awaits_absent_log = not has_needed_reports and not are_others_damaged
    if awaits_absent_log and not allows_unclean_election(topic):
        wait_ms = inputs.options.cut_grace_ms
    else:
        wait_ms = inputs.options.compare_after_ms
    if len(reports) < len(partition.replicas) and inputs.now_ms - first_report_ms < wait_ms:
        return None

    has_reliable_log = has_uncut and is_synced and not is_repaired
    if has_needed_reports and has_reliable_log:
        return _Choice(winner, ElectionKind.COMPARED)
    return _Choice(winner, ElectionKind.COMPARED_IN_DOUBT)


def _choose_leader(inputs: _PlanInput, topic: TopicImage, number: int) -> _Choice | None:
    """Return the next leader of a partition that has none, or None to wait (rules 14, 15 and 50).

    The ways to find one are tried from the safest to the one that may lose the most records.
    """
    partition = topic.partitions[number]
    leader = next_leader(partition, inputs.alive)
    if leader is not None:
        return _Choice(leader, ElectionKind.CLEAN)
    if partition.is_offline:
        reports = _log_reports(inputs, topic, number)
        if is_complete(partition, reports):
            return _Choice(longest_log(partition, reports), ElectionKind.COMPARED_IN_DOUBT)

    # After unclean stops, the logs are compared. An empty log does not win yet if all of the ELR are empty.
    live_unverified = inputs.live.keys() & partition.unverified
    compared = None
    if live_unverified:
        compared = _choose_by_comparison(inputs, topic, number)
    emptied = _members_that_lost_everything(partition)
    is_elr_emptied = emptied.issuperset(partition.elr)
    if compared is not None:
        is_winner_emptied = compared.leader in emptied
        if not (is_winner_emptied and is_elr_emptied):
            return compared
    awaited = set() if partition.is_offline else live_unverified  # the members whose reports may yet decide
    if compared is None and _awaits_comparison(inputs, topic, partition, awaited):
        return None

    if partition.elr and is_elr_emptied:
        # All members that were in sync have lost everything. Any other replica has at least as much, which it
        # would truncate if an empty one led. So wait for such a replica, unless the topic prefers
        # availability.
        others = [member for member in _replicas_with_new_ones_last(partition) if member not in emptied]
        for member in others:
            if member in inputs.alive:
                return _Choice(member, ElectionKind.UNCLEAN)
        if others and not allows_unclean_election(topic):
            return None
    if compared is not None:
        return compared

    if not awaited:
        leader = _recovering_leader(inputs, topic, partition)
        if leader is not None:
            return _Choice(leader, ElectionKind.RECOVERING)
    if not allows_unclean_election(topic):
        return None
    leader = unclean_leader(topic, partition, inputs.alive)
    return None if leader is None else _Choice(leader, ElectionKind.UNCLEAN)


def _awaits_comparison(
    inputs: _PlanInput, topic: TopicImage, partition: PartitionImage, unverified: set[int]
) -> bool:
    """Whether one of these live unverified members could win a comparison of logs, and there is still time to
    wait for that.
    """
    uncut = unverified.difference(cut.broker_id for cut in partition.cuts)
    possible_winners = uncut or unverified.intersection(recovery_candidates(topic, partition))
    return bool(possible_winners) and not _is_grace_over(inputs, unverified)


def _recovering_leader(inputs: _PlanInput, topic: TopicImage, partition: PartitionImage) -> int | None:
    """Return the first running candidate for a RECOVERING election, or None (rule 15).

    If only some members of the ELR have reported losses, the others may have more records. They are awaited
    for `cut_grace_ms`.
    """
    truncated = [cut.broker_id for cut in partition.cuts]
    are_reports_missing = len(truncated) not in (0, len(partition.elr))
    if are_reports_missing and not _is_grace_over(inputs, truncated):
        return None
    return next((member for member in recovery_candidates(topic, partition) if member in inputs.alive), None)


def _is_grace_over(inputs: _PlanInput, reporters: Iterable[int]) -> bool:
    """Whether the wait for absent replicas is over. It starts with the latest session of the `reporters`, the
    replicas that are back.
    """
    opened = [inputs.live[member].opened_at_ms for member in reporters if member in inputs.live]
    return bool(opened) and inputs.now_ms - max(opened) >= inputs.options.cut_grace_ms


def allows_unclean_election(topic: TopicImage) -> bool:
    """Whether the topic prefers availability to keeping acknowledged records."""
    return ("unclean_election", "true") in topic.config_set


def unclean_leader(topic: TopicImage, partition: PartitionImage, alive: frozenset[int]) -> int | None:
    """Return the running replica that probably loses the fewest records, or None if no replica runs.

    Unverified members that have reported no loss come first. Then come the members with losses, by how much
    of their logs is left, then the last leader, then any replica. Replicas without records or with a damaged
    log come last.
    """
    ranked = sorted(partition.cuts, key=lambda cut: cut.rank, reverse=True)
    truncated = [cut.broker_id for cut in ranked]
    candidates = [
        *(member for member in partition.unverified if member not in truncated),
        *recovery_candidates(topic, partition),
        *truncated,
        partition.last_leader,
        *_replicas_with_new_ones_last(partition),
    ]
    worst = _members_that_lost_everything(partition)
    if partition.is_offline:
        worst = worst.union(partition.elr)
    ordered = sorted(candidates, key=lambda member: member in worst)  # a stable sort
    return next((member for member in ordered if member in alive), None)


def _replicas_with_new_ones_last(partition: PartitionImage) -> list[int]:
    """Return the replicas, ending with those that a reassignment has added and that were never in sync. Their
    logs may be empty, although they come first in the assignment.
    """
    # A new replica has a floor until it first joins the ISR.
    new = set(partition.adding).intersection(dict(partition.floors))
    return sorted(partition.replicas, key=lambda member: member in new)


def _members_that_lost_everything(partition: PartitionImage) -> frozenset[int]:
    """Return the ELR members that have reported losing their whole log. An empty log that ends after offset 0
    does not count: it was trimmed to its end, and knows how far the partition got.
    """
    return frozenset(cut.broker_id for cut in partition.cuts if cut.rank <= (-1, 0))


# --- partitions of a cluster of level 1 ------------------------------------------------------------------
