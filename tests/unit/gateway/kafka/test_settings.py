"""Kafka's settings of topics are ours, or are refused."""

from __future__ import annotations

from dataclasses import fields

import pytest

from millpond.errors import InvalidConfig
from millpond_broker.core.metadata.topic_config import TopicConfig
from millpond_gateway.kafka.handlers.topic_settings import (
    FILE_LAYOUT_SETTINGS,
    FIXED_SETTINGS,
    KEY_HASH,
    OWN,
    SETTINGS,
    UNLIMITED,
    change_topic,
    new_topic,
    to_kafka,
    with_kafka_setting_name,
)

DEFAULTS = {
    field.name: "-1" if field.default is None else str(field.default) for field in fields(TopicConfig)
}


def from_kafka(settings):
    return new_topic(dict(settings), 3)


def own_settings(config, min_insync=2):
    return {each.name: each.value for each in to_kafka(config, min_insync, 3) if not each.is_default}


def changed(config, given, deleted=()):
    wanted = change_topic(config, given, deleted, 3)
    TopicConfig.parse(after := {**config, **wanted.config}).check_together()
    return DEFAULTS | {key: value for key, value in after.items() if key not in wanted.unset}


def test_settings_read_back_as_written_until_another_tool_changes_them():
    written = {
        "cleanup.policy": "delete",
        "compression.type": "snappy",
        "retention.ms": "0",
        "retention.bytes": "-5",
        "segment.bytes": str(2**31 - 1),
        "segment.index.bytes": "1000",
        "min.cleanable.dirty.ratio": "0.001",
        "min.insync.replicas": "5",
        "max.compaction.lag.ms": "60000",
        "flush.messages": "10000",
        "remote.storage.enable": "false",
        "millpond.flush": "commit",
        "millpond.note.owner": "billing, Berlin",
    }
    wanted = new_topic(written, 3)
    config = changed(DEFAULTS | wanted.config, {}) | {"has_grown": "true"}
    assert own_settings(config, wanted.min_insync) == written
    assert own_settings(config | {"compression": "zstd"}, 3) == written | {"compression.type": "zstd"}
    assert own_settings(changed(config, {}, written)) == {}


def test_the_longest_lag_takes_effect_once_the_topic_is_compacted():
    config = changed(DEFAULTS, {"max.compaction.lag.ms": "60000"})
    assert config["compaction_lag_ms_max"] == "-1"
    assert changed(config, {"cleanup.policy": "compact"})["compaction_lag_ms_max"] == "60000"


def test_a_topic_that_a_kafka_client_creates_without_settings_has_only_defaults():
    shown = list(to_kafka(DEFAULTS | new_topic({}, 3).config, 2, 3))
    assert [setting.name for setting in shown if not setting.is_default] == []
    own = {setting.name.removeprefix(OWN) for setting in shown if setting.name.startswith(OWN)}
    assert {setting.ours for setting in SETTINGS} | own == set(DEFAULTS)


OTHER_VALUES = {
    "flush": "interval",
    "flush_interval_ms": "50",
    "retention_ms": "-1",
    "retention_bytes": "0",
    "segment_bytes": "4096",
    "segment_ms": "-1",
    "record_bytes_max": "100",
    "idempotency_keys_max": "1000",
    "cleanup_policy": "both",
    "compaction_dirty_percent": "29",
    "compaction_lag_ms_min": "5",
    "compaction_lag_ms_max": "60000",
    "delete_retention_ms": "0",
    "has_grown": "true",
    "key_hash": "crc32",
    "key_index": "true",
    "keys_max": "10",
    "compression": "lz4",
    "timestamp_type": "append",
    "unclean_election": "true",
    "schema": "id",
    "split_keys": "allow",
}


@pytest.mark.parametrize("key", sorted(DEFAULTS.keys() - {"catch_up_rate", "restoring"}))
@pytest.mark.parametrize("key_hash", [DEFAULTS["key_hash"], KEY_HASH])
def test_every_setting_survives_a_copy_by_mirror_maker(key: str, key_hash: str):
    """It creates the copy with all but the defaults. Later it sets these again, and deletes the defaults."""
    source = DEFAULTS | {"cleanup_policy": "compact", "key_hash": key_hash} | {key: OTHER_VALUES[key]}
    shown = [each for each in to_kafka(source, 2, 3) if not each.is_read_only]
    chosen = {each.name: each.value for each in shown if not each.is_default}
    copy = DEFAULTS | new_topic(chosen, 3).config
    assert TopicConfig.parse(copy) == TopicConfig.parse(source)
    synced = changed(copy, chosen, [each.name for each in shown if each.is_default])
    assert TopicConfig.parse(synced) == TopicConfig.parse(source)


def test_a_tool_that_deletes_the_settings_that_it_does_not_manage_moves_no_key():
    config = DEFAULTS | {"key_hash": "crc32", "has_grown": "true", "cleanup_policy": "compact"}
    unmanaged = own_settings(config).keys() - {"cleanup.policy"}
    assert unmanaged == {"millpond.key_hash", "millpond.has_grown"}
    assert changed(config, {}, unmanaged) == config


def test_what_is_shown_can_be_set_again():
    config = DEFAULTS | {"retention_ms": "60000", "cleanup_policy": "both", "compression": "zstd"}
    shown = to_kafka(config, 2, 3)
    wanted = from_kafka((setting.name, setting.value) for setting in shown)
    assert wanted.min_insync == 2
    assert TopicConfig.parse(wanted.config) == TopicConfig.parse(config)


@pytest.mark.parametrize(
    ("name", "value", "ours"),
    [
        ("cleanup.policy", "delete, compact", {"cleanup_policy": "both"}),
        ("retention.ms", str(UNLIMITED), {"retention_ms": "-1"}),
        ("flush.messages", "10000", {"flush": "commit"}),
        ("flush.messages", str(UNLIMITED), {}),
        ("flush.ms", str(UNLIMITED), {"flush_interval_ms": "3600000"}),
        ("min.cleanable.dirty.ratio", "0.29", {"compaction_dirty_percent": "29"}),
        ("message.timestamp.type", "LogAppendTime", {"timestamp_type": "append"}),
        ("compression.type", "uncompressed", {"compression": "none"}),
        ("compression.type", "snappy", {"compression": "lz4"}),
        ("preallocate", "true", {}),
        ("flush.ms", "0", {"flush_interval_ms": "10"}),
        ("retention.ms", "0", {"retention_ms": "1"}),
        ("min.cleanable.dirty.ratio", "0.001", {"compaction_dirty_percent": "1"}),
        ("min.cleanable.dirty.ratio", "1", {"compaction_dirty_percent": "99"}),
        ("unclean.leader.election.enable", " True", {"unclean_election": "true"}),
        ("remote.storage.enable", "False", {}),
        ("millpond.schema", "required", {"schema": "required"}),
    ],
)
def test_values_are_those_of_the_cluster(name: str, value: str, ours: dict[str, str]):
    wanted = from_kafka([(name, value)])
    translated = {key: each for key, each in wanted.config.items() if not key.startswith("note.")}
    assert translated == {"key_hash": "murmur2"} | ours
    TopicConfig.parse(wanted.config)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("compression.type", "brotli"),
        ("cleanup.policy", ""),
        ("min.insync.replicas", "two"),
        ("min.cleanable.dirty.ratio", "-0.1"),
        ("flush.ms", "-1"),
        ("min.cleanable.dirty.ratio", "nan"),
        ("min.cleanable.dirty.ratio", "inf"),
        ("flush.messages", "0"),
        ("remote.storage.enable", "true"),
        ("message.format.version", "2.8"),
        ("retention_ms", "1000"),
    ],
)
def test_what_has_no_counterpart_is_refused_by_its_name(name: str, value: str):
    with pytest.raises(InvalidConfig) as refused:
        from_kafka([(name, value)])
    assert refused.value.key == name


def test_what_the_cluster_refuses_has_the_name_that_the_client_gave():
    assert with_kafka_setting_name(InvalidConfig(key="segment_bytes", reason="x")).key == "segment.bytes"
    assert with_kafka_setting_name(InvalidConfig(key="schema", reason="x")).key == "millpond.schema"

    assert with_kafka_setting_name(InvalidConfig(key="segment.ms", reason="x")).key == "segment.ms"


def test_each_name_has_one_meaning():
    names = [setting.name for setting in SETTINGS]
    assert len({*names, *FIXED_SETTINGS, *FILE_LAYOUT_SETTINGS}) == len(names) + len(FIXED_SETTINGS) + len(
        FILE_LAYOUT_SETTINGS
    )
