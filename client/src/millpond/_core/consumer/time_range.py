"""Notices when a read from a time may not return the records that the program expects.

A time only chooses an offset in each partition. Retention may have deleted records after that time, and
records with other timestamps may lie between two such offsets. The consumer logs the warnings.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from millpond.wire.record import TopicPartition

LATE_MS_MIN: Final = 60_000
LATE_FRACTION: Final = 0.1
"""Records are often slightly out of order. One is far outside a range if it precedes it by both this fraction
of the range and `LATE_MS_MIN`.
"""
NAMED_MAX: Final = 3


def earliest_expected_ms(start_ms: int, stop_ms: int) -> int:
    """Return the timestamp below which a record is far outside this range."""
    return start_ms - max(LATE_MS_MIN, int(LATE_FRACTION * (stop_ms - start_ms)))


def out_of_order_warning(key: TopicPartition, early_ms: int) -> str:
    """Return the warning for a record whose timestamp is this long before `start`."""
    return (
        f"{key.topic}-{key.partition} has a record from {early_ms // 1000:,} s before start=, because its"
        " timestamps are out of order. Times choose offsets and do not filter records, so this read has rows"
        " from outside its range and may lack others. Read a wider range, and filter by timestamp"
    )


def expired_warning(keys: Collection[TopicPartition]) -> str:
    """Return the warning for partitions that have deleted records, and have none from before `start`."""
    named = ", ".join(f"{topic}-{number}" for topic, number in sorted(keys)[:NAMED_MAX])
    more = f" and {len(keys) - NAMED_MAX} more" if len(keys) > NAMED_MAX else ""
    return (
        f"a read from this time may be incomplete: all earlier records were deleted in {named}{more},"
        " and so perhaps some later ones too. Check the topic's retention"
    )
