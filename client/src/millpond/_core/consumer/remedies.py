"""What errors and logs say about a record on which a group's member has failed."""

from __future__ import annotations

import shlex

from millpond.wire.records.record import TopicPartition


def skip_command(group: str, key: TopicPartition, offset: int) -> str:
    where = f"--topic {key.topic} --partition {key.partition} --offset {offset}"
    return f"millpond group skip {shlex.quote(group)} {where}"


def record_note(group: str, key: TopicPartition, offset: int) -> str:
    return (
        f"Group {group!r} has not finished {key.topic}-{key.partition} offset {offset}."
        f" If that record is the cause, skip it with: {skip_command(group, key, offset)}"
    )
