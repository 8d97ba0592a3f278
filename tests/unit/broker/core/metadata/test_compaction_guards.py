"""Compaction is kept apart from work queues and from growth, whichever command comes first (rule 34)."""

from __future__ import annotations

from dataclasses import replace

import pytest

from millpond.wire.companions import companion_id
from millpond.wire.errors import InvalidRequest
from millpond.wire.feature_levels import FEATURE_LEVEL
from millpond_broker.core.cluster.companions import new_companion
from millpond_broker.core.metadata.apply import from_snapshot, to_snapshot
from millpond_broker.core.metadata.commands import (
    AddPartitions,
    BrokerStart,
    Command,
    DeleteQueue,
    RaiseFeatureLevel,
    SetQueue,
    SetTopicConfig,
)
from millpond_broker.core.metadata.stored_levels import COMPACTION_GUARDS_LEVEL, KEY_HASH_LEVEL
from millpond_broker.storage.options import log_options_of
from tests.support.builders.metadata import Cluster, id_of, topic
from tests.unit.broker.core.metadata.levels import at_level

EMAILS = id_of("emails")
QUEUE = SetQueue(EMAILS, "mailers")
GROW = AddPartitions(EMAILS, 1, ((1,),))


def setting(topic_id: bytes = EMAILS, **config: object) -> SetTopicConfig:
    return SetTopicConfig(topic_id, tuple((key, str(value)) for key, value in config.items()), ())


COMPACT = setting(cleanup_policy="compact")


def refusal(c: Cluster, command: Command) -> str:
    return str(c.refused(command).error)


@pytest.fixture
def c() -> Cluster:
    return at_level(COMPACTION_GUARDS_LEVEL)


@pytest.mark.parametrize(
    ("first", "second", "reason"),
    [(QUEUE, COMPACT, "'mailers'"), (COMPACT, QUEUE, "is compacted"), (COMPACT, GROW, "is compacted")],
)
def test_the_second_is_refused_once_all_brokers_would(
    c: Cluster, first: Command, second: Command, reason: str
) -> None:
    c.must(first)
    assert reason in refusal(c, second)
    earlier = at_level(COMPACTION_GUARDS_LEVEL - 1)
    earlier.must(first)
    earlier.must(second)


def test_a_topic_can_be_compacted_once_its_queue_is_deleted(c: Cluster) -> None:
    for command in (QUEUE, DeleteQueue(EMAILS, "mailers"), COMPACT):
        c.must(command)


@pytest.mark.parametrize("order", [1, -1])
def test_priorities_are_part_of_the_queue(c: Cluster, order: int) -> None:
    high = companion_id(id_of("emails.high"), EMAILS)
    c.must(replace(topic("emails.high", (1,)), topic_id=high))
    first, second = (QUEUE, setting(high, cleanup_policy="both"))[::order]
    c.must(first)
    assert "nobody has handled" in refusal(c, second)


def test_a_topic_that_had_both_before_can_still_be_changed() -> None:
    c = at_level(COMPACTION_GUARDS_LEVEL - 1)
    c.must(QUEUE)
    c.must(COMPACT)
    c.must(RaiseFeatureLevel(COMPACTION_GUARDS_LEVEL, (BrokerStart(1, c.image.brokers[1].epoch),)))
    c.must(setting(retention_ms=1000))
    c.must(SetQueue(EMAILS, "mailers", (("paused", "true"),)))


def test_a_topic_that_has_grown_keeps_its_tombstones_and_promises_no_erasure(c: Cluster) -> None:
    c.must(GROW)
    c.must(COMPACT)
    grown = from_snapshot(to_snapshot(c.image)).topics[EMAILS]
    assert grown == c.image.topics[EMAILS]
    assert log_options_of(grown.config).compaction.delete_retention_ms is None
    assert "has grown" in refusal(c, setting(compaction_lag_ms_max=60_000))
    assert "has_grown" not in dict(new_companion(c.image, grown, "emails.dlq", id_of("dlq")).config)
    with pytest.raises(InvalidRequest):
        new_companion(c.image, grown, "emails.high", id_of("high"))


def test_another_hash_moves_keys_as_growth_does_unless_the_change_says_otherwise() -> None:
    c = at_level(KEY_HASH_LEVEL)
    c.must(GROW)
    c.must(setting(key_hash="murmur2", has_grown="false"))
    c.must(setting(key_hash="murmur2"))
    assert c.image.topics[EMAILS].config.has_grown == "false"
    c.must(setting(key_hash="crc32"))
    assert from_snapshot(to_snapshot(c.image)).topics[EMAILS].config.has_grown == "true"


def test_a_time_to_erase_is_refused_where_it_would_have_no_effect(c: Cluster) -> None:
    assert "needs cleanup_policy" in refusal(c, setting(compaction_lag_ms_max=60_000))
    c.must(setting(cleanup_policy="compact", compaction_lag_ms_max=60_000))
    assert "more than" in refusal(c, setting(compaction_lag_ms_min=60_000))
    c = at_level(FEATURE_LEVEL)
    c.must(setting(cleanup_policy="compact", compaction_lag_ms_max=60_000))
    c.must(new_companion(c.image, c.image.topics[EMAILS], "emails.dlq", id_of("letters")))
