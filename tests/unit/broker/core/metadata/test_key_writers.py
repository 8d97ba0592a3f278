"""A topic remembers which kind of writer has placed its keys first (rule 84)."""

from __future__ import annotations

from dataclasses import replace

import pytest

from millpond_broker.core.metadata.apply import from_snapshot, to_snapshot
from millpond_broker.core.metadata.commands import (
    AddPartitions,
    BrokerStart,
    RaiseFeatureLevel,
    RecordKeyWriter,
    SetTopicConfig,
)
from millpond_broker.core.metadata.key_writers import (
    GROWTH_MS,
    KAFKA,
    SDK,
    is_admitted,
    partition_counts,
    split_topics,
)
from millpond_broker.core.metadata.stored_levels import KEY_WRITERS_LEVEL
from tests.support.builders.metadata import id_of, topic
from tests.unit.broker.core.metadata.levels import at_level

ORDERS = id_of("orders")


def with_orders(level):
    c = at_level(level)
    c.must(topic("orders", (1,), (1,)))
    return c


def admitted(c):
    assert from_snapshot(to_snapshot(c.image)) == c.image
    return {writer for writer in (SDK, KAFKA) if is_admitted(c.image.topics[ORDERS], writer)}


@pytest.mark.parametrize(("first", "second"), [(SDK, KAFKA), (KAFKA, SDK)])
def test_only_the_first_kind_is_recorded(first, second):
    c = with_orders(KEY_WRITERS_LEVEL)
    for writer in (first, second):
        c.must(RecordKeyWriter(ORDERS, "murmur3", writer))
    assert admitted(c) == {first}
    assert not split_topics(c.image)


def test_a_copy_of_a_topic_has_its_record():
    source, copy = with_orders(KEY_WRITERS_LEVEL), with_orders(KEY_WRITERS_LEVEL)
    source.must(RecordKeyWriter(ORDERS, "murmur3", SDK))
    source.must(SetTopicConfig(ORDERS, (("retention_ms", "1000"),), ()))
    copy.must(SetTopicConfig(ORDERS, source.image.topics[ORDERS].config_set, ()))
    copy.must(RecordKeyWriter(ORDERS, "murmur3", KAFKA))
    assert admitted(copy) == {SDK}


def test_earlier_numbers_of_partitions_count_only_for_a_while():
    c = with_orders(KEY_WRITERS_LEVEL)
    for count in 2, 3:
        c.must(AddPartitions(ORDERS, count, ((1,),)))
    later = replace(c.image, agreed_at_ms=c.image.agreed_at_ms + GROWTH_MS)
    assert [partition_counts(it, it.topics[ORDERS]) for it in (c.image, later)] == [[4, 2, 3], [4]]


def test_another_hash_clears_the_record_and_outdates_those_on_their_way():
    c = with_orders(KEY_WRITERS_LEVEL)
    c.must(RecordKeyWriter(ORDERS, "murmur3", KAFKA))
    c.must(SetTopicConfig(ORDERS, (("key_hash", "crc32"),), ()))
    c.must(RecordKeyWriter(ORDERS, "murmur3", KAFKA))
    c.must(RecordKeyWriter(ORDERS, "crc32", SDK))
    assert admitted(c) == {SDK}


@pytest.mark.parametrize("remedy", [("key_hash", "crc32"), ("split_keys", "allow")])
def test_a_topic_from_before_the_upgrade_takes_both_and_is_reported_until_an_operator_decides(remedy):
    c = with_orders(KEY_WRITERS_LEVEL - 1)
    c.must(RaiseFeatureLevel(KEY_WRITERS_LEVEL, (BrokerStart(1, c.image.brokers[1].epoch),)))
    c.must(RecordKeyWriter(ORDERS, "murmur3", SDK))
    assert not split_topics(c.image)
    c.must(RecordKeyWriter(ORDERS, "murmur3", KAFKA))
    assert admitted(c) == {SDK, KAFKA}
    assert split_topics(c.image) == ["orders"]
    c.must(SetTopicConfig(ORDERS, (remedy,), ()))
    assert not split_topics(c.image)
