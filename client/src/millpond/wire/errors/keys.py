"""The errors of single keys of a table."""

from __future__ import annotations

from typing import Any

from millpond.wire.errors.base import MillpondError, Outcome
from millpond.wire.errors.codes import ErrorCode


class VersionConflict(MillpondError, code=ErrorCode.VERSION_CONFLICT, status="ABORTED"):
    """A key did not have the version that a write `expected`, and nothing was written.

    `current` is the key's entry at that moment, or None if it was absent.
    """

    key: Any
    expected: int
    current: Any = None
    outcome: Outcome = Outcome.NOT_WRITTEN
    message = "key {key!r} does not have version {expected}"


class TooManyKeys(MillpondError, code=ErrorCode.TOO_MANY_KEYS, status="RESOURCE_EXHAUSTED"):
    """The key index of a partition is full. Delete keys, or raise the topic's `keys_max`."""

    topic: str
    partition: int
    limit: int
    outcome: Outcome = Outcome.NOT_WRITTEN
    message = "partition {partition} of topic {topic!r} has reached its keys_max of {limit}"
