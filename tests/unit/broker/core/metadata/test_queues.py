"""Queue groups in the metadata: registered once, with settings that are changed as a whole (rule Q0)."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

from millpond.wire.companions import companion_id
from millpond.wire.errors import ErrorCode, InvalidConfig
from millpond_broker.core.metadata.apply import digest, from_snapshot, to_snapshot
from millpond_broker.core.metadata.commands import DeleteQueue, SetQueue, SetQueueDefaults
from millpond_broker.core.metadata.image import MetadataImage
from millpond_broker.core.metadata.queues import set_queue
from millpond_broker.core.metadata.stored_levels import QUEUE_SETTINGS_LEVEL
from millpond_broker.core.queues.settings import (
    DEFAULTS,
    QueueSettings,
    changed,
    matches,
    settings_of,
    to_pairs,
)
from tests.support.builders.metadata import Cluster, id_of, topic
from tests.unit.broker.core.metadata.levels import at_level

ALL = (
    ("retries", "5000,60000"),
    ("lease", "30000"),
    ("ttl", "600000"),
    ("depth", "1000"),
    ("order", "key"),
    ("dead_letter", "false"),
    ("webhook", "https://example.com/dead"),
    ("rate", "2.5"),
    ("paused", "true"),
)


@pytest.fixture
def c() -> Cluster:
    return at_level(QUEUE_SETTINGS_LEVEL)


def of(image: MetadataImage, group: str = "mailers") -> QueueSettings:
    """Without the version in which it was registered."""
    return replace(settings_of(image, id_of("emails"), group), since=0)


def test_a_queue_is_registered_once_and_later_commands_change_only_what_they_name(c: Cluster) -> None:
    assert of(c.image) == DEFAULTS
    c.must(SetQueue(id_of("emails"), "mailers"))
    assert dict(c.image.topics[id_of("emails")].queues) == {"mailers": replace(DEFAULTS, since=c.index)}
    c.must(SetQueue(id_of("emails"), "mailers", ALL))
    topics = c.image.topics
    c.must(SetQueue(id_of("emails"), "mailers"))
    assert c.image.topics is topics, "a worker that comes later changes nothing"
    c.must(SetQueue(id_of("emails"), "mailers", (("retries", ""),), ("ttl", "rate")))
    expected = QueueSettings((), 30_000, None, 1000, "key", False, "https://example.com/dead", None, True)
    assert of(c.image) == expected


def test_images_with_queues_come_back_and_those_without_are_written_as_before(c: Cluster) -> None:
    assert "queue" not in json.dumps(to_snapshot(c.image))
    c.must(SetQueue(id_of("emails"), "mailers", ALL))
    c.must(SetQueueDefaults("mail*", ALL[:2]))
    again = from_snapshot(json.loads(json.dumps(to_snapshot(c.image))))
    assert again == c.image
    assert digest(again) == digest(c.image)
    c.must(DeleteQueue(id_of("emails"), "mailers"))
    c.must(SetQueueDefaults("mail*"))
    assert not c.image.queue_defaults
    assert "queue" not in json.dumps(to_snapshot(c.image)["topics"])
    assert c.refused(DeleteQueue(id_of("emails"), "mailers")).code is ErrorCode.UNKNOWN_GROUP


def test_a_new_queue_begins_with_the_defaults_of_the_longest_pattern_that_matches(c: Cluster) -> None:
    c.must(SetQueueDefaults("*", (("lease", "1000"), ("order", "strict"))))
    c.must(SetQueueDefaults("em*s", (("lease", "2000"),)))
    c.must(SetQueueDefaults("other-topics", (("lease", "3000"),)))
    c.must(SetQueue(id_of("emails"), "mailers", (("depth", "7"),)))
    assert of(c.image) == QueueSettings(lease_ms=2000, depth=7)
    c.must(SetQueueDefaults("em*s", (("lease", "4000"),)))
    assert of(c.image).lease_ms == 2000, "what is there stays"


def test_companion_topics_have_the_settings_of_their_topic(c: Cluster) -> None:
    low, dead = (companion_id(id_of(name), id_of("emails")) for name in ("low", "dead"))
    of_low = companion_id(id_of("dead-low"), low)
    for topic_id, name in ((low, "emails.low"), (dead, "emails.dlq"), (of_low, "emails.low.dlq")):
        c.must(replace(topic(name, (1,)), topic_id=topic_id))
    c.must(topic("emails.high", (1,)))
    c.must(SetQueue(id_of("emails"), "mailers", (("lease", "9000"),)))
    for topic_id in (low, dead, of_low):
        assert settings_of(c.image, topic_id, "mailers").lease_ms == 9000
    assert settings_of(c.image, id_of("emails.high"), "mailers") == DEFAULTS, "a user has made it"
    c.must(SetQueue(dead, "repairs", (("lease", "7000"),)))
    assert settings_of(c.image, dead, "repairs").lease_ms == 7000, "a queue of its own"


@pytest.mark.parametrize(
    ("key", "text"),
    [
        ("retries", "5,x"),
        ("retries", ",".join(["1"] * 201)),
        ("lease", "999"),
        ("ttl", "0"),
        ("depth", "-1"),
        ("order", "keys"),
        ("dead_letter", "yes"),
        ("webhook", "ftp://x"),
        ("rate", "nan"),
        ("rate", "0"),
        ("nothing", "1"),
    ],
)
def test_a_bad_value_is_refused_by_its_key_and_nothing_changes(c: Cluster, key: str, text: str) -> None:
    refused = c.refused(SetQueue(id_of("emails"), "mailers", (("lease", "5000"), (key, text))))
    assert refused.code is ErrorCode.INVALID_CONFIG
    assert ("key", key) in refused.facts


def test_below_its_level_a_cluster_does_not_know_queues() -> None:
    refused = at_level(QUEUE_SETTINGS_LEVEL - 1).refused(SetQueue(id_of("emails"), "mailers"))
    assert refused.code is ErrorCode.UNSUPPORTED_FORMAT


@pytest.mark.parametrize(
    "settings", [DEFAULTS, changed(DEFAULTS, ALL), changed(DEFAULTS, (("retries", ""),))]
)
def test_settings_are_whole_as_texts(settings: QueueSettings) -> None:
    assert changed(DEFAULTS, to_pairs(settings)) == settings


def test_an_asterisk_stands_for_any_text() -> None:
    assert matches("a", "a")
    assert not matches("a", "ab")
    assert matches("*", "")
    assert matches("a*", "a")
    assert matches("a*b*c", "a-b-b-c")
    assert not matches("a*a", "a")
    assert not matches("a*b*c", "ac")
    assert not matches("*bc*c", "abc")


def test_a_replay_below_its_level_refuses_fair_as_the_brokers_of_that_time_did(c: Cluster) -> None:
    for command in (
        SetQueue(id_of("emails"), "mailers", (("fair", "key"),)),
        SetQueue(id_of("emails"), "mailers", (), ("fair",)),
    ):
        with pytest.raises(InvalidConfig, match=r"unknown setting$"):
            set_queue(c.image, c.index + 1, command)
