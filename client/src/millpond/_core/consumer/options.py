"""Checks the options that a consumer is opened with, for both consumers and the embedded queue's reader."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from datetime import datetime
from numbers import Integral
from typing import Final

from millpond._core.consumer.subscription import Offsets, Start, Stop, Subscription
from millpond._core.mistaken_times import checked_offset
from millpond.wire.durations import Duration, in_seconds
from millpond.wire.errors import InvalidConfig
from millpond.wire.names import check_consumer_group_name
from millpond.wire.records.record import TopicPartition
from millpond.wire.timestamps import check_number, milliseconds

ASSIGNORS: Final = ("balanced", "range", "round-robin")
SESSION_SECONDS_MIN: Final = 1.0
SESSION_SECONDS_MAX: Final = 1800.0
"""The partitions of a dead member can go unread for this long."""

POLL_RECORDS_DEFAULT: Final = 500
"""As Kafka's `max.poll.records`."""


def checked_group_durations(session_timeout: Duration, commit_interval: Duration) -> tuple[float, float]:
    """Validate `session_timeout` and `commit_interval`, and return them in seconds. Raises InvalidConfig."""
    session_timeout = in_seconds(session_timeout)
    commit_interval = in_seconds(commit_interval)
    check_number(session_timeout, "session_timeout")
    check_number(commit_interval, "commit_interval")
    if not SESSION_SECONDS_MIN <= session_timeout <= SESSION_SECONDS_MAX:
        reason = (
            f"{session_timeout} is not between {SESSION_SECONDS_MIN:g} and {SESSION_SECONDS_MAX:g} seconds"
        )
        raise InvalidConfig(key="session_timeout", reason=reason)
    if not commit_interval > 0:
        raise InvalidConfig(key="commit_interval", reason=f"must be greater than 0, not {commit_interval}")
    return session_timeout, commit_interval


def check_choice(name: str, value: object, choices: tuple[object, ...]) -> None:
    """Raise ValueError unless the value is one of the choices."""
    if value not in choices:
        words = " or ".join(repr(choice) for choice in choices)
        raise ValueError(f"{name}={value!r}; it takes {words}")


def subscription_of(
    topics: tuple[str, ...], pattern: str | re.Pattern[str] | None, partitions: Sequence[int] | None
) -> Subscription:
    """Build a subscription from a consumer's arguments. Raises TypeError, ValueError and InvalidConfig."""
    is_compiled_bytes = isinstance(pattern, re.Pattern) and isinstance(pattern.pattern, bytes)
    if isinstance(pattern, bytes) or is_compiled_bytes:
        raise TypeError("pattern must be a str or a compiled str pattern, not bytes")
    if not topics and pattern is None:
        raise TypeError("a consumer takes topics, or pattern=")
    for topic in topics:
        if not isinstance(topic, str):
            raise TypeError(f"topics must be str, not {type(topic).__name__}; pass each as its own argument")
    try:
        compiled = re.compile(pattern) if isinstance(pattern, str) else pattern
    except re.error as error:
        raise InvalidConfig(key="pattern", reason=str(error)) from None
    if partitions is not None and not partitions:
        raise ValueError("partitions=[] reads nothing; leave it out to read all")
    for partition in partitions or ():
        if type(partition) is not int:
            raise TypeError(f"partitions must be int, not {type(partition).__name__}")
    return Subscription(
        tuple(dict.fromkeys(topics)),
        compiled,
        None if partitions is None else tuple(dict.fromkeys(partitions)),
    )


def checked_start(start: Start) -> Start:
    """Check the `start` argument and return it. Raises TypeError and ValueError."""
    if isinstance(start, Mapping):
        return checked_offsets("start", start)
    _check_position("start", start, ("beginning", "end"))
    return start


def checked_stop(stop: Stop | None) -> Stop | None:
    """Check the `stop` argument and return it. Raises ValueError."""
    _check_position("stop", stop, (None, "end"))
    return stop


def checked_offsets(name: str, offsets: Offsets) -> Offsets:
    """Check offsets by partition, and return a copy. Raises TypeError and ValueError."""
    checked: dict[TopicPartition, int] = {}
    for key, offset in offsets.items():
        match key:
            case (str(topic), Integral() as partition):
                number = checked_offset(offset, f"{name}[{key}]")
                _check_position(f"{name}[{key}]", number, ())
                checked[TopicPartition(topic, int(partition))] = number
            case _:
                raise TypeError(f"the keys of {name} must be like TopicPartition('orders', 0), not {key!r}")
    return checked


def _check_position(name: str, position: object, words: tuple[object, ...]) -> None:
    """Raise unless `position` is an aware datetime, an offset, or one of `words`."""
    if isinstance(position, datetime):
        milliseconds(position, name)
    elif isinstance(position, int) and not isinstance(position, bool):
        if position < 0:
            raise ValueError(f"{name}={position} is negative")
    elif position not in words:
        choices = " or ".join(map(repr, words))
        raise ValueError(f"{name}={position!r}; it takes {choices}, an offset, or an aware datetime")


def check_limits(buffer_bytes: int, trouble_timeout: float) -> None:
    """Raise InvalidConfig unless `buffer_bytes` and `trouble_timeout` are positive numbers."""
    check_number(buffer_bytes, "buffer_bytes")
    check_number(trouble_timeout, "trouble_timeout")
    if buffer_bytes < 1:
        raise InvalidConfig(key="buffer_bytes", reason=f"must be at least 1, not {buffer_bytes}")
    if not trouble_timeout > 0:
        raise InvalidConfig(key="trouble_timeout", reason=f"must be above 0, not {trouble_timeout}")


def check_group(group: str, commit: str, assignor: str, partitions: Sequence[int] | None) -> None:
    """Validate the group options. Raises TypeError, ValueError, InvalidGroupName and InvalidConfig."""
    if not isinstance(group, str):
        raise TypeError(f"group must be a str, not {type(group).__name__}")
    check_consumer_group_name(group)
    if commit not in ("auto", "manual"):
        raise ValueError(f"commit must be 'auto' or 'manual', not {commit!r}")
    if assignor not in ASSIGNORS:
        raise ValueError(f"assignor must be {' or '.join(map(repr, ASSIGNORS))}, not {assignor!r}")
    if partitions is not None:
        raise InvalidConfig(key="partitions", reason="the group assigns partitions; leave it out")


def checked_max_records(max_records: int | None, min_records: int) -> int:
    """Return the most records that a `poll` with these arguments returns. Raises ValueError."""
    if min_records < 1 or isinstance(min_records, float):
        raise ValueError(f"min_records={min_records} is not a count of at least 1")
    if max_records is None:
        return max(POLL_RECORDS_DEFAULT, min_records)
    # A float is rejected because Kafka's `poll` takes seconds as its first argument.
    if max_records < 1 or isinstance(max_records, float):
        raise ValueError(f"max_records={max_records} is not a count of at least 1; seconds are timeout=")
    if min_records > max_records:
        raise ValueError(f"min_records={min_records} is more than max_records={max_records}")
    return max_records
