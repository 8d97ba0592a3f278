"""Rejects a declared retention that would never apply (rule 81)."""

from __future__ import annotations

from collections.abc import Mapping

from millpond.wire.errors import InvalidConfig


def check_retention(config: Mapping[str, object]) -> None:
    """Raise InvalidConfig if `config` limits the retention of a topic that is only compacted.

    Kafka accepts that combination, so a limit passes if the Kafka gateway has noted it as a client's.
    """
    if config.get("cleanup_policy") != "compact":
        return
    for unit in ("ms", "bytes"):
        key = f"retention_{unit}"
        if str(config.get(key)) not in ("None", "-1") and f"note.kafka.retention.{unit}" not in config:
            raise InvalidConfig(
                key=key,
                reason="has no effect with cleanup_policy 'compact', which keeps each key forever;"
                " omit it, or use cleanup_policy 'both' to delete old keys too",
            )
