"""Rule H1: internal topics in the replicated metadata."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest

from millpond.wire.errors import InvalidRequest
from millpond_broker.core.cluster.internal_topics import (
    GROUPS,
    check_not_internal,
    grown_topics,
    new_internal_topic,
    shown_name,
    topic_id_of,
)
from millpond_broker.core.metadata.commands import (
    AlterPartitions,
    BrokerStart,
    FinishReassignments,
    InSyncChange,
    InSyncMember,
    PartitionSeen,
    RaiseFeatureLevel,
)
from tests.support.builders.metadata import registration, topic
from tests.support.builders.replicas import replicated


def test_the_metadata_have_it_under_a_free_name_and_clients_under_its_own():
    c = replicated(1, 2, 3)
    c.must(topic(GROUPS.stored_name, (1,)))
    c.must(new_internal_topic(c.image, GROUPS))
    made = c.image.topics[GROUPS.topic_id]
    assert (made.name, shown_name(made)) == ("_groups-1", "__groups")
    assert (made.replicas, made.min_insync, len(made.partitions)) == (3, 2, 16)
    assert made.config.retention_ms is None
    assert topic_id_of(c.image, "__groups") == GROUPS.topic_id
    assert topic_id_of(c.image, "_groups-1") is None
    users = topic_id_of(c.image, "_groups")
    assert users is not None
    check_not_internal(users)
    with pytest.raises(InvalidRequest, match="__groups is internal"):
        check_not_internal(GROUPS.topic_id)


def test_an_internal_topic_gets_replicas_on_brokers_that_join_later():
    c = replicated(1)
    c.must(new_internal_topic(c.image, GROUPS))
    assert grown_topics(c.image) == []
    joined = replicated(1, 2, 3)
    joined.must(new_internal_topic(c.image, GROUPS))
    (command,) = grown_topics(joined.image)
    assert joined.must(command).value in ((), None)
    partitions = joined.image.topics[GROUPS.topic_id].partitions
    assert {frozenset(partition.target) for partition in partitions} == {frozenset({1, 2, 3})}
    assert set(Counter(partition.target[0] for partition in partitions).values()) <= {5, 6}
    assert grown_topics(joined.image) == []


def test_a_majority_has_to_be_in_sync_once_the_added_replicas_are():
    """Rule H1: also where the topic was made on one broker. Versions that cannot change it are waited for."""
    c = replicated(1)
    c.must(new_internal_topic(c.image, GROUPS))
    assert c.image.topics[GROUPS.topic_id].min_insync == 1
    for joining in (2, 3):
        c.start(joining)
        c.unfence(joining)
    (moving,) = grown_topics(c.image)
    c.must(moving)
    assert grown_topics(c.image) == []
    all_in_sync(c, GROUPS.topic_id)
    c.must(RaiseFeatureLevel(3, tuple(BrokerStart(broker, c.epoch(broker)) for broker in (1, 2, 3))))
    c.fence(2, 3)
    assert grown_topics(c.image) == [], "a majority of the replicas is not in sync now"
    for returning in (2, 3):
        c.must(replace(registration(returning, start=2), feature_level=3, previous_epoch=c.epoch(returning)))
        c.unfence(returning)
    all_in_sync(c, GROUPS.topic_id)
    (following,) = grown_topics(c.image)
    c.must(following)
    made = c.image.topics[GROUPS.topic_id]
    assert (made.replicas, made.min_insync) == (3, 2)
    assert grown_topics(c.image) == []


def all_in_sync(c, topic_id):
    """Its leaders ask for that, and the controller finishes what was moving."""
    for number, old in enumerate(c.image.topics[topic_id].partitions):
        members = tuple(InSyncMember(member, c.epoch(member), old.partition_epoch) for member in old.replicas)
        change = InSyncChange(topic_id, number, old.leader_epoch, old.partition_epoch, members)
        assert c.must(AlterPartitions(old.leader, c.epoch(old.leader), (change,))).value == ()
        if old.adding or old.removing:
            seen = PartitionSeen(topic_id, number, old.partition_epoch + 1)
            assert c.must(FinishReassignments((seen,))).value == ()
