"""The handlers of commands that create, delete, grow and configure topics.

This module also has `change_partitions`, which sets leaders and ISRs at feature level 1. From level 2 on, the
handlers in `replicas` do that.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Final

from millpond.wire.errors import (
    FencedEpoch,
    InvalidConfig,
    InvalidRequest,
    MillpondError,
    NotEnoughBrokers,
    TopicExists,
    UnknownPartition,
    UnknownTopic,
)
from millpond.wire.names import check_topic_name
from millpond.wire.origins import EARLIER_NOTE
from millpond_broker.core.metadata.commands import (
    ID_BYTES,
    AddPartitions,
    Assignment,
    ChangePartitions,
    CreateTopic,
    DeleteTopic,
    Pairs,
    PartitionChange,
    RecordTrim,
    SetTopicConfig,
)
from millpond_broker.core.metadata.earlier_values import with_earlier_values
from millpond_broker.core.metadata.image import BrokerState, MetadataImage, PartitionImage, TopicImage, frozen
from millpond_broker.core.metadata.key_writers import with_growth, with_writers
from millpond_broker.core.metadata.partition_transitions import with_cleared_elr
from millpond_broker.core.metadata.queues import check_no_queue
from millpond_broker.core.metadata.results import Applied, Refused, RefusedItem
from millpond_broker.core.metadata.stored_levels import (
    COMPACTION_GUARDS_LEVEL,
    COMPARISON_LEVEL,
    DEBEZIUM_LEVEL,
    DECLARATIONS_LEVEL,
    KEY_WRITERS_LEVEL,
    REPLICATION_LEVEL,
)
from millpond_broker.core.metadata.topic_changes import tally, with_topics
from millpond_broker.core.metadata.topic_config import TopicConfig

PARTITIONS_MAX: Final = 10_000
"""The maximum number of partitions of one topic. Each partition has files, and an entry in every image."""
PARTITIONS_TOTAL_MAX: Final = 50_000
"""The maximum number of partitions of all topics, so that a snapshot of the image can be sent between voters.
"""
REPLICAS_MAX: Final = 1000
EPOCH_MAX: Final = (1 << 31) - 1
"""Leader and partition epochs have 32 bits in messages and batches."""


def create_topic(image: MetadataImage, _index: int, command: CreateTopic) -> tuple[MetadataImage, Applied]:
    """Create a topic. Each partition is led at once by the first of its replicas that is running."""
    check_topic_name(command.name, allows_heartbeats=image.feature_level >= DEBEZIUM_LEVEL)
    if command.owner_id:
        _topic(image, command.owner_id)  # raises if the topic of this companion is gone (rule Q8)
    if command.name in image.topic_ids:
        raise TopicExists(topic=command.name)
    if len(command.topic_id) != ID_BYTES or command.topic_id in image.topics:
        raise InvalidRequest(reason=f"a topic id has {ID_BYTES} bytes, and is new")
    if not 1 <= command.replicas <= REPLICAS_MAX:
        raise InvalidRequest(reason=f"{command.replicas} replicas")
    if not 1 <= command.min_insync <= command.replicas:
        raise InvalidRequest(reason=f"min_insync {command.min_insync} of {command.replicas} replicas")
    if not 1 <= len(command.assignments) <= PARTITIONS_MAX:
        raise InvalidRequest(
            reason=f"{len(command.assignments)} partitions; 1 to {PARTITIONS_MAX} can be had"
        )
    _check_partition_total(image, len(command.assignments))
    config_set = _merge_settings(image, (), command.config, ())
    topic = TopicImage(
        topic_id=command.topic_id,
        name=command.name,
        replicas=command.replicas,
        min_insync=command.min_insync,
        config=TopicConfig.parse(dict(config_set), level=image.feature_level),
        config_set=config_set,
        partitions=_new_partitions(image, command.assignments, command.replicas),
    )
    topic.config.check_together()
    return with_topics(image, [topic]), Applied()


def delete_topic(image: MetadataImage, _index: int, command: DeleteTopic) -> tuple[MetadataImage, Applied]:
    """Delete a topic. Its name can be used again."""
    topic = _topic(image, command.topic_id)
    return with_topics(image, removed=[topic.topic_id]), Applied()


def record_trim(image: MetadataImage, _index: int, command: RecordTrim) -> tuple[MetadataImage, Applied]:
    """Raise `trimmed_to` in existing partitions."""
    topic = _topic(image, command.topic_id)
    trimmed_to = dict(topic.trimmed_to)
    for number, offset in command.offsets:
        if number < len(topic.partitions) and offset > trimmed_to.get(number, 0):
            trimmed_to[number] = offset
    return with_topics(
        image, [replace(topic, trimmed_to=frozen(dict(sorted(trimmed_to.items()))))]
    ), Applied()


def add_partitions(
    image: MetadataImage, _index: int, command: AddPartitions
) -> tuple[MetadataImage, Applied]:
    """Add partitions after the existing ones. That cancels a growth in order."""
    topic = _topic(image, command.topic_id)
    existing = len(topic.partitions)
    if command.first_partition != existing:
        raise InvalidRequest(
            reason=f"{topic.name!r} has {existing} partitions now, not {command.first_partition}"
        )
    if not 1 <= len(command.assignments) <= PARTITIONS_MAX - existing:
        raise InvalidRequest(
            reason=f"{existing + len(command.assignments)} partitions; up to {PARTITIONS_MAX} can be had"
        )
    _check_partition_total(image, len(command.assignments))
    added = _new_partitions(image, command.assignments, topic.replicas)
    if image.feature_level >= COMPACTION_GUARDS_LEVEL:
        check_may_grow(topic)
        config_set = _merge_settings(image, topic.config_set, (("has_grown", "true"),), ())
        topic = replace(topic, config=replace(topic.config, has_grown="true"), config_set=config_set)
    if image.feature_level >= KEY_WRITERS_LEVEL:
        topic = with_growth(image, topic)
    return with_topics(image, [replace(topic, partitions=topic.partitions + added, growing=None)]), Applied()


def check_may_grow(topic: TopicImage) -> None:
    """Raise InvalidRequest if the topic is compacted, and so cannot get more partitions (rule 34)."""
    if topic.config.cleanup_policy != "delete":
        raise InvalidRequest(
            reason=f"{topic.name!r} is compacted: with more partitions, most keys would go to another one,"
            " and their old values would stay behind; create a new topic, and copy the records"
        )


def set_topic_config(
    image: MetadataImage, _index: int, command: SetTopicConfig
) -> tuple[MetadataImage, Applied]:
    """Change settings, all or none. `flush` cannot be changed.

    Another `key_hash` moves keys to other partitions, as growth does. So it sets `has_grown`, unless the
    command itself sets or resets that.
    """
    topic = _topic(image, command.topic_id)
    config_set = _merge_settings(image, topic.config_set, command.set, command.unset)
    config = TopicConfig.parse(dict(config_set), level=image.feature_level)
    changes_key_hash = config.key_hash != topic.config.key_hash
    moves_keys = changes_key_hash and len(topic.partitions) > 1
    named = (*dict(command.set), *command.unset)
    if moves_keys and "has_grown" not in named:
        config_set = _merge_settings(image, config_set, (("has_grown", "true"),), ())
        config = replace(config, has_grown="true")
    if config.flush != topic.config.flush:
        raise InvalidConfig(key="flush", reason="is fixed when the topic is created")
    keeps_key_index = config.key_index == "true" and topic.config.key_index == "true"
    if changes_key_hash and keeps_key_index:
        raise InvalidConfig(key="key_hash", reason="cannot change while the topic has a key index")
    if config.cleanup_policy == "delete" and topic.config.cleanup_policy != "delete":
        raise InvalidConfig(key="cleanup_policy", reason="cannot go back to 'delete' once it was another")
    config.check_together()
    if image.feature_level >= COMPACTION_GUARDS_LEVEL:
        check_no_queue(image, topic, config)
    replicas = topic.replicas if command.replicas is None else command.replicas
    if not 1 <= replicas <= REPLICAS_MAX:
        raise InvalidRequest(reason=f"{replicas} replicas")
    changed = replace(topic, config=config, config_set=config_set, replicas=replicas)
    if command.min_insync is not None and command.min_insync != topic.min_insync:
        if not 1 <= command.min_insync <= replicas:
            raise InvalidRequest(reason=f"min_insync {command.min_insync} of {replicas} replicas")
        changed = replace(changed, min_insync=command.min_insync)
        if image.feature_level < COMPARISON_LEVEL:
            changed = replace(changed, partitions=tuple(map(with_cleared_elr, topic.partitions)))
    # A standby or a restore sets the earlier values to those of its source.
    if image.feature_level >= DECLARATIONS_LEVEL and EARLIER_NOTE not in named:
        changed = with_earlier_values(topic, with_writers(changed, ()) if changes_key_hash else changed)
    return with_topics(image, [changed]), Applied()


def change_partitions(
    image: MetadataImage, _index: int, command: ChangePartitions
) -> tuple[MetadataImage, Applied]:
    """Apply each change on its own, in order, based on the results of the earlier ones (rules 11 and 12)."""
    if image.feature_level >= REPLICATION_LEVEL:
        raise InvalidRequest(reason="from level 2 on, partitions change by what is asked of them")
    changed: dict[bytes, dict[int, PartitionImage]] = {}
    refused = []
    for position, change in enumerate(command.changes):
        try:
            topic = _topic(image, change.topic_id)
            changed_earlier = changed.get(change.topic_id, {}).get(change.partition)
            old = changed_earlier or _partition(topic, change.partition)
            new = _checked_partition_change(image, old, change)
            changed.setdefault(change.topic_id, {})[change.partition] = new
        except MillpondError as error:
            refused.append(RefusedItem(position, Refused.of(error)))
    topics = []
    for topic_id, states in changed.items():
        topic = image.topics[topic_id]
        partitions = tuple(states.get(number, state) for number, state in enumerate(topic.partitions))
        topics.append(replace(topic, partitions=partitions))
    return with_topics(image, topics), Applied(tuple(refused))


# --- one partition ---------------------------------------------------------------------------------------


def _new_partitions(
    image: MetadataImage, assignments: Sequence[Assignment], replicas: int
) -> tuple[PartitionImage, ...]:
    return tuple(_new_partition(image, assignment, replicas) for assignment in assignments)


def _new_partition(image: MetadataImage, assignment: Assignment, replicas: int) -> PartitionImage:
    """Create a partition whose running replicas are in sync, since nothing was acknowledged yet."""
    if len(assignment) != replicas or len(set(assignment)) != replicas:
        raise InvalidRequest(reason=f"replicas {assignment[:REPLICAS_MAX]}, and there are to be {replicas}")
    if unknown := [member for member in assignment if member not in image.brokers]:
        raise InvalidRequest(reason=f"broker {unknown[0]} has not registered")
    running = tuple(member for member in assignment if _is_running(image, member))
    if not running:
        raise NotEnoughBrokers(replicas=replicas, brokers=0)
    return PartitionImage(
        leader=running[0], leader_epoch=0, partition_epoch=0, replicas=assignment, isr=running
    )


def _partition(topic: TopicImage, number: int) -> PartitionImage:
    if not 0 <= number < len(topic.partitions):
        raise UnknownPartition(topic=topic.name, partition=number, partitions=len(topic.partitions))
    return topic.partitions[number]


def _checked_partition_change(
    image: MetadataImage, old: PartitionImage, change: PartitionChange
) -> PartitionImage:
    """Return the partition as requested, after the checks of rule 11."""
    if change.partition_epoch_seen != old.partition_epoch:
        if change.partition_epoch_seen > old.partition_epoch:
            raise InvalidRequest(reason=f"partition epoch {change.partition_epoch_seen} is not there yet")
        raise FencedEpoch(epoch=change.partition_epoch_seen, current=old.partition_epoch)
    _check_leader_epoch(old, change)
    _check_isr_and_elr(image, old, change)
    if max(old.leader_epoch, old.partition_epoch) >= EPOCH_MAX:
        raise InvalidRequest(reason="this partition has no epochs left")
    return PartitionImage(
        leader=change.leader,
        leader_epoch=change.leader_epoch,
        partition_epoch=old.partition_epoch + 1,
        replicas=old.replicas,
        isr=change.isr,
        elr=change.elr,
    )


def _check_leader_epoch(old: PartitionImage, change: PartitionChange) -> None:
    """Check that an election uses exactly the next leader epoch, and any other change the current one."""
    if change.leader_epoch < old.leader_epoch:
        raise FencedEpoch(epoch=change.leader_epoch, current=old.leader_epoch)
    stays = change.leader is None or change.leader == old.leader
    elects = change.leader is not None
    if change.leader_epoch == old.leader_epoch and stays:
        return
    if change.leader_epoch == old.leader_epoch + 1 and elects:
        return
    before = f"after {old.leader} in {old.leader_epoch}"
    raise InvalidRequest(reason=f"leader {change.leader} in epoch {change.leader_epoch}, {before}")


def _check_isr_and_elr(image: MetadataImage, old: PartitionImage, change: PartitionChange) -> None:
    """Check that all members of the new ISR and ELR have the acknowledged records.

    Only a leader that stays may add members to its ISR (rule 10). Only members of the old ISR or ELR can be
    in the new ELR (rule 13), or be elected (rule 14).
    """
    isr = set(change.isr)
    elr = set(change.elr)
    members = isr | elr
    has_duplicates = len(members) != len(change.isr) + len(change.elr)
    if has_duplicates or not members:
        raise InvalidRequest(reason="the ISR and ELR of a partition have each member once, and at least one")
    if not members <= set(old.replicas):
        raise InvalidRequest(reason=f"ISR {change.isr} and ELR {change.elr} of replicas {old.replicas}")
    if not elr <= {*old.isr, *old.elr}:
        raise InvalidRequest(reason=f"ELR {change.elr} of ISR {old.isr} and ELR {old.elr}")
    if change.leader is not None and change.leader not in isr:
        raise InvalidRequest(reason=f"leader {change.leader} is not in the ISR {change.isr}")
    does_leader_stay = change.leader is not None and change.leader_epoch == old.leader_epoch
    if does_leader_stay:
        if stopped := sorted(member for member in isr - set(old.isr) if not _is_running(image, member)):
            raise InvalidRequest(reason=f"broker {stopped[0]} does not run, and cannot join the ISR")
        return
    # Otherwise the ISR cannot gain a member, except that a leader from the ELR replaces an empty ISR.
    is_leader_from_elr = isr == {change.leader} and isr <= set(old.elr)
    replaces_empty_isr = not old.isr and is_leader_from_elr
    if not isr <= set(old.isr) and not replaces_empty_isr:
        raise InvalidRequest(reason=f"ISR {change.isr} without a leader that let it in, of {old.isr}")
    if change.leader is not None and not _is_running(image, change.leader):
        raise InvalidRequest(reason=f"broker {change.leader} does not run, and cannot lead")


# --- helpers ---------------------------------------------------------------------------------------------


def _topic(image: MetadataImage, topic_id: bytes) -> TopicImage:
    topic = image.topics.get(topic_id)
    if topic is None:
        raise UnknownTopic(topic=topic_id.hex())
    return topic


def _is_running(image: MetadataImage, broker_id: int) -> bool:
    broker = image.brokers.get(broker_id)
    return broker is not None and broker.state is BrokerState.RUNNING


def _check_partition_total(image: MetadataImage, added: int) -> None:
    existing = tally(image).partitions
    if existing + added > PARTITIONS_TOTAL_MAX:
        raise InvalidRequest(
            reason=f"{existing} partitions there and {added} more; a cluster has up to {PARTITIONS_TOTAL_MAX}"
        )


def _merge_settings(image: MetadataImage, current: Pairs, put: Pairs, unset: Sequence[str]) -> Pairs:
    """Return the explicit settings after a change, sorted by key. Raises InvalidConfig for a repeated key,
    and for an unknown key to reset.
    """
    named: set[str] = set()
    for key in (*(key for key, _ in put), *unset):
        if key in named:
            raise InvalidConfig(key=key, reason="is given twice")
        named.add(key)
    TopicConfig.parse(_default_values_of(unset), level=image.feature_level)
    values = {key: value for key, value in current if key not in named} | dict(put)
    return tuple(sorted(values.items()))


def _default_values_of(keys: Sequence[str]) -> Mapping[str, str]:
    """Return each key with a valid value, so that only unknown keys are refused."""
    defaults = vars(TopicConfig())
    values = {}
    for key in keys:
        is_unlimited = key in defaults and defaults[key] is None
        values[key] = "-1" if is_unlimited else str(defaults.get(key))
    return values
