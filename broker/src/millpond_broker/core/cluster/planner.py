"""Decides what the controller does next: a pure function of the image, the live brokers, and the time.

`plan` returns the changes that are due now; for administrative requests, see `admin_requests`.
`core.metadata.apply` accepts the commands as long as the image has not changed. Otherwise it refuses those
whose epochs are outdated (rule 12).

`cluster.controller` calls `plan` in a loop, and proposes its commands.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, TypeVar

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
    CLOCKS_LEVEL,
    COMPARISON_LEVEL,
    FEATURE_LEVEL,
    REPLICATION_LEVEL,
    BrokerStart,
    ChangePartitions,
    Command,
    Election,
    ElectionKind,
    ElectLeaders,
    FenceBroker,
    FinishReassignments,
    PartitionChange,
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

CHANGES_MAX: Final = 5000
"""The number of partition changes in one command, which must fit into one entry of the log."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PlanOptions:
    """How long the controller waits, and how much it changes at once. Times are in ms."""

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
    """How many leaderships may move at once only for balance, since each move interrupts producers for a
    moment."""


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
    if image.feature_level < REPLICATION_LEVEL:
        alive = frozenset(member for member in live if _is_running(image, member))
        changes = list(_level_1_elections(image, alive))
        return [*_raise_feature_level(image, live), *map(ChangePartitions, _chunks(changes))]
    unfences = _plan_unfencing(image, live, now_ms, options)
    if broker_changes := [*_plan_fencing(image, live), *unfences, *_plan_stops(image)]:
        return broker_changes
    elections, finishes = _plan_partition_changes(_PlanInput(image, live, running(image), now_ms, options))
    time_ms = time_to_store(live, image, now_ms)
    return [
        *_raise_feature_level(image, live),
        *map(ElectLeaders, _chunks(elections)),
        *map(FinishReassignments, _chunks(finishes)),
        *([] if time_ms is None else [SetAgreedTime(time_ms)]),
    ]


Item = TypeVar("Item")


def _chunks(items: Sequence[Item]) -> Iterator[tuple[Item, ...]]:
    return (tuple(items[at : at + CHANGES_MAX]) for at in range(0, len(items), CHANGES_MAX))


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
    return [] if level > FEATURE_LEVEL or why_not_raise(image, command) else [command]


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
    """Unfence live brokers that have the metadata up to their fencing, and so know what they no longer
    lead, once they use the cluster's time (rule 45).
    """
    time = time_of(live, image, now_ms)

    def has_the_time(session: BrokerSession) -> bool:
        if time is None or session.clock is None:
            return True
        is_compared = time.is_confirmed or now_ms - session.opened_at_ms >= options.clocks_grace_ms
        return is_compared and agree(session.clock.later(now_ms).used_ms, time.now_ms)

    return [
        UnfenceBroker(broker.broker_id, broker.epoch)
        for broker in image.brokers.values()
        if broker.state is BrokerState.FENCED
        and (session := _current_session(broker, live)) is not None
        and session.is_heard
        and session.applied_index >= broker.since
        and has_the_time(session)
    ]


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


def _plan_partition_changes(inputs: _PlanInput) -> tuple[list[Election], list[PartitionSeen]]:
    """Return the elections to hold and the reassignments to finish: at most one change per partition."""
    settled_at_ms = inputs.now_ms - inputs.options.rebalance_after_ms
    settled = {
        key for key in inputs.alive if key in inputs.live and inputs.live[key].opened_at_ms <= settled_at_ms
    }
    off = _brokers_with_wrong_clocks(inputs)
    unreached = {other for key in inputs.alive for other in inputs.live[key].unreached} & inputs.alive
    slow = _brokers_with_slow_disks(inputs)
    if not (off or unreached or slow) and not tally(inputs.image).unsettled:
        return [], []
    fit = inputs.alive - off - unreached
    well = fit - slow
    settled &= well
    moves_left = inputs.options.rebalance_max
    elections: list[Election] = []
    finishes: list[PartitionSeen] = []
    for topic_id, topic in inputs.image.topics.items():
        for number, partition in enumerate(topic.partitions):
            seen = partition.partition_epoch
            if max(partition.leader_epoch, seen) >= EPOCH_MAX:
                continue
            if partition.leader is None:
                if (choice := _choose_leader(inputs, topic, number)) is not None:
                    elections.append(Election(topic_id, number, choice[0], seen, choice[1]))
            elif partition.leader in unreached and (choice := _choose_relief(inputs, topic, number)):
                elections.append(Election(topic_id, number, choice[0], seen, choice[1]))
            elif partition.leader in off and (relief := next_leader(partition, fit)):
                elections.append(Election(topic_id, number, relief, seen, ElectionKind.RELIEVING))
            elif moves_left and partition.leader in slow and (relief := next_leader(partition, well)):
                moves_left -= 1
                elections.append(Election(topic_id, number, relief, seen, ElectionKind.RELIEVING))
            elif partition.adding or partition.removing:
                if _may_finish(inputs.image, topic, partition):
                    finishes.append(PartitionSeen(topic_id, number, seen))
            elif moves_left and _can_elect_preferred_leader(partition, settled):
                moves_left -= 1
                preferred = partition.replicas[0]
                elections.append(Election(topic_id, number, preferred, seen, ElectionKind.PREFERRED))
    return elections, finishes


def _may_finish(image: MetadataImage, topic: TopicImage, partition: PartitionImage) -> bool:
    """While balancing is on, a replica in sync is dropped only if all that stay are in sync (rule 55)."""
    isr = set(partition.isr)
    if (
        image.balancing.guards_moves
        and isr.intersection(partition.removing)
        and not isr.issuperset(partition.target)
    ):
        return False
    return why_not_finish_reassignment(partition, topic.min_insync_of(len(partition.target))) is None


def _brokers_with_wrong_clocks(inputs: _PlanInput) -> set[int]:
    """Return the brokers with wrong clocks, which lead only if no other replica is in sync (rule 45)."""
    if inputs.image.feature_level < CLOCKS_LEVEL:
        return set()
    return {key for key, session in inputs.live.items() if session.clock is not None and session.clock.is_off}


def _brokers_with_slow_disks(inputs: _PlanInput) -> set[int]:
    """Return the brokers with slow disks, which lead only if no healthy replica is in sync (rule 54)."""
    if inputs.image.feature_level < CLOCKS_LEVEL:  # RELIEVING elections need this level
        return set()
    return {key for key, session in inputs.live.items() if session.is_slow}


def _can_elect_preferred_leader(partition: PartitionImage, settled: Container[int]) -> bool:
    """Whether the preferred leader could lead but does not."""
    preferred = partition.replicas[0]
    return partition.leader != preferred and preferred in partition.isr and preferred in settled


def _choose_relief(inputs: _PlanInput, topic: TopicImage, number: int) -> tuple[int, ElectionKind] | None:
    """Return the successor of a leader that too few of its followers reach, or None (rule 51)."""
    partition = topic.partitions[number]
    present = [member for member in partition.replicas if member in inputs.alive]

    def copies_under(leader: int | None) -> tuple[int, int]:
        """Count those that reach it: first without the ones that may never get in sync, then all."""
        reaching = {member for member in present if leader not in inputs.live[member].unreached}
        return len(reaching & {leader, *partition.isr, *partition.elr}), len(reaching)

    copies = copies_under(partition.leader)
    needed = max(2, topic.min_insync_of(len(partition.replicas)))
    if copies[0] >= needed or inputs.image.feature_level < COMPARISON_LEVEL:
        return None
    better = [member for member in present if copies_under(member) > copies]
    whole = (*partition.isr, *trusted_members(partition, partition.elr))
    if able := [member for member in better if member in whole]:
        return max(able, key=copies_under), ElectionKind.RELIEVING
    reports = _log_reports(inputs, topic, number)
    if partition.leader is None or (leaders := reports.pop(partition.leader, None)) is None:
        return None
    if able := [at for at in better if at in reports and can_relieve(partition, leaders, at, reports[at])]:
        return max(able, key=copies_under), ElectionKind.COMPARED
    if topic.config.flush != "commit" or len(reports.keys() & partition.elr) <= 1:
        return None  # nothing shows whether the leader's last records were committed
    winner = longest_log(partition, reports)
    is_able = winner in better and reports[winner].log_end >= leaders.high_watermark
    return (winner, ElectionKind.COMPARED_IN_DOUBT) if is_able else None


def _log_reports(inputs: _PlanInput, topic: TopicImage, number: int) -> dict[int, LogReport]:
    """Return what the running replicas have reported in the current partition epoch."""
    partition = topic.partitions[number]
    return {
        member: report
        for member in partition.replicas
        if member in inputs.alive
        and (report := inputs.live[member].logs.get((topic.topic_id, number))) is not None
        and report.partition_epoch == partition.partition_epoch
    }


def _choose_by_comparison(
    inputs: _PlanInput, topic: TopicImage, number: int
) -> tuple[int, ElectionKind] | None:
    """Return the replica with the longest log, or None while reports are awaited (rule 50)."""
    partition = topic.partitions[number]
    reports = _log_reports(inputs, topic, number)
    eligible = reports.keys() & partition.elr
    has_uncut = bool(eligible - {cut.broker_id for cut in partition.cuts})
    is_repaired = partition.is_offline and bool(eligible)  # a damaged log is not reported
    if not (has_uncut or is_repaired) and eligible.isdisjoint(recovery_candidates(topic, partition)):
        return None
    is_synced = topic.config.flush == "commit"
    winner = longest_log(partition, reports)
    if not is_synced and trusted_members(partition, partition.elr) and not allows_unclean_election(topic):
        return None  # even a healthy disk may have lost records, and an absent member has them
    has_all = is_complete(partition, reports)
    waited_ms = inputs.now_ms - min(inputs.live[at].reported_at_ms[reports[at]] for at in eligible)
    are_others_damaged = is_repaired and inputs.alive.issuperset(partition.replicas)
    is_brief = has_all or are_others_damaged or allows_unclean_election(topic)
    wait_ms = inputs.options.compare_after_ms if is_brief else inputs.options.cut_grace_ms
    if len(reports) < len(partition.replicas) and waited_ms < wait_ms:
        return None
    is_certain = has_all and has_uncut and is_synced and not is_repaired
    return winner, ElectionKind.COMPARED if is_certain else ElectionKind.COMPARED_IN_DOUBT


def _choose_leader(inputs: _PlanInput, topic: TopicImage, number: int) -> tuple[int, ElectionKind] | None:
    """Return the next leader of a partition without one, and the kind of election (rules 14 and 15); None to
    wait.
    """
    partition = topic.partitions[number]
    if (leader := next_leader(partition, inputs.alive)) is not None:
        return leader, ElectionKind.CLEAN
    if partition.is_offline and is_complete(partition, reports := _log_reports(inputs, topic, number)):
        return longest_log(partition, reports), ElectionKind.COMPARED_IN_DOUBT
    unverified = set() if partition.is_offline else inputs.live.keys() & partition.unverified
    cut = [each.broker_id for each in partition.cuts]
    emptied = _members_that_lost_everything(partition)
    choice = (
        _choose_by_comparison(inputs, topic, number) if inputs.live.keys() & partition.unverified else None
    )
    if choice is not None and not (choice[0] in emptied and emptied.issuperset(partition.elr)):
        return choice
    may_win = unverified.difference(cut) or unverified.intersection(recovery_candidates(topic, partition))
    if choice is None and may_win and not _is_grace_over(inputs, unverified):
        return None
    if partition.elr and emptied.issuperset(partition.elr):
        # All members that were in sync have lost everything. Any other replica has at least as much, which it
        # would truncate if an empty one led. So wait for such a replica, unless the topic prefers
        # availability.
        others = [member for member in _replicas_with_new_ones_last(partition) if member not in emptied]
        for member in others:
            if member in inputs.alive:
                return member, ElectionKind.UNCLEAN
        if others and not allows_unclean_election(topic):
            return None
    if choice is not None:
        return choice
    if not unverified and (len(cut) in (0, len(partition.elr)) or _is_grace_over(inputs, cut)):
        for member in recovery_candidates(topic, partition):
            if member in inputs.alive:
                return member, ElectionKind.RECOVERING
    if (
        allows_unclean_election(topic)
        and (leader := unclean_leader(topic, partition, inputs.alive)) is not None
    ):
        return leader, ElectionKind.UNCLEAN
    return None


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
    """Return the running replica that probably loses the fewest records: first by how much of its log is
    left, then the last leader, then any. Replicas without records or with a damaged log come last.
    """
    ranked = sorted(partition.cuts, key=lambda cut: cut.rank, reverse=True)
    preferred = [
        *(member for member in partition.unverified if all(member != cut.broker_id for cut in ranked)),
        *recovery_candidates(topic, partition),
        *(cut.broker_id for cut in ranked),
        partition.last_leader,
    ]
    worst = _members_that_lost_everything(partition).union(partition.elr if partition.is_offline else ())
    ordered = sorted(
        (*preferred, *_replicas_with_new_ones_last(partition)), key=lambda member: member in worst
    )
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


def _level_1_elections(image: MetadataImage, alive: frozenset[int]) -> Iterator[PartitionChange]:
    for topic in image.topics.values():
        for number, partition in enumerate(topic.partitions):
            if (
                partition.leader is None
                and max(partition.leader_epoch, partition.partition_epoch) < EPOCH_MAX
            ):
                change = plan_level_1_election(topic, number, partition, alive)
                if change is not None:
                    yield change


def plan_level_1_election(
    topic: TopicImage, number: int, partition: PartitionImage, alive: frozenset[int]
) -> PartitionChange | None:
    """Return the change that elects a leader at feature level 1, or None if no live replica has all
    acknowledged records (rule 14).

    The leader is the first live member of the ISR, in the order of the replicas. Without an ISR, it is the
    first live member of the ELR, and becomes the new ISR.
    """
    candidates = partition.isr or partition.elr
    leader = next((member for member in partition.replicas if member in candidates and member in alive), None)
    if leader is None:
        return None
    isr = partition.isr or (leader,)
    elr = partition.elr
    if not partition.isr:
        # The ELR depends on the effective minimum ISR (rule 13).
        is_enough = min(topic.min_insync, len(partition.replicas)) <= 1
        elr = () if is_enough else tuple(member for member in elr if member != leader)
    return PartitionChange(
        topic_id=topic.topic_id,
        partition=number,
        leader=leader,
        leader_epoch=partition.leader_epoch + 1,
        isr=isr,
        elr=elr,
        partition_epoch_seen=partition.partition_epoch,
    )


def _is_running(image: MetadataImage, broker_id: int) -> bool:
    broker = image.brokers.get(broker_id)
    return broker is not None and broker.state is BrokerState.RUNNING
