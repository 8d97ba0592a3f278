"""The handlers of commands about the cluster and its brokers: voters, registration, fencing, feature levels,
the controller and producer ids.

The `why_not_…` functions check a command before it enters the log.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Final

from millpond.wire.errors import BrokerNotReady, FencedEpoch, InvalidRequest, UnsupportedFormat
from millpond.wire.feature_levels import FEATURE_LEVEL
from millpond.wire.names import BROKER_ID_MAX
from millpond_broker.core.metadata.balancing import with_throttles_on_moves
from millpond_broker.core.metadata.commands import (
    ID_BYTES,
    AddVoter,
    AllocateProducerIds,
    ClaimController,
    FenceBroker,
    InitCluster,
    MoveCluster,
    RaiseFeatureLevel,
    RegisterBroker,
    RemoveVoter,
    SetAgreedTime,
    StopBroker,
    UnfenceBroker,
)
from millpond_broker.core.metadata.erasures import without_expired
from millpond_broker.core.metadata.image import (
    UNKNOWN_ADDRESS,
    BrokerImage,
    BrokerState,
    MetadataImage,
    PartitionImage,
    TopicImage,
    frozen,
)
from millpond_broker.core.metadata.incarnations import have_same_boot
from millpond_broker.core.metadata.key_writers import with_unknown_writers
from millpond_broker.core.metadata.partition_transitions import (
    after_power_loss,
    after_registration,
    after_unclean_stop,
    as_one_change,
    with_leader_if_possible,
    with_losses_settled,
    without_isr_member,
)
from millpond_broker.core.metadata.replicas import current_incarnation, map_partitions, running
from millpond_broker.core.metadata.results import Applied
from millpond_broker.core.metadata.stored_levels import (
    COMPARISON_LEVEL,
    KEY_WRITERS_LEVEL,
    MOVE_THROTTLE_LEVEL,
    POWER_LOSS_LEVEL,
    REPLICATION_LEVEL,
    STARTS_LEVEL,
)
from millpond_broker.core.metadata.topic_changes import with_topics

BROKERS_MAX: Final = 1000
"""The maximum number of brokers ever registered, because the image keeps each of them."""
VOTERS_MAX: Final = 9
TEXT_CHARACTERS_MAX: Final = 512
"""The maximum length of addresses, racks, versions and directory ids."""
PRODUCER_IDS_MAX: Final = 1 << 20
"""The most producer ids in one block."""
_PRODUCER_ID_END: Final = 1 << 62
"""A limit that is never reached, within the 64 bits of a batch header."""
_TERM_END: Final = 1 << 62
"""The same kind of limit for the controller's epoch, which is a Raft term."""


def init_cluster(image: MetadataImage, _index: int, command: InitCluster) -> tuple[MetadataImage, Applied]:
    """Set the cluster's id and its voters. Only the first command has an effect."""
    if image.cluster_id is not None:
        return image, Applied(image.cluster_id)
    if len(command.cluster_id) != ID_BYTES:
        raise InvalidRequest(reason=f"a cluster id has {ID_BYTES} bytes")
    if not 1 <= command.feature_level <= FEATURE_LEVEL:
        raise UnsupportedFormat(what=f"feature level {command.feature_level}")
    voters = {voter.broker_id: voter for voter in command.voters}
    if len(voters) != len(command.voters) or len(voters) > VOTERS_MAX:
        raise InvalidRequest(reason=f"{len(command.voters)} voters: each once, at most {VOTERS_MAX}")
    for voter in command.voters:
        _check_broker_fields(voter.broker_id, [voter.directory_id, voter.address])
    changed = replace(
        image,
        cluster_id=command.cluster_id,
        feature_level=command.feature_level,
        voters=frozen(dict(sorted(voters.items()))),
    )
    return changed, Applied(command.cluster_id)


def why_not_change_voters(image: MetadataImage, command: AddVoter | RemoveVoter) -> str | None:
    """Return the reason against a change of voters, or None. The image must contain all earlier changes."""
    if image.cluster_id is None:
        return "there is no cluster yet"
    if command.decided_on and set(command.decided_on) != image.voters.keys():
        # Two removals that are each correct could together leave no majority (rule 12).
        return f"the voters are {sorted(image.voters)} by now, and not {sorted(command.decided_on)}"
    if isinstance(command, RemoveVoter):
        if command.broker_id not in image.voters:
            return f"broker {command.broker_id} is no voter"
        if len(image.voters) == 1:
            return "the last voter stays"
        return None
    voter = command.voter
    known = image.brokers.get(voter.broker_id)
    if not 1 <= voter.broker_id <= BROKER_ID_MAX:
        return f"broker id {voter.broker_id} is not within 1 to {BROKER_ID_MAX}"
    if max(len(voter.directory_id), len(voter.address)) > TEXT_CHARACTERS_MAX:
        return f"an address or name of more than {TEXT_CHARACTERS_MAX} characters"
    if not voter.directory_id or not voter.address:
        return "a voter is named by its directory and its address"
    if voter.broker_id in image.voters:
        return f"broker {voter.broker_id} is a voter already"
    if known is not None and known.directory_id != voter.directory_id:
        return f"broker id {voter.broker_id} belongs to data directory {known.directory_id}"
    if any(voter.directory_id == other.directory_id for other in image.voters.values()):
        return f"data directory {voter.directory_id} is a voter's already"
    if len(image.voters) >= VOTERS_MAX:
        return f"there are {VOTERS_MAX} voters already"
    return None


def add_voter(image: MetadataImage, _index: int, command: AddVoter) -> tuple[MetadataImage, Applied]:
    """Record a new voter. Raft has counted it since the entry was appended, so nothing is checked here."""
    voters = {**image.voters, command.voter.broker_id: command.voter}
    broker = image.brokers.get(command.voter.broker_id)
    if broker is not None and broker.regains_vote:
        image = with_broker(image, replace(broker, regains_vote=False))
    return replace(image, voters=frozen(dict(sorted(voters.items())))), Applied()


def remove_voter(image: MetadataImage, _index: int, command: RemoveVoter) -> tuple[MetadataImage, Applied]:
    """Record a voter's removal. It has held since the entry was appended, so nothing is checked here."""
    voters = {key: voter for key, voter in image.voters.items() if key != command.broker_id}
    return replace(image, voters=frozen(voters)), Applied()


def move_cluster(image: MetadataImage, _index: int, command: MoveCluster) -> tuple[MetadataImage, Applied]:
    """Replace every stored address, and change nothing else (rule 78)."""
    new = {voter.broker_id: voter.address for voter in command.voters}
    voters = {key: replace(it, address=new.get(key, UNKNOWN_ADDRESS)) for key, it in image.voters.items()}
    brokers = {
        key: replace(broker, address=UNKNOWN_ADDRESS, peer_address=new.get(key, UNKNOWN_ADDRESS))
        for key, broker in image.brokers.items()
    }
    return replace(image, voters=frozen(voters), brokers=frozen(brokers)), Applied()


def without_left_behind(configured: Mapping[int, str], image: MetadataImage) -> dict[int, str]:
    """Return the configured addresses, except those of brokers that have not registered since a move."""
    left_behind = {key for key, broker in image.brokers.items() if broker.address == UNKNOWN_ADDRESS}
    return {key: address for key, address in configured.items() if key not in left_behind}


def register_broker(
    image: MetadataImage, index: int, command: RegisterBroker
) -> tuple[MetadataImage, Applied]:
    """Register a new incarnation of a broker. The index of this command becomes its broker epoch (rule 12).

    At feature level 1, the new incarnation runs at once, and the previous one loses its leaderships. From
    level 2 on, the previous incarnation must have been fenced before, and the new one stays fenced until it
    has caught up with the metadata. The losses that it reports take effect now (rule 15).

    An incarnation that registers a second time keeps its epoch and its state.
    """
    texts = [command.directory_id, command.address, command.peer_address, command.rack, command.version]
    _check_broker_fields(command.broker_id, texts)
    if len(command.incarnation) != ID_BYTES:
        raise InvalidRequest(reason=f"an incarnation has {ID_BYTES} bytes")
    known = image.brokers.get(command.broker_id)
    if known is None and len(image.brokers) >= BROKERS_MAX:
        raise InvalidRequest(reason=f"there are {BROKERS_MAX} brokers already")
    directory_id = bound_directory_id(image, command.broker_id)
    if directory_id is not None and directory_id != command.directory_id:
        raise InvalidRequest(
            reason=f"broker id {command.broker_id} belongs to data directory {directory_id}, not"
            f" {command.directory_id}; a broker with a new disk needs a new id"
        )
    same: BrokerImage | None = None  # this incarnation, if it has registered before
    previous: BrokerImage | None = None  # the incarnation that this one replaces
    if known is not None and known.incarnation == command.incarnation:
        same = known
    else:
        previous = known
    is_replicated = image.feature_level >= REPLICATION_LEVEL
    if is_replicated:
        _check_new_incarnation(image, command, previous)

    broker = BrokerImage(
        broker_id=command.broker_id,
        epoch=index if same is None else same.epoch,
        incarnation=command.incarnation,
        directory_id=command.directory_id,
        address=command.address,
        peer_address=command.peer_address,
        rack=command.rack,
        version=command.version,
        state=BrokerState.RUNNING if same is None else same.state,
        is_leaving=known is not None and known.is_leaving,
        regains_vote=known is not None and known.regains_vote,
    )
    if is_replicated:
        broker = replace(broker, feature_level=command.feature_level)
        if same is None:
            broker = replace(broker, state=BrokerState.FENCED, since=index)
        else:
            broker = replace(broker, since=same.since)
    elif same is None:
        image = _remove_previous_incarnation(image, command.broker_id)
    changed = with_broker(image, broker)
    if is_replicated and previous is not None:
        changed = _with_reported_losses(changed, command, previous)
    return changed, Applied(broker.epoch)


def bound_directory_id(image: MetadataImage, broker_id: int) -> str | None:
    """Return the data directory to which a broker id is bound (rule 12), or None if the id is unknown."""
    broker = image.brokers.get(broker_id)
    if broker is not None:
        return broker.directory_id
    voter = image.voters.get(broker_id)
    return None if voter is None else voter.directory_id


def _check_new_incarnation(image: MetadataImage, command: RegisterBroker, before: BrokerImage | None) -> None:
    """Check that a new incarnation may register. `before` is the one that it replaces."""
    if command.feature_level < image.feature_level:
        raise UnsupportedFormat(
            what=f"broker {command.broker_id} knows feature level {command.feature_level}; this cluster is at"
            f" {image.feature_level}"
        )
    if before is not None and before.state is not BrokerState.FENCED:
        raise BrokerNotReady(reason=f"another start of broker {command.broker_id} is {before.state.value}")


def _with_reported_losses(
    image: MetadataImage, command: RegisterBroker, before: BrokerImage
) -> MetadataImage:
    """Apply rules 15 and 50 to the partitions of a broker that has just registered. `before` is its previous
    incarnation.
    """
    reports = {(cut.topic_id, cut.partition): cut for cut in command.cuts}
    was_clean = command.previous_epoch == before.epoch
    can_compare = image.feature_level >= COMPARISON_LEVEL
    has_lost_power = not was_clean and not have_same_boot(command.incarnation, before.incarnation)
    records_power_loss = has_lost_power and image.feature_level >= POWER_LOSS_LEVEL
    broker_id = command.broker_id

    def change(topic: TopicImage, number: int, old: PartitionImage) -> PartitionImage:
        report = reports.get((topic.topic_id, number))
        is_unclean = report is not None or not was_clean
        new = old
        if is_unclean and can_compare:
            new = after_unclean_stop(new, broker_id)
        if records_power_loss:
            new = after_power_loss(new, broker_id)
        # With flush=interval, an unclean stop may lose records without a trace. The replica then leaves the
        # ELR, unless it is unverified, so that its log will be compared.
        may_lack_records = topic.config.flush == "interval" and is_unclean
        lost_seat = may_lack_records and broker_id not in new.unverified
        new = after_registration(new, broker_id, report, image.brokers, lost_seat=lost_seat)
        return as_one_change(old, new)

    return map_partitions(image, broker_id, change, special=reports)


def fence_broker(image: MetadataImage, index: int, command: FenceBroker) -> tuple[MetadataImage, Applied]:
    """Remove a broker from all ISRs, and elect new leaders for its partitions, in a single step (rule 12)."""
    broker = current_incarnation(image, command.broker_id, command.broker_epoch)
    if broker.is_lost:
        return image, Applied()
    changed = with_broker(image, replace(broker, state=BrokerState.FENCED, since=index))
    return _without_broker(changed, broker.broker_id, keep_last=False), Applied()


def unfence_broker(image: MetadataImage, index: int, command: UnfenceBroker) -> tuple[MetadataImage, Applied]:
    """Let a broker lead again. In the same step, partitions that waited for it get a leader, and reported
    losses are settled.
    """
    broker = current_incarnation(image, command.broker_id, command.broker_epoch)
    if broker.state is not BrokerState.FENCED:
        return image, Applied()
    changed = with_broker(image, replace(broker, state=BrokerState.RUNNING, since=index))
    alive = running(changed)
    brokers = changed.brokers
    broker_id = broker.broker_id

    def change(topic: TopicImage, _number: int, old: PartitionImage) -> PartitionImage:
        if old.leader is not None:
            return old
        if broker_id not in old.isr and broker_id not in old.elr:
            return old
        after = with_losses_settled(old, brokers)
        after = with_leader_if_possible(after, alive, topic.min_insync_of(len(old.replicas)))
        return as_one_change(old, after)

    return map_partitions(changed, broker_id, change), Applied()


def stop_broker(image: MetadataImage, index: int, command: StopBroker) -> tuple[MetadataImage, Applied]:
    """Begin a controlled stop: the broker leaves every ISR that has another running member (rule 12).

    The controller repeats the command when a running replica has joined one of the remaining ISRs.
    """
    broker = current_incarnation(image, command.broker_id, command.broker_epoch)
    if broker.state is BrokerState.FENCED:
        return image, Applied()
    if broker.state is BrokerState.RUNNING:
        image = with_broker(image, replace(broker, state=BrokerState.STOPPING, since=index))
    return _without_broker(image, broker.broker_id, keep_last=True), Applied()


def _without_broker(image: MetadataImage, broker_id: int, *, keep_last: bool) -> MetadataImage:
    """Remove a broker from its ISRs, and elect new leaders. With `keep_last`, the broker stays in each ISR
    that has no running member.
    """
    alive = running(image)

    def change(topic: TopicImage, _number: int, old: PartitionImage) -> PartitionImage:
        if broker_id not in old.isr:
            return old
        if keep_last and not any(member in alive for member in old.isr):
            return old
        return without_isr_member(old, broker_id, alive, topic.min_insync_of(len(old.replicas)))

    return map_partitions(image, broker_id, change)


def with_broker(image: MetadataImage, broker: BrokerImage) -> MetadataImage:
    """Return the image with this broker added or replaced."""
    brokers = {**image.brokers, broker.broker_id: broker}
    return replace(image, brokers=frozen(dict(sorted(brokers.items()))))


def raise_feature_level(
    image: MetadataImage, _index: int, command: RaiseFeatureLevel
) -> tuple[MetadataImage, Applied]:
    """Raise the feature level by one if all registered brokers and voters support it."""
    if command.level <= image.feature_level:
        return image, Applied()
    if command.level != image.feature_level + 1 or command.level > FEATURE_LEVEL:
        raise UnsupportedFormat(what=f"feature level {command.level} after {image.feature_level}")
    if reason := why_not_raise(image, command):
        if command.level > REPLICATION_LEVEL:  # the same refusal as from versions that do not know the level
            raise UnsupportedFormat(what=f"feature level {command.level} after {image.feature_level}")
        raise InvalidRequest(reason=reason)
    # Only a broker's own registration can say that it records its starts (rule 83). It may be absent.
    supported = min(command.level, STARTS_LEVEL - 1)
    brokers = {
        key: replace(broker, feature_level=max(broker.feature_level, supported))
        for key, broker in image.brokers.items()
    }
    if command.level == KEY_WRITERS_LEVEL:
        image = with_unknown_writers(image)
    if command.level == MOVE_THROTTLE_LEVEL:
        image = with_throttles_on_moves(image)
    return replace(image, feature_level=command.level, brokers=frozen(brokers)), Applied()


def has_recorded_start(broker: BrokerImage) -> bool:
    """Whether the version that stored this registration recorded its starts in its directory (rule 83)."""
    return broker.feature_level >= STARTS_LEVEL


def why_not_raise(image: MetadataImage, command: RaiseFeatureLevel) -> str | None:
    """Return why the feature level cannot be raised (a broker has not reported support), or None."""
    reported = {start.broker_id: start.broker_epoch for start in command.supporters}
    for broker_id in sorted({*image.brokers, *image.voters}):
        broker = image.brokers.get(broker_id)
        if broker is not None and broker.feature_level >= command.level:
            continue
        epoch = 0 if broker is None else broker.epoch  # a voter may never have registered
        if reported.get(broker_id) != epoch:
            return f"broker {broker_id} has not reported to know feature level {command.level}"
    return None


def claim_controller(
    image: MetadataImage, _index: int, command: ClaimController
) -> tuple[MetadataImage, Applied]:
    """Make the claimed term the epoch of the controller."""
    if not image.controller_epoch < command.term < _TERM_END:
        raise FencedEpoch(epoch=command.term, current=image.controller_epoch)
    _check_broker_fields(command.broker_id, ())
    changed = replace(image, controller_id=command.broker_id, controller_epoch=command.term)
    return changed, Applied(command.term)


def allocate_producer_ids(
    image: MetadataImage, _index: int, command: AllocateProducerIds
) -> tuple[MetadataImage, Applied]:
    """Assign a block of producer ids to a broker."""
    broker = image.brokers.get(command.broker_id)
    if broker is None:
        raise InvalidRequest(reason=f"broker {command.broker_id} has not registered")
    if broker.epoch != command.broker_epoch:
        raise FencedEpoch(epoch=command.broker_epoch, current=broker.epoch)
    if not 1 <= command.count <= PRODUCER_IDS_MAX:
        raise InvalidRequest(reason=f"{command.count} producer ids; 1 to {PRODUCER_IDS_MAX} can be had")
    first = image.next_producer_id
    if first + command.count > _PRODUCER_ID_END:
        raise InvalidRequest(reason="all producer ids are taken")
    return replace(image, next_producer_id=first + command.count), Applied(first)


def _check_broker_fields(broker_id: int, texts: Iterable[str]) -> None:
    if not 1 <= broker_id <= BROKER_ID_MAX:
        raise InvalidRequest(reason=f"broker id {broker_id} is not within 1 to {BROKER_ID_MAX}")
    if any(len(text) > TEXT_CHARACTERS_MAX for text in texts):
        raise InvalidRequest(reason=f"an address or name of more than {TEXT_CHARACTERS_MAX} characters")


def _remove_previous_incarnation(image: MetadataImage, broker_id: int) -> MetadataImage:
    """Remove a broker's previous incarnation as leader and from all ISRs, at feature level 1 (rule 12)."""
    changed = {}
    for topic_id, topic in image.topics.items():
        partitions = tuple(
            after_fencing(partition, broker_id, min(topic.min_insync, len(partition.replicas)))
            for partition in topic.partitions
        )
        if any(new is not old for new, old in zip(partitions, topic.partitions, strict=True)):
            changed[topic_id] = replace(topic, partitions=partitions)
    return with_topics(image, changed.values())


def after_fencing(partition: PartitionImage, broker_id: int, min_insync: int) -> PartitionImage:
    """Return the partition without this broker as leader and in the ISR, at feature level 1.

    The last member stays in the ISR, because no other replica has all acknowledged records. `min_insync` is
    the effective minimum (rule 13).
    """
    if broker_id not in partition.isr:
        return partition
    isr = tuple(member for member in partition.isr if member != broker_id) or partition.isr
    leader = None if partition.leader == broker_id else partition.leader
    if isr == partition.isr and leader == partition.leader:
        return partition
    eligible: set[int] = set()
    if len(isr) < min_insync:
        eligible = {*partition.isr, *partition.elr} - set(isr)
    return replace(
        partition,
        leader=leader,
        isr=isr,
        elr=tuple(member for member in partition.replicas if member in eligible),
        partition_epoch=partition.partition_epoch + 1,
    )


def set_agreed_time(
    image: MetadataImage, _index: int, command: SetAgreedTime
) -> tuple[MetadataImage, Applied]:
    """Store the brokers' agreed time, against which a slow clock is detected after a restart (rule 45)."""
    return without_expired(replace(image, agreed_at_ms=command.time_ms)), Applied()
