"""Translates between Kafka's settings of topics and the cluster's.

What has no counterpart is refused, unless its value says what holds here anyway. So nothing is accepted and
then ignored, but for how Kafka lays out its files: there are none here.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from enum import IntEnum
from types import MappingProxyType
from typing import Final, NamedTuple

from millpond.errors import InvalidConfig

UNLIMITED: Final = (1 << 63) - 1
"""What Kafka has for "never", where we have -1."""
OURS_MAX: Final = 1 << 62
FLUSH_MS_MIN: Final = 10
FLUSH_MS_MAX: Final = 3_600_000
PARTITIONS: Final = 3
REPLICAS: Final = 3
"""The defaults for a new topic. A cluster with fewer brokers gives it fewer replicas."""
MIN_INSYNC: Final = "min.insync.replicas"
LAG_MAX: Final = "max.compaction.lag.ms"
OWN: Final = "millpond."
"""The prefix of settings that Kafka does not have."""


class Type(IntEnum):
    """The type of a setting's value, as DescribeConfigs reports it."""

    BOOLEAN = 1
    STRING = 2
    INT = 3
    LONG = 5
    DOUBLE = 6
    LIST = 7


class Setting(NamedTuple):
    """A Kafka topic setting with a counterpart in the cluster, and the functions that convert its values."""

    name: str
    ours: str
    type: Type
    default: str
    """The cluster's default, as the cluster writes it."""
    to_ours: Callable[[str], str]
    to_kafka: Callable[[str], str]


class ConfigEntry(NamedTuple):
    """A setting of a topic as Kafka's clients see it."""

    name: str
    value: str
    type: Type
    is_default: bool
    is_read_only: bool = False


class TopicSettings(NamedTuple):
    """The settings that a client asked for, translated for the cluster."""

    config: dict[str, str]
    min_insync: int | None


# --- values ----------------------------------------------------------------------------------------------


def _unchanged(value: str) -> str:
    return value


def _parse_int(value: str) -> int:
    try:
        return int(value)
    except ValueError:
        raise ValueError(f"{value!r} is not a whole number") from None


def _from_kafka_limit(value: str) -> str:
    """Translate a limit. Kafka says "no limit" with -1 or with a huge number."""
    return "-1" if _parse_int(value) >= OURS_MAX else value


def _to_kafka_limit(value: str) -> str:
    return str(UNLIMITED) if value == "-1" else value


def _from_retention_ms(value: str) -> str:
    """Translate retention.ms. Users set 0 to empty a topic, and a millisecond does that too."""
    return "1" if _parse_int(value) == 0 else _from_kafka_limit(value)


def _enum_converters(ours: Mapping[str, str]) -> tuple[Callable[[str], str], Callable[[str], str]]:
    """Return the functions that translate an enumerated value to the cluster's word, and back to Kafka's."""
    kafkas = {our: theirs for theirs, our in ours.items()}

    def to_ours(value: str) -> str:
        if value not in ours:
            raise ValueError(f"{value!r} is not one of {', '.join(ours)}")
        return ours[value]

    return to_ours, lambda value: kafkas.get(value, value)


def _from_cleanup_policy(value: str) -> str:
    words = {word.strip() for word in value.split(",")}
    if not words or not words <= {"delete", "compact"}:
        raise ValueError(f"{value!r} is not delete, compact or both, with a comma")
    return "both" if len(words) == 2 else words.pop()


def _to_cleanup_policy(value: str) -> str:
    return "compact,delete" if value == "both" else value


def _ratio_to_percent(value: str) -> str:
    try:
        ratio = float(value)
    except ValueError:
        raise ValueError(f"{value!r} is not a number") from None
    if not 0 <= ratio <= 1:
        raise ValueError(f"{value} is not between 0 and 1")
    return str(min(max(round(ratio * 100), 1), 99))


def _percent_to_ratio(value: str) -> str:
    return str(int(value) / 100)


def _clamp_flush_ms(value: str) -> str:
    """Clamp flush.ms to the cluster's range. By default, records are synced before the acknowledgement
    anyway.
    """
    if _parse_int(value) < 0:
        raise ValueError("must be at least 0")
    return str(min(max(_parse_int(value), FLUSH_MS_MIN), FLUSH_MS_MAX))


def _from_flush_messages(value: str) -> str:
    """Translate flush.messages. Syncing before each acknowledgement satisfies any count."""
    if _parse_int(value) < 1:
        raise ValueError("must be at least 1")
    return "commit"


def _to_flush_messages(value: str) -> str:
    return "1" if value == "commit" else str(UNLIMITED)


# --- the table -------------------------------------------------------------------------------------------

_DAY_MS: Final = 24 * 3600 * 1000
_WEEK: Final = str(7 * _DAY_MS)
_STORED_AS: Final = {
    "uncompressed": "none",
    "snappy": "lz4",  # as with records that come so. What is shown is the last word for a value
    "producer": "producer",
    "gzip": "gzip",
    "lz4": "lz4",
    "zstd": "zstd",
}
_TIMES: Final = {"CreateTime": "create", "LogAppendTime": "append"}
_TRUTH: Final = {"true": "true", "false": "false"}

SETTINGS: Final = (
    Setting(
        "cleanup.policy", "cleanup_policy", Type.LIST, "delete", _from_cleanup_policy, _to_cleanup_policy
    ),
    Setting("compression.type", "compression", Type.STRING, "producer", *_enum_converters(_STORED_AS)),
    Setting("delete.retention.ms", "delete_retention_ms", Type.LONG, str(_DAY_MS), _unchanged, _unchanged),
    Setting("flush.messages", "flush", Type.LONG, "commit", _from_flush_messages, _to_flush_messages),
    Setting("flush.ms", "flush_interval_ms", Type.LONG, "1000", _clamp_flush_ms, _unchanged),
    Setting(LAG_MAX, "compaction_lag_ms_max", Type.LONG, "-1", _from_kafka_limit, _to_kafka_limit),
    Setting("max.message.bytes", "record_bytes_max", Type.INT, str(1 << 20), _unchanged, _unchanged),
    Setting("message.timestamp.type", "timestamp_type", Type.STRING, "create", *_enum_converters(_TIMES)),
    Setting(
        "min.cleanable.dirty.ratio",
        "compaction_dirty_percent",
        Type.DOUBLE,
        "50",
        _ratio_to_percent,
        _percent_to_ratio,
    ),
    Setting("min.compaction.lag.ms", "compaction_lag_ms_min", Type.LONG, "0", _unchanged, _unchanged),
    Setting("retention.bytes", "retention_bytes", Type.LONG, "-1", _from_kafka_limit, _unchanged),
    Setting("retention.ms", "retention_ms", Type.LONG, _WEEK, _from_retention_ms, _unchanged),
    Setting("segment.bytes", "segment_bytes", Type.INT, str(64 << 20), _unchanged, _unchanged),
    Setting("segment.ms", "segment_ms", Type.LONG, _WEEK, _from_kafka_limit, _unchanged),
    Setting(
        "unclean.leader.election.enable", "unclean_election", Type.BOOLEAN, "false", *_enum_converters(_TRUTH)
    ),
)
_BY_NAME: Final = MappingProxyType({setting.name: setting for setting in SETTINGS})
_BY_OURS: Final = MappingProxyType({setting.ours: setting for setting in SETTINGS})

FIXED_SETTINGS: Final[Mapping[str, str]] = MappingProxyType(
    {
        "compression.gzip.level": "-1",
        "compression.lz4.level": "9",
        "compression.zstd.level": "3",
        "follower.replication.throttled.replicas": "",
        "leader.replication.throttled.replicas": "",
        "local.retention.bytes": "-2",
        "local.retention.ms": "-2",
        "message.timestamp.after.max.ms": "3600000",
        "message.timestamp.before.max.ms": str(UNLIMITED),
        "message.timestamp.difference.max.ms": str(UNLIMITED),
        "remote.log.copy.disable": "false",
        "remote.log.delete.on.disable": "false",
        "remote.storage.enable": "false",
    }
)
"""Settings that cannot be changed, each with the only value accepted: Kafka's default."""

FILE_LAYOUT_SETTINGS: Final = frozenset(
    {
        "file.delete.delay.ms",
        "index.interval.bytes",
        "preallocate",
        "segment.index.bytes",
        "segment.jitter.ms",
    }
)
"""Settings for the layout of Kafka's files. Any value is accepted, and has no effect."""


def from_kafka(settings: Iterable[tuple[str, str]]) -> TopicSettings:
    """Translate Kafka's settings for the cluster. Raises InvalidConfig with Kafka's name of the setting."""
    config: dict[str, str] = {}
    min_insync = None
    for name, given in settings:
        value = _normalize_value(given)
        try:
            if name == MIN_INSYNC:
                min_insync = _parse_int(value)
            elif (found := _BY_NAME.get(name)) is not None:
                if name in ("flush.messages", LAG_MAX) and value == str(UNLIMITED):
                    continue  # nothing is asked for, and older brokers do not know the latter
                config[found.ours] = found.to_ours(value)
            elif name.startswith(OWN):
                config[name.removeprefix(OWN)] = value
            elif name not in FILE_LAYOUT_SETTINGS:
                _check_fixed_setting(name, value)
        except ValueError as error:
            raise InvalidConfig(key=name, reason=str(error)) from None
    return TopicSettings(config, min_insync)


def _normalize_value(value: str) -> str:
    """Normalize a value as Kafka does: strip spaces, and lower the case of `true` and `false`."""
    value = value.strip()
    return _TRUTH.get(value.lower(), value)


def _check_fixed_setting(name: str, value: str) -> None:
    """Raise ValueError unless this is a fixed setting with its only accepted value."""
    if name not in FIXED_SETTINGS:
        raise ValueError("a topic has no such setting here")
    if value != FIXED_SETTINGS[name]:
        raise ValueError(f"cannot be changed here from {FIXED_SETTINGS[name]!r}")


def setting_to_unset(name: str) -> str | None:
    """Return the cluster's setting to reset when a client deletes this one, or None. Raises InvalidConfig."""
    if name in _BY_NAME:
        return _BY_NAME[name].ours
    if name.startswith(OWN):
        return name.removeprefix(OWN)
    if name in FIXED_SETTINGS or name in FILE_LAYOUT_SETTINGS or name == MIN_INSYNC:
        return None
    raise InvalidConfig(key=name, reason="a topic has no such setting here")


def with_kafka_setting_name(error: InvalidConfig) -> InvalidConfig:
    """Return the cluster's error about a setting, with the name that the client used for it."""
    if "." in error.key:  # it has that name: the refusal is this gateway's own
        return error
    found = _BY_OURS.get(error.key)
    name = {"min_insync": MIN_INSYNC, "partitions": "partitions", "replicas": "replication factor"}
    return InvalidConfig(
        key=found.name if found else name.get(error.key, OWN + error.key), reason=error.reason
    )


def to_kafka(config: Mapping[str, str], min_insync: int, replicas: int) -> Iterator[ConfigEntry]:
    """Yield a topic's settings under Kafka's names, and with the prefix `millpond.` those that Kafka
    lacks.
    """
    for setting in SETTINGS:
        if setting.ours in config:
            value = config[setting.ours]
            is_fixed = setting.ours == "flush"
            yield ConfigEntry(
                setting.name, setting.to_kafka(value), setting.type, value == setting.default, is_fixed
            )
    yield ConfigEntry(MIN_INSYNC, str(min_insync), Type.INT, min_insync == majority_of(replicas))
    for name, only in FIXED_SETTINGS.items():
        yield ConfigEntry(name, only, Type.STRING, is_default=True, is_read_only=True)
    for name, value in config.items():
        if name not in _BY_OURS:
            yield ConfigEntry(OWN + name, value, Type.STRING, value == _OWN_DEFAULTS.get(name))


_OF_BROKERS: Final = MappingProxyType(
    {
        "cleanup.policy": "log.cleanup.policy",
        "compression.type": "compression.type",
        "delete.retention.ms": "log.cleaner.delete.retention.ms",
        "max.message.bytes": "message.max.bytes",
        "message.timestamp.type": "log.message.timestamp.type",
        "min.cleanable.dirty.ratio": "log.cleaner.min.cleanable.ratio",
        "min.compaction.lag.ms": "log.cleaner.min.compaction.lag.ms",
        "retention.bytes": "log.retention.bytes",
        "retention.ms": "log.retention.ms",
        "segment.bytes": "log.segment.bytes",
        "segment.ms": "log.roll.ms",
        "unclean.leader.election.enable": "unclean.leader.election.enable",
    }
)
"""For each setting of a topic, the name of the Kafka broker setting that holds its default."""


def broker_defaults(brokers: int) -> Iterator[ConfigEntry]:
    """Yield the defaults for topics in a cluster of this size, as the settings of a Kafka broker."""
    replicas = min(max(brokers, 1), REPLICAS)
    numbers = {"num.partitions": PARTITIONS, "default.replication.factor": replicas}
    for name, number in (numbers | {MIN_INSYNC: majority_of(replicas)}).items():
        yield ConfigEntry(name, str(number), Type.INT, is_default=True, is_read_only=True)
    for of_topic, name in _OF_BROKERS.items():
        setting = _BY_NAME[of_topic]
        yield ConfigEntry(
            name, setting.to_kafka(setting.default), setting.type, is_default=True, is_read_only=True
        )


_OWN_DEFAULTS: Final = MappingProxyType(
    {"schema": "none", "catch_up_rate": "-1", "restoring": "0", "has_grown": "false", "key_hash": "murmur3"}
)


def majority_of(replicas: int) -> int:
    """Return the default of `min.insync.replicas`."""
    return replicas // 2 + 1
