"""Translates between Kafka's settings of topics and the cluster's. "Ours" means the cluster's.

A Kafka setting without a counterpart is refused, unless its value describes what the cluster does anyway. So
no setting is accepted and then ignored. The exception are the settings for the layout of Kafka's files, which
do not exist here.

Each value is also kept in the topic's notes, exactly as the client has written it. So it reads back unchanged
for as long as it still describes the topic.

Tools such as MirrorMaker copy only what is not reported as a default, so a topic of the SDK reports
`millpond.key_hash=murmur3` as its own. Tools delete every setting that they do not manage. So a request to
delete `millpond.key_hash`, or another one of NOT_RESET, leaves the value unchanged.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from enum import IntEnum
from types import MappingProxyType
from typing import Final, NamedTuple

from millpond.errors import InvalidConfig
from millpond.gateways import ORIGIN_NOTE

UNLIMITED: Final = (1 << 63) - 1
"""Kafka's value for "no limit", where the cluster has -1."""
OURS_MAX: Final = 1 << 62
FLUSH_MS_MIN: Final = 10
FLUSH_MS_MAX: Final = 3_600_000
PARTITIONS: Final = 3
REPLICAS: Final = 3
"""The defaults for a new topic. A cluster with fewer brokers gives it fewer replicas."""
MIN_INSYNC: Final = "min.insync.replicas"
FLUSH_MESSAGES: Final = "flush.messages"
LAG_MAX: Final = "max.compaction.lag.ms"
OWN: Final = "millpond."
"""The prefix of settings that Kafka does not have."""
NOTE: Final = "note."
WRITTEN: Final = NOTE + "kafka."
"""The prefix of the notes that hold settings as a client has written them."""
KEY_HASH: Final = "murmur2"
"""The hash of topics that Kafka's clients create."""
NOT_RESET: Final = frozenset({"flush", "has_grown", "key_hash", "split_keys"})
"""Settings that describe the records that a topic has. Tools delete every setting that they do not manage,
and MirrorMaker every default of its source, so deleting one of these leaves its value.
"""
SEGMENT_BYTES_MIN: Final = 1 << 12
SEGMENT_BYTES_MAX: Final = 1 << 30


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


class TopicChange(NamedTuple):
    """What a client has asked for, translated for the cluster."""

    config: dict[str, str]
    unset: list[str]
    min_insync: int | None


# --- values ----------------------------------------------------------------------------------------------


def _unchanged(value: str) -> str:
    return value


def _parse_int(value: str) -> int:
    try:
        return int(value)
    except ValueError:
        raise ValueError(f"{value!r} is not a whole number") from None


def _whole_number(least: int, ours_min: int, ours_max: int = OURS_MAX) -> Callable[[str], str]:
    """Return a function that translates a whole number. It refuses numbers below `least`, as Kafka does, and
    moves other numbers into the cluster's range.
    """

    def to_ours(value: str) -> str:
        if _parse_int(value) < least:
            raise ValueError(f"must be at least {least}")
        return str(min(max(_parse_int(value), ours_min), ours_max))

    return to_ours


def _limit(least: int, ours_min: int) -> Callable[[str], str]:
    """Like `_whole_number`, for a limit. Kafka says "no limit" with a negative or a huge number, and both
    become -1.
    """
    within = _whole_number(least, ours_min)

    def to_ours(value: str) -> str:
        nearest = within(value)
        return nearest if 0 <= _parse_int(value) < OURS_MAX else "-1"

    return to_ours


def _to_kafka_limit(value: str) -> str:
    return str(UNLIMITED) if value == "-1" else value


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
    # Batches with snappy are stored as LZ4 too. In the other direction, the last entry for a value wins, so
    # LZ4 is shown as "lz4".
    "snappy": "lz4",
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
    Setting(
        "delete.retention.ms", "delete_retention_ms", Type.LONG, str(_DAY_MS), _whole_number(0, 0), _unchanged
    ),
    Setting(FLUSH_MESSAGES, "flush", Type.LONG, "commit", _from_flush_messages, _to_flush_messages),
    Setting(
        "flush.ms",
        "flush_interval_ms",
        Type.LONG,
        "1000",
        _whole_number(0, FLUSH_MS_MIN, FLUSH_MS_MAX),
        _unchanged,
    ),
    Setting(LAG_MAX, "compaction_lag_ms_max", Type.LONG, "-1", _limit(1, 1), _to_kafka_limit),
    Setting("max.message.bytes", "record_bytes_max", Type.INT, str(1 << 20), _whole_number(0, 1), _unchanged),
    Setting("message.timestamp.type", "timestamp_type", Type.STRING, "create", *_enum_converters(_TIMES)),
    Setting(
        "min.cleanable.dirty.ratio",
        "compaction_dirty_percent",
        Type.DOUBLE,
        "50",
        _ratio_to_percent,
        _percent_to_ratio,
    ),
    Setting(
        "min.compaction.lag.ms", "compaction_lag_ms_min", Type.LONG, "0", _whole_number(0, 0), _unchanged
    ),
    Setting("retention.bytes", "retention_bytes", Type.LONG, "-1", _limit(-UNLIMITED - 1, 0), _unchanged),
    Setting("retention.ms", "retention_ms", Type.LONG, _WEEK, _limit(-1, 1), _unchanged),
    Setting(
        "segment.bytes",
        "segment_bytes",
        Type.INT,
        str(64 << 20),
        _whole_number(14, SEGMENT_BYTES_MIN, SEGMENT_BYTES_MAX),
        _unchanged,
    ),
    Setting("segment.ms", "segment_ms", Type.LONG, _WEEK, _limit(1, 1), _to_kafka_limit),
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

FILE_LAYOUT_SETTINGS: Final[Mapping[str, str]] = MappingProxyType(
    {
        "file.delete.delay.ms": "60000",
        "index.interval.bytes": "4096",
        "preallocate": "false",
        "segment.index.bytes": "10485760",
        "segment.jitter.ms": "0",
    }
)
"""Settings for the layout of Kafka's files, with Kafka's defaults. Any value is accepted, and
has no effect.
"""


def new_topic(given: Mapping[str, str], replicas: int) -> TopicChange:
    """Translate the settings of a new topic. Raises InvalidConfig."""
    wanted = change_topic({}, given, (), replicas)
    wanted.config.setdefault("key_hash", KEY_HASH)
    return wanted


def change_topic(
    config: Mapping[str, str], given: Mapping[str, str], deleted: Iterable[str], replicas: int
) -> TopicChange:
    """Translate a change of the topic that has `config`. Raises InvalidConfig with Kafka's name of the
    setting.
    """
    put: dict[str, str] = {}
    unset: list[str] = []
    min_insync = None
    for name in deleted:
        keys = _ours_of(name), WRITTEN + name
        unset += [key for key in keys if key and key in config and key not in NOT_RESET]
        min_insync = majority_of(replicas) if name == MIN_INSYNC else min_insync
    for name, text in given.items():
        value = _normalize_value(name, text)
        put |= _translate(name, value, replicas)
        if not name.startswith(OWN + NOTE):
            put[WRITTEN + name] = value
    if MIN_INSYNC in put:
        min_insync = int(put.pop(MIN_INSYNC))
    # The cluster accepts `compaction_lag_ms_max` only for a compacted topic. For any other topic, the value
    # is only kept as a note, and takes effect when the topic becomes compacted.
    lag = _BY_NAME[LAG_MAX]
    after = {key: value for key, value in {**config, **put}.items() if key not in unset}
    is_compacted = after.get("cleanup_policy", "delete") != "delete"
    if WRITTEN + LAG_MAX in after and config.get("cleanup_policy", "delete") == "delete":
        put[lag.ours] = lag.to_ours(after[WRITTEN + LAG_MAX]) if is_compacted else lag.default
    if put.get(lag.ours) == config.get(lag.ours, lag.default) == lag.default:
        del put[lag.ours]  # it has this value already
    return TopicChange(put, unset, min_insync)


def _normalize_value(name: str, value: str) -> str:
    """Normalize a value as Kafka does: strip spaces, and lower the case of `true` and `false`."""
    if name.startswith(OWN + NOTE):
        return value
    value = ",".join(word.strip() for word in value.split(","))
    return _TRUTH.get(value.lower(), value)


def _ours_of(name: str) -> str | None:
    """Return the cluster's name of a setting, or None if it has none. Raises InvalidConfig."""
    if name in _BY_NAME:
        return _BY_NAME[name].ours
    if name.startswith(OWN):
        return name.removeprefix(OWN)
    if name in FIXED_SETTINGS or name in FILE_LAYOUT_SETTINGS or name == MIN_INSYNC:
        return None
    raise InvalidConfig(key=name, reason="a topic has no such setting here")


def _translate(name: str, value: str, replicas: int) -> dict[str, str]:
    """Return the cluster's settings for one Kafka setting, which may be none. Raises InvalidConfig."""
    ours = _ours_of(name)
    try:
        if name == MIN_INSYNC:  # as in Kafka, more than all replicas means all
            return {MIN_INSYNC: _whole_number(1, 1, replicas)(value)}
        if value != FIXED_SETTINGS.get(name, value):
            raise ValueError(f"cannot be changed here from {FIXED_SETTINGS[name]!r}")
        if ours is None or (name, value) == (FLUSH_MESSAGES, str(UNLIMITED)):
            return {}
        return {ours: _BY_NAME[name].to_ours(value) if name in _BY_NAME else value}
    except ValueError as error:
        raise InvalidConfig(key=name, reason=str(error)) from None


def with_kafka_setting_name(error: InvalidConfig) -> InvalidConfig:
    """Return the cluster's error about a setting, with the name that the client used for it."""
    if "." in error.key:  # the error is the gateway's own, and already has Kafka's name
        return error
    found = _BY_OURS.get(error.key)
    name = {"min_insync": MIN_INSYNC, "partitions": "partitions", "replicas": "replication factor"}
    return InvalidConfig(
        key=found.name if found else name.get(error.key, OWN + error.key), reason=error.reason
    )


def to_kafka(config: Mapping[str, str], min_insync: int, replicas: int) -> Iterator[ConfigEntry]:
    """Yield a topic's settings under Kafka's names. Settings that Kafka lacks get the prefix `millpond.`. A
    setting that a client has written is not reported as a default, even if it has the default value.
    """
    now = {**config, MIN_INSYNC: str(min_insync)}
    is_compacted = config.get("cleanup_policy", "delete") != "delete"
    for entry in _entries_of(config, min_insync, replicas):
        written = config.get(WRITTEN + entry.name)
        is_dormant = entry.name == LAG_MAX and not is_compacted
        if written is not None and (is_dormant or _is_in_effect(entry.name, written, now, replicas)):
            yield entry._replace(value=written, is_default=False, is_read_only=False)
        else:
            yield entry


def _is_in_effect(name: str, written: str, now: Mapping[str, str], replicas: int) -> bool:
    """Whether a setting still has the value that a client wrote. Other tools may have changed the setting
    without changing its note.
    """
    try:
        return _translate(name, written, replicas).items() <= now.items()
    except InvalidConfig:  # somebody has edited the note
        return False


def _entries_of(config: Mapping[str, str], min_insync: int, replicas: int) -> Iterator[ConfigEntry]:
    for setting in SETTINGS:
        if setting.ours in config:
            value = config[setting.ours]
            is_fixed = (setting.ours, value) == ("flush", "interval")
            yield ConfigEntry(
                setting.name, setting.to_kafka(value), setting.type, value == setting.default, is_fixed
            )
    yield ConfigEntry(MIN_INSYNC, str(min_insync), Type.INT, min_insync == majority_of(replicas))
    for name, only in FIXED_SETTINGS.items():
        yield ConfigEntry(name, only, Type.STRING, is_default=True, is_read_only=True)
    for name, default in FILE_LAYOUT_SETTINGS.items():
        yield ConfigEntry(name, default, Type.STRING, is_default=True)
    for name, value in config.items():
        if name == "flush":  # no value of flush.messages asks for "interval"
            if value != _OWN_DEFAULTS[name] or WRITTEN + OWN + name in config:
                yield ConfigEntry(OWN + name, value, Type.STRING, _is_own_default(name, config))
        elif name not in _BY_OURS and not name.startswith(WRITTEN):
            yield ConfigEntry(OWN + name, value, Type.STRING, _is_own_default(name, config))


def _is_own_default(name: str, config: Mapping[str, str]) -> bool:
    """Whether to report a `millpond.` setting as a default. Tools copy only the settings that are not
    defaults, so this holds for each setting that a copy of the topic may lack.
    """
    if name in _TEMPORARY or name.startswith(ORIGIN_NOTE):
        return True
    if name == "has_grown" and config.get("cleanup_policy", "delete") == "delete":
        # Without compaction the setting has no effect, and Kafka's tools expect no new setting after they
        # have added partitions.
        return True
    return config[name] == _OWN_DEFAULTS.get(name)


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
    replicas = default_replicas(brokers)
    numbers = {"num.partitions": PARTITIONS, "default.replication.factor": replicas}
    for name, number in (numbers | {MIN_INSYNC: majority_of(replicas)}).items():
        yield ConfigEntry(name, str(number), Type.INT, is_default=True, is_read_only=True)
    for of_topic, name in _OF_BROKERS.items():
        setting = _BY_NAME[of_topic]
        yield ConfigEntry(
            name, setting.to_kafka(setting.default), setting.type, is_default=True, is_read_only=True
        )


_OWN_DEFAULTS: Final = MappingProxyType(
    {
        "flush": "commit",
        "has_grown": "false",
        "idempotency_keys_max": "600000",
        "key_hash": KEY_HASH,
        "key_index": "false",
        "keys_max": "4000000",
        "schema": "none",
        "split_keys": "reject",
    }
)
"""The values of the `millpond.` settings in a topic that a Kafka client creates without settings. A topic
that the SDK creates has another `key_hash`.
"""
_TEMPORARY: Final = frozenset({"catch_up_rate", "restoring"})
"""Settings that concern only the cluster that has the topic. They are not copied with it."""


def majority_of(replicas: int) -> int:
    """Return the default of `min.insync.replicas`."""
    return replicas // 2 + 1


def default_replicas(brokers: int) -> int:
    """Return how many replicas a new topic gets in a cluster of this size."""
    return min(max(brokers, 1), REPLICAS)
