"""The handlers of commands about replicas, leaders and ISRs, from feature level 2 on.

These commands have an item for each partition. The items are checked and applied one by one, in order, and
each sees the effect of the earlier ones (rules 11 and 12). A refused item does not affect the others. This
module checks, and `partition_transitions` determines the new state of each partition.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Sequence
from dataclasses import replace
from typing import Protocol, TypeVar

from millpond.wire.errors import (
    FencedEpoch,
    IneligibleReplica,
    InvalidRequest,
    InvalidUpdateVersion,
    MillpondError,
    NotController,
    UnknownPartition,
    UnknownTopic,
)
from millpond_broker.core.metadata.commands import (
    AlterPartitions,
    Election,
    ElectionKind,
    ElectLeaders,
    FinishReassignments,
    GiveUp,
    GiveUpPartitions,
    InSyncChange,
    InSyncMember,
    PartitionSeen,
    Reassignment,
    ReassignPartitions,
)
from millpond_broker.core.metadata.image import (
    BrokerImage,
    BrokerState,
    MetadataImage,
    PartitionImage,
    TopicImage,
)
from millpond_broker.core.metadata.partition_transitions import (
    after_resignation,
    are_logs_wanted,
    next_leader,
    trusted_members,
    why_not_finish_reassignment,
    with_clean_leader,
    with_compared_leader,
    with_isr,
    with_reassignment_finished,
    with_reassignment_started,
    with_recovering_leader,
    without_isr_member,
)
from millpond_broker.core.metadata.results import Applied, Refused, RefusedItem
from millpond_broker.core.metadata.stored_levels import CLOCKS_LEVEL, COMPARISON_LEVEL, KEPT_ELR_LEVEL
from millpond_broker.core.metadata.topic_changes import held_by, tally, with_topics
from millpond_broker.core.metadata.topics import EPOCH_MAX, REPLICAS_MAX


class _Item(Protocol):
    """One item of a command: a partition, and the partition epoch on which the item is based."""

    @property
    def topic_id(self) -> bytes: ...
    @property
    def partition(self) -> int: ...
    @property
    def partition_epoch_seen(self) -> int: ...


Item = TypeVar("Item", bound=_Item)
Change = Callable[[TopicImage, PartitionImage, Item], PartitionImage]

# --- requests of brokers ---------------------------------------------------------------------------------


def alter_partitions(
    image: MetadataImage, _index: int, command: AlterPartitions
) -> tuple[MetadataImage, Applied]:
    """Apply a leader's changes of ISRs (rule 11)."""
    sender = current_incarnation(image, command.broker_id, command.broker_epoch)

    def change(topic: TopicImage, old: PartitionImage, item: InSyncChange) -> PartitionImage:
        isr = _checked_isr(image, sender, old, item)
        return with_isr(old, isr, item.unseated, topic.min_insync_of(len(old.replicas)))

    return _apply_each(image, command.changes, change, check=_check_leader_epochs)


def _check_leader_epochs(old: PartitionImage, item: InSyncChange) -> None:
    """Check the leader epoch and the partition epoch of an ISR change (the first two checks of rule 11). A
    sender that knows newer epochs than this image must retry.
    """
    if item.leader_epoch > old.leader_epoch or item.partition_epoch_seen > old.partition_epoch:
        raise NotController
    if item.leader_epoch < old.leader_epoch:
        raise FencedEpoch(epoch=item.leader_epoch, current=old.leader_epoch)


def _checked_isr(
    image: MetadataImage, sender: BrokerImage, old: PartitionImage, item: InSyncChange
) -> tuple[int, ...]:
    """Validate the sender and the members of an ISR change (the rest of rule 11), and return the new ISR."""
    if sender.broker_id != old.leader:
        raise InvalidRequest(reason=f"broker {sender.broker_id} does not lead; {old.leader} does")
    _check_partition_epoch(old, item)
    isr = tuple([member.broker_id for member in item.isr])
    members = set(isr)
    has_distinct_replicas = len(members) == len(isr) and members.issubset(old.replicas)
    if not has_distinct_replicas or sender.broker_id not in members:
        raise InvalidRequest(reason=f"ISR {isr[:REPLICAS_MAX]} of replicas {old.replicas} under {old.leader}")
    if item.unseated and not members.isdisjoint(item.unseated):
        raise InvalidRequest(reason="who is unseated leaves the ISR")
    for member in item.isr:
        if member.broker_id not in old.isr:
            _check_eligible(image, member.broker_id, member.broker_epoch)
            _check_position_not_stale(old, member)
    return isr


def give_up_partitions(
    image: MetadataImage, _index: int, command: GiveUpPartitions
) -> tuple[MetadataImage, Applied]:
    """Apply resignations of leaders, and withdrawals from ISR and ELR (rules 15 and 40)."""
    broker_id = current_incarnation(image, command.broker_id, command.broker_epoch).broker_id
    alive = running(image)

    def change(topic: TopicImage, old: PartitionImage, item: GiveUp) -> PartitionImage:
        min_insync = topic.min_insync_of(len(old.replicas))
        if item.leaves:
            return without_isr_member(old, broker_id, alive, min_insync, unseated=True)
        if old.leader != broker_id:
            raise InvalidRequest(reason=f"broker {broker_id} does not lead; {old.leader} does")
        return after_resignation(old, broker_id, alive, min_insync)

    return _apply_each(image, command.partitions, change)


# --- decisions of the controller and of administrators ---------------------------------------------------


def elect_leaders(image: MetadataImage, _index: int, command: ElectLeaders) -> tuple[MetadataImage, Applied]:
    """Elect leaders, each according to the kind of election (rules 14, 15, 50 and 51)."""
    alive = running(image)
    can_compare = image.feature_level >= COMPARISON_LEVEL

    def change(topic: TopicImage, old: PartitionImage, item: Election) -> PartitionImage:
        leader = item.leader
        min_insync = topic.min_insync_of(len(old.replicas))
        if leader not in old.replicas:
            raise InvalidRequest(reason=f"leader {leader} of replicas {old.replicas}")
        _check_eligible(image, leader, None)
        # Below its feature level, a kind falls through to `_why_not_elected`, and is refused as in older
        # versions.
        if item.kind == ElectionKind.RELIEVING and image.feature_level >= CLOCKS_LEVEL:
            trusted = old.isr
            if can_compare:
                trusted = (*trusted, *trusted_members(old, old.elr))
            has_other_leader = old.leader not in (None, leader)
            if not has_other_leader or leader not in trusted:
                raise InvalidRequest(reason=f"broker {leader} cannot relieve {old.leader}")
            return with_clean_leader(old, leader, min_insync)
        if item.kind in (ElectionKind.COMPARED, ElectionKind.COMPARED_IN_DOUBT) and can_compare:
            if not are_logs_wanted(old, min_insync) or leader == old.leader:
                raise InvalidRequest(reason="there are no logs to compare")
            if item.kind == ElectionKind.COMPARED_IN_DOUBT:
                return with_recovering_leader(old, leader)
            return with_compared_leader(old, leader, min_insync)
        if reason := _why_not_elected(alive, topic, old, item):
            raise InvalidRequest(reason=reason)
        if item.kind in (ElectionKind.CLEAN, ElectionKind.PREFERRED):
            return with_clean_leader(old, leader, min_insync)
        return with_recovering_leader(old, leader)

    return _apply_each(image, command.elections, change)


def _why_not_elected(
    alive: frozenset[int], topic: TopicImage, old: PartitionImage, item: Election
) -> str | None:
    """Return the reason against electing a running broker, or None."""
    leader = item.leader
    if item.kind == ElectionKind.PREFERRED:
        has_other_leader = old.leader not in (None, leader)
        is_preferred_and_in_sync = leader == old.target[0] and leader in old.isr
        if has_other_leader and is_preferred_and_in_sync:
            return None
        return f"broker {leader} is not preferred to {old.leader}"
    if old.leader is not None:
        return f"broker {old.leader} leads"
    clean_leader = next_leader(old, alive)
    match item.kind:
        case ElectionKind.CLEAN:
            # Any safe candidate may lead: the order of the replicas is only a preference. So ask who would be
            # elected if this broker alone were running.
            if next_leader(old, (leader,)) != leader:
                return f"broker {leader} may lack what was acknowledged"
            return None
        case ElectionKind.RECOVERING | ElectionKind.UNCLEAN if clean_leader is not None:
            return f"broker {clean_leader} has what was acknowledged"
        case ElectionKind.RECOVERING:
            if leader not in recovery_candidates(topic, old):
                return f"broker {leader} is not the one to recover"
            return None
        case ElectionKind.UNCLEAN:
            return None
        case _:
            return f"no kind of election has the number {item.kind}"


def recovery_candidates(topic: TopicImage, old: PartitionImage) -> tuple[int, ...]:
    """Return the replicas that may be elected as RECOVERING, in the order of the replicas.

    Without ISR and ELR, only the last leader may (rule 14). If members of the ELR have reported losses, those
    of them with the most records may, once all members or the effective minimum have reported (rule 15). The
    controller decides whether to wait for more reports.
    """
    if old.leader is not None or old.is_offline:
        return ()
    if old.isr:
        return ()
    if not old.elr:
        if old.last_leader not in old.replicas:
            return ()
        return (old.last_leader,)
    reports_needed = min(topic.min_insync_of(len(old.replicas)), len(old.elr))
    if not old.cuts or len(old.cuts) < reports_needed:
        return ()
    best_rank = max(cut.rank for cut in old.cuts)
    holders = {cut.broker_id for cut in old.cuts if cut.rank == best_rank}
    return tuple(member for member in old.replicas if member in holders)


def reassign_partitions(
    image: MetadataImage, _index: int, command: ReassignPartitions
) -> tuple[MetadataImage, Applied]:
    """Start reassignments: add the new replicas, and mark the old ones for removal."""

    def change(_topic: TopicImage, old: PartitionImage, item: Reassignment) -> PartitionImage:
        target = item.replicas
        if not 1 <= len(target) <= REPLICAS_MAX or len(set(target)) != len(target):
            raise InvalidRequest(reason=f"replicas {target[:REPLICAS_MAX]}: each once, at least one")
        if unknown := [member for member in target if member not in image.brokers]:
            raise InvalidRequest(reason=f"broker {unknown[0]} has not registered")
        keeps_elr = image.feature_level >= KEPT_ELR_LEVEL
        return with_reassignment_started(old, target, keeps_elr=keeps_elr, throttle=item.throttle)

    return _apply_each(image, command.reassignments, change)


def finish_reassignments(
    image: MetadataImage, _index: int, command: FinishReassignments
) -> tuple[MetadataImage, Applied]:
    """Finish reassignments: remove the old replicas, and replace a leader among them."""
    alive = running(image)

    def change(topic: TopicImage, old: PartitionImage, _item: PartitionSeen) -> PartitionImage:
        min_insync = topic.min_insync_of(len(old.target))
        if why := why_not_finish_reassignment(old, min_insync):
            raise InvalidRequest(reason=why)
        return with_reassignment_finished(old, alive, min_insync)

    return _apply_each(image, command.partitions, change)


# --- helpers ---------------------------------------------------------------------------------------------


def running(image: MetadataImage) -> frozenset[int]:
    """Return the ids of the running brokers. Only they may lead and join an ISR."""
    return frozenset(key for key, broker in image.brokers.items() if broker.state is BrokerState.RUNNING)


def members(image: MetadataImage) -> frozenset[int]:
    """Return the brokers that are expected to run: those that are running, vote, or hold replicas. All other
    registered brokers have left permanently.
    """
    return running(image).union(image.voters, tally(image).held).intersection(image.brokers)


def leaving(image: MetadataImage) -> frozenset[int]:
    """Return the ids of the brokers that are leaving the cluster, and so get no new replicas."""
    return frozenset(key for key, broker in image.brokers.items() if broker.is_leaving)


def current_incarnation(image: MetadataImage, broker_id: int, broker_epoch: int) -> BrokerImage:
    """Return the broker, checking that `broker_epoch` is current (rule 12). Raises InvalidRequest,
    FencedEpoch.
    """
    broker = image.brokers.get(broker_id)
    if broker is None:
        raise InvalidRequest(reason=f"broker {broker_id} has not registered")
    if broker.epoch != broker_epoch:
        raise FencedEpoch(epoch=broker_epoch, current=broker.epoch)
    return broker


def map_partitions(
    image: MetadataImage,
    broker_id: int,
    change: Callable[[TopicImage, int, PartitionImage], PartitionImage],
    special: Container[tuple[bytes, int]] = (),
) -> MetadataImage:
    """Return the image with `change` applied to each partition that has a replica on the broker.

    `change` takes the topic, the partition's number and its state. Unchanged topics stay the same objects.

    A topic's partitions have few different states, so `change` is called once for each. Its result may depend
    on the number only for the `special` partitions, which are given by topic ID and number.
    """
    changed: dict[bytes, dict[int, PartitionImage]] = {}
    for topic, numbers in held_by(image, broker_id):
        states = changed[topic.topic_id] = {}
        results: dict[PartitionImage, PartitionImage | None] = {}  # None: unchanged
        for number in numbers:
            old = topic.partitions[number]
            if (topic.topic_id, number) in special:
                states[number] = change(topic, number, old)
                continue
            if old not in results:
                new = change(topic, number, old)
                results[old] = None if new is old else new
            states[number] = results[old] or old
    return _with_partition_states(image, changed)


def _check_eligible(image: MetadataImage, broker_id: int, broker_epoch: int | None) -> None:
    """Check that this incarnation may lead and join ISRs (rule 11). `broker_epoch` None accepts any."""
    broker = image.brokers.get(broker_id)
    if broker is None:
        raise IneligibleReplica(broker=broker_id, reason="it has not registered")
    if broker.state is not BrokerState.RUNNING:
        raise IneligibleReplica(broker=broker_id, reason=f"it is {broker.state.value}")
    if broker_epoch is not None and broker_epoch != broker.epoch:
        reason = f"it caught up in broker epoch {broker_epoch}, and is in {broker.epoch}"
        raise IneligibleReplica(broker=broker_id, reason=reason)


def _check_position_not_stale(old: PartitionImage, member: InSyncMember) -> None:
    """Refuse a new member of the ISR whose position report predates the loss of its log (rule 11)."""
    for broker_id, floor in old.floors:
        if broker_id == member.broker_id and member.stated_in < floor:
            reason = f"it stated its position in partition epoch {member.stated_in}, and has another log"
            raise IneligibleReplica(broker=broker_id, reason=f"{reason} since {floor}")


def _check_partition_epoch(old: PartitionImage, item: _Item) -> None:
    """Refuse a change that was based on another partition epoch than the current one (rule 12)."""
    if item.partition_epoch_seen > old.partition_epoch:
        raise NotController
    if item.partition_epoch_seen < old.partition_epoch:
        raise InvalidUpdateVersion(partition_epoch=item.partition_epoch_seen, current=old.partition_epoch)
    if max(old.leader_epoch, old.partition_epoch) >= EPOCH_MAX:
        raise InvalidRequest(reason="this partition has no epochs left")


def _apply_each(
    image: MetadataImage,
    items: Sequence[Item],
    change: Change[Item],
    *,
    check: Callable[[PartitionImage, Item], None] | None = None,
) -> tuple[MetadataImage, Applied]:
    """Apply or refuse each item. `check` replaces the default check of the partition epoch."""
    changed: dict[bytes, dict[int, PartitionImage]] = {}
    refused = []
    for position, item in enumerate(items):
        try:
            topic = image.topics.get(item.topic_id)
            if topic is None:
                raise UnknownTopic(topic=item.topic_id.hex())
            states = changed.setdefault(item.topic_id, {})
            old = states.get(item.partition) or _partition(topic, item.partition)
            if check is None:
                _check_partition_epoch(old, item)
            else:
                check(old, item)
            states[item.partition] = change(topic, old, item)
        except MillpondError as error:
            refused.append(RefusedItem(position, Refused.of(error)))
    return _with_partition_states(image, changed), Applied(tuple(refused))


def _with_partition_states(
    image: MetadataImage, changed: dict[bytes, dict[int, PartitionImage]]
) -> MetadataImage:
    """Return the image with new states of partitions, given by topic id and number. A topic whose states are
    all the old objects stays the same object.
    """
    topics = {}
    for topic_id, states in changed.items():
        topic = image.topics[topic_id]
        if any(state is not topic.partitions[number] for number, state in states.items()):
            partitions = list(topic.partitions)
            for number, state in states.items():
                partitions[number] = state
            topics[topic_id] = replace(topic, partitions=tuple(partitions))
    return with_topics(image, topics.values(), touched=changed)


def _partition(topic: TopicImage, number: int) -> PartitionImage:
    if not 0 <= number < len(topic.partitions):
        raise UnknownPartition(topic=topic.name, partition=number, partitions=len(topic.partitions))
    return topic.partitions[number]
