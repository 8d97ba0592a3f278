"""The settings of a topic: the keys of `--config k=v`, their bounds, and the feature level that each needs.

Refusals are part of the replicated metadata. Below a key's feature level, the key is therefore refused with
exactly the text that versions without the key use.

The docstrings of `TopicConfig`'s fields are shown to users, in the manual and through `rpc.admin`.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from dataclasses import dataclass
from difflib import get_close_matches
from functools import cache
from types import MappingProxyType
from typing import Any, Final, Literal

from millpond.wire.errors import InvalidConfig
from millpond.wire.feature_levels import FEATURE_LEVEL
from millpond.wire.origins import EARLIER_NOTE, NOTE_LENGTH_MAX, NOTES_MAX
from millpond.wire.partitioner import KEY_HASHES
from millpond.wire.records.batch import BODY_BYTES_MAX
from millpond_broker.core.metadata.stored_levels import (
    COMPACTION_GUARDS_LEVEL,
    DECLARATIONS_LEVEL,
    IDEMPOTENCY_LEVEL,
    KEY_HASH_LEVEL,
    KEY_WRITERS_LEVEL,
    KEYS_LEVEL,
    REBALANCE_LEVEL,
    RESTORING_LEVEL,
    SCHEMAS_LEVEL,
    TOPIC_SETTINGS_LEVEL,
)

_DAY_MS: Final = 24 * 3600 * 1000
NOTE: Final = "note."
"""The prefix of keys that hold a text for people or tools, and have no effect on the topic."""


def _integer_field(
    default: int | None, minimum: int, maximum: int, *, unlimited: bool = False, level: int = 0
) -> Any:
    """Return a field with inclusive bounds. With `unlimited`, -1 in a configuration means None: no limit."""
    metadata = {"bounds": (minimum, maximum, unlimited), "level": level}
    return dataclasses.field(default=default, metadata=metadata)


def _choice_field(
    default: str, *choices: str, level: int = 0, aliases: Mapping[str, str] | None = None
) -> Any:
    """Return a field that accepts one of the given words. `level` is that of all words but the default."""
    metadata = {"choices": choices, "aliases": aliases or {}, "level": level}
    return dataclasses.field(default=default, metadata=metadata)


@dataclass(frozen=True, kw_only=True)
class TopicConfig:
    """The settings of a topic. Times are in ms, sizes in bytes; None means no limit and is written as -1."""

    flush: Literal["commit", "interval"] = _choice_field("commit", "commit", "interval")
    """When a record is acknowledged: `commit` waits until it is synced to disk; `interval` does not, so a
    power failure may lose records written since the last sync. This setting cannot be changed after topic
    creation."""
    flush_interval_ms: int = _integer_field(1000, 10, 3_600_000)
    """How often records are synced with `flush=interval`. A longer interval reduces overhead, but more
    records may be lost in a power failure."""
    retention_ms: int | None = _integer_field(7 * _DAY_MS, 1, 2**62, unlimited=True)
    """How long records are kept, measured from their timestamp or write time, whichever is later. Only whole
    segments are deleted, so a record may stay a quarter longer."""
    retention_bytes: int | None = _integer_field(None, 0, 2**62, unlimited=True)
    """The amount of data to retain per partition. The oldest segment is deleted if the remaining segments
    still hold at least this much."""
    segment_bytes: int = _integer_field(64 << 20, 1 << 12, 1 << 30)
    """The size at which the log rolls over to a new segment file. Retention deletes whole segments."""
    segment_ms: int | None = _integer_field(7 * _DAY_MS, 1, 2**62, unlimited=True)
    """The span of record timestamps after which a new segment is rolled. One is also rolled after a quarter
    of `retention_ms`."""
    record_bytes_max: int = _integer_field(1 << 20, 1, BODY_BYTES_MAX // 2)
    """The maximum combined size of a record's key, value and headers. Every consumer needs enough memory for
    a record this large."""
    idempotency_keys_max: int = _integer_field(600_000, 1000, 10_000_000, level=IDEMPOTENCY_LEVEL)
    """The number of idempotency keys retained per partition. Each uses about 40 bytes on every replica. If
    more arrive within a day, the oldest are evicted early and brokers log a warning."""
    cleanup_policy: Literal["delete", "compact", "both"] = _choice_field(
        "delete",
        "delete",
        "compact",
        "both",
        level=TOPIC_SETTINGS_LEVEL,
        aliases={"compact,delete": "both", "delete,compact": "both"},
    )
    """`delete` discards old segments. `compact` keeps the latest record for each key indefinitely; a record
    without a value deletes its key, and records without a key are rejected. `both` applies both policies. A
    compacted topic cannot be switched back to `delete`."""
    compaction_dirty_percent: int = _integer_field(50, 1, 99, level=TOPIC_SETTINGS_LEVEL)
    """The percentage of a partition that must be uncompacted before compaction runs again. Lower values save
    space and speed up reads; higher values reduce disk writes."""
    compaction_lag_ms_min: int = _integer_field(0, 0, 2**62, level=TOPIC_SETTINGS_LEVEL)
    """The minimum time a record is retained, even if a newer record has the same key."""
    compaction_lag_ms_max: int | None = _integer_field(
        None, 1, 2**62, unlimited=True, level=COMPACTION_GUARDS_LEVEL
    )
    """The maximum time an overwritten or deleted value remains on any running replica's disk. Half of the
    time beyond `compaction_lag_ms_min` is reserved for compaction, so allow at least a few seconds. Applies
    only to compacted topics without `has_grown`. If unset, topics with `key_index` and internal gateway
    tables use one day."""
    delete_retention_ms: int = _integer_field(_DAY_MS, 0, 2**62, level=TOPIC_SETTINGS_LEVEL)
    """How long a tombstone is retained after it is first compacted. Consumers that lag further behind may
    miss it."""
    has_grown: Literal["false", "true"] = _choice_field(
        "false", "false", "true", level=COMPACTION_GUARDS_LEVEL
    )
    """Set by brokers when partitions are added or `key_hash` changes, since a key may then have records in
    several partitions. Compacted topics then keep tombstones indefinitely, and tables compare timestamps.
    Reset it once no records from before the change remain."""
    key_hash: str = _choice_field("murmur3", *KEY_HASHES, level=KEY_HASH_LEVEL)
    """The hash function that maps keys to partitions. `murmur2` matches the Kafka Java client and is the
    default for topics created by Kafka clients; `crc32` matches librdkafka and confluent-kafka."""
    split_keys: Literal["reject", "allow"] = _choice_field(
        "reject", "reject", "allow", level=KEY_WRITERS_LEVEL
    )
    """What happens if a Kafka client and the SDK would put a key into different partitions. `reject` rejects
    the keyed records of whichever writes second. With `allow`, a key's records may be read out of order."""
    key_index: Literal["false", "true"] = _choice_field("false", "false", "true", level=KEYS_LEVEL)
    """If `true`, leaders maintain the in-memory key index that lazy tables require, and delete keys whose
    `ttl` has expired. Requires `cleanup_policy=compact` and `has_grown=false`."""
    keys_max: int = _integer_field(4_000_000, 1, 100_000_000, level=KEYS_LEVEL)
    """The maximum number of keys per partition when `key_index` is enabled. Each uses about 40 bytes on the
    leader. Additional keys are rejected."""
    compression: Literal["producer", "none", "gzip", "lz4", "zstd"] = _choice_field(
        "producer", "producer", "none", "gzip", "lz4", "zstd", level=TOPIC_SETTINGS_LEVEL
    )
    """The compression codec for stored records. `producer` keeps the producer's codec. With any other value,
    the leader recompresses records sent with a different codec, which costs CPU time."""
    timestamp_type: Literal["create", "append"] = _choice_field(
        "create", "create", "append", level=TOPIC_SETTINGS_LEVEL
    )
    """The source of record timestamps: `create` uses the producer's timestamp, and `append` uses the leader's
    clock at write time."""
    unclean_election: Literal["false", "true"] = _choice_field(
        "false", "false", "true", level=TOPIC_SETTINGS_LEVEL
    )
    """`true` favors availability: if no remaining replica has all acknowledged records, another replica
    becomes leader and any records it is missing are lost."""
    schema: Literal["none", "id", "required"] = _choice_field(
        "none", "none", "id", "required", level=SCHEMAS_LEVEL
    )
    """Which values the topic accepts. With `id`, values must reference a registered schema. With `required`,
    they must reference and match a schema in the topic's own subject."""
    catch_up_rate: int | None = _integer_field(None, 1, 2**62, unlimited=True, level=REBALANCE_LEVEL)
    """A hard limit for each new or returning replica of a partition, in bytes per second. It includes new
    writes, so a replica never catches up if producers write faster. It does not apply while the partition is
    rejecting writes."""
    restoring: int = _integer_field(0, 0, 2**62, level=RESTORING_LEVEL)
    """Set to the backup number while `millpond restore` is restoring the topic. Other clients cannot read
    from or write to the topic until it is reset to 0."""

    @classmethod
    def parse(
        cls,
        settings: Mapping[str, str | int],
        base: TopicConfig | None = None,
        *,
        level: int = FEATURE_LEVEL,
    ) -> TopicConfig:
        """Return `base`, or the defaults, overridden by `settings`. `level` is the feature level of the
        cluster.

        Raises InvalidConfig, which names the key, if a key is unknown, a value is invalid, or the feature of
        a key does not exist at this level. No setting is silently ignored.
        """
        notes: list[str] = []
        if level >= DECLARATIONS_LEVEL:
            settings = {key: value for key, value in settings.items() if key != EARLIER_NOTE}
        if level >= KEY_HASH_LEVEL:
            notes = _checked_notes(settings)
        values: dict[str, Any] = {
            key: _parse_setting(key, value, level) for key, value in settings.items() if key not in notes
        }
        return dataclasses.replace(base or cls(), **values)

    def check_together(self) -> None:
        """Raise InvalidConfig if `key_index` or `compaction_lag_ms_max` conflicts with other settings."""
        if self.key_index == "true" and self.cleanup_policy != "compact":
            raise InvalidConfig(
                key="key_index", reason="needs cleanup_policy 'compact'; to limit an age, use ttl"
            )
        if self.key_index == "true" and self.has_grown == "true":
            raise InvalidConfig(
                key="key_index",
                reason="cannot be kept in a topic that has grown or got another key_hash: a key may be"
                " in any partition; create a new topic, and copy the records",
            )
        if self.compaction_lag_ms_max is None:
            return
        if self.cleanup_policy == "delete":
            reason = "needs cleanup_policy 'compact' or 'both'"
        elif self.compaction_lag_ms_max <= self.compaction_lag_ms_min:
            reason = "must be more than compaction_lag_ms_min"
        elif self.has_grown == "true":
            reason = (
                "cannot be kept in a topic that has grown: a record does not replace one in another"
                " partition; create a new topic, and copy the records"
            )
        else:
            return
        raise InvalidConfig(key="compaction_lag_ms_max", reason=reason)


_FIELDS: Final = MappingProxyType({field.name: field for field in dataclasses.fields(TopicConfig)})
_RESERVED: Final = MappingProxyType(
    {
        "delete_retention_ms": "log compaction",
        "compaction_lag_ms_min": "log compaction",
        "compression": "compression by the broker",
        "unclean_election": "replication",
        "timestamp_type": "log-append time",
    }
)
"""The keys that are refused with the name of their feature below TOPIC_SETTINGS_LEVEL."""


def needs_level(settings: Mapping[str, str | int]) -> int:
    """Return the lowest feature level that supports all these settings, which must be valid."""
    return max((_level_of_setting(key, value) for key, value in settings.items()), default=0)


def texts_of(config: TopicConfig, level: int) -> dict[str, str]:
    """Return the settings that exist at a feature level as text, in which -1 means no limit."""
    values = vars(config)
    return {key: "-1" if values[key] is None else str(values[key]) for key in _keys_at(level)}


@cache
def _keys_at(level: int) -> tuple[str, ...]:
    """Return the keys that exist at a feature level. `cleanup_policy` exists at every level."""
    return tuple(key for key in _FIELDS if key == "cleanup_policy" or level >= _FIELDS[key].metadata["level"])


def _checked_notes(settings: Mapping[str, str | int]) -> list[str]:
    """Return the keys that are notes. Raises InvalidConfig if they are too many or too long."""
    notes = [key for key in settings if key.startswith(NOTE)]
    for key in notes:
        if max(len(key), len(str(settings[key]))) > NOTE_LENGTH_MAX:
            reason = f"a note's key and text may each have up to {NOTE_LENGTH_MAX} characters"
            raise InvalidConfig(key=key[:NOTE_LENGTH_MAX], reason=reason)
    if len(notes) > NOTES_MAX:
        raise InvalidConfig(key=notes[-1], reason=f"a topic may have up to {NOTES_MAX} notes")
    return notes


def _level_of_setting(key: str, value: str | int) -> int:
    if key.startswith(NOTE):
        return KEY_HASH_LEVEL
    # `cleanup_policy` existed before its values other than "delete" did.
    if key == "cleanup_policy" and value == "delete":
        return 0
    return int(_FIELDS[key].metadata["level"])


def _parse_setting(key: str, value: str | int, level: int) -> object:
    """Return the value of one setting. Raises InvalidConfig."""
    is_early_level = level < TOPIC_SETTINGS_LEVEL
    if is_early_level and key in _RESERVED:
        raise InvalidConfig(key=key, reason=f"belongs to {_RESERVED[key]}, which this version does not have")
    known = _keys_at(level)
    if key not in known:
        close = get_close_matches(key, known, n=1)
        guess = f"; did you mean {close[0]}?" if close else ""
        raise InvalidConfig(key=key, reason=f"unknown setting{guess}")
    metadata = _FIELDS[key].metadata
    if choices := metadata.get("choices"):
        if is_early_level and metadata["level"]:
            choices = choices[:1]  # only `cleanup_policy` gets here, and then has only its default
        else:
            value = metadata["aliases"].get(value, value)
        if value not in choices:
            raise InvalidConfig(key=key, reason=f"{value!r} is not one of {', '.join(choices)}")
        return value
    minimum, maximum, unlimited = metadata["bounds"]
    if type(value) not in (int, str):  # a float would be truncated, and a bool is an int
        raise InvalidConfig(key=key, reason=f"{value!r} is not a whole number")
    try:
        number = int(value)
    except (ValueError, TypeError):
        raise InvalidConfig(key=key, reason=f"{value!r} is not a whole number") from None
    if unlimited and number == -1:
        return None
    if not minimum <= number <= maximum:
        either = " or -1 for no limit" if unlimited else ""
        raise InvalidConfig(key=key, reason=f"{number} is not within {minimum} to {maximum}{either}")
    return number
