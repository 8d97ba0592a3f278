"""Reads between two times: which timestamps a consumer returns, and whether some may have expired."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from datetime import datetime
from typing import TYPE_CHECKING, Final

from millpond.wire.records.batch import TIMESTAMP_MAX_MS
from millpond.wire.records.record import TopicPartition
from millpond.wire.timestamps import milliseconds

if TYPE_CHECKING:
    from millpond._core.consumer.subscription import Offsets, Start, Stop

ALL_TIMES: Final = range(-TIMESTAMP_MAX_MS, TIMESTAMP_MAX_MS + 1)
NAMED_MAX: Final = 3


def wanted_times(start: Start, stop: Stop | Offsets | None) -> range:
    """Return the timestamps of the records that a consumer without a group returns.

    Without `stop`, a time only chooses where to start. A program that starts at offsets continues its next
    run where this one stops, so nothing may be left out either.
    """
    if stop is None or isinstance(start, int | Mapping):
        return ALL_TIMES
    return range(
        milliseconds(start) if isinstance(start, datetime) else ALL_TIMES.start,
        milliseconds(stop) if isinstance(stop, datetime) else ALL_TIMES.stop,
    )


def expired_warning(keys: Collection[TopicPartition]) -> str:
    """Return the warning for partitions that have deleted records, and have none from before `start`."""
    named = ", ".join(f"{topic}-{number}" for topic, number in sorted(keys)[:NAMED_MAX])
    more = f" and {len(keys) - NAMED_MAX} more" if len(keys) > NAMED_MAX else ""
    return (
        f"a read from this time may be incomplete: all earlier records were deleted in {named}{more},"
        " and so perhaps some later ones too. Check the topic's retention"
    )
