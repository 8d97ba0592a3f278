"""The cursors and steps of a *scan*, which reads any number of messages, a bounded piece at a time.

Each step returns some items, and a cursor from which the next step continues. `admin/scans.py` and
`tasks/scans.py` do the reading.
"""

from __future__ import annotations

import heapq
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Generic, NamedTuple, TypeVar

from millpond._core.cluster_view import TopicView
from millpond.wire.errors import InvalidConfig
from millpond.wire.growths import ancestors
from millpond.wire.ranges import OFFSET_MAX
from millpond.wire.records.record import Record, TopicPartition

T = TypeVar("T")

Span = tuple[int, int]
"""The offsets of a partition that are still to be read: the first, and the one after the last."""


class Cursor(NamedTuple):
    """The position at which a scan continues.

    It consists of plain values, so it can be stored as JSON.
    """

    part: str = ""
    """The current part of a scan that has several (see `in_turn`)."""
    spans: dict[str, dict[int, Span]] | None = None
    """The offsets that are still to be read, by topic and partition."""
    position: tuple[int, ...] = ()
    """Where a scan of scheduled messages continues."""


@dataclass(frozen=True)
class Scan(Generic[T]):
    """One page of a scan."""

    items: list[T]
    """The page's items. The list can be empty even though the scan has not finished."""
    rest: Callable[[int], Cursor | None]
    """`rest(n)` returns the cursor that continues after the first `n` items, or `None` if nothing is left."""


def cursor_of(spans: Mapping[TopicPartition, Span]) -> Cursor | None:
    """Create a cursor that scans the given offset ranges.

    Args:
        spans: For each partition, the first offset to read and the offset after the last.

    Returns:
        The cursor, or `None` if all ranges are empty.
    """
    nested: dict[str, dict[int, Span]] = {}
    for key, (start, end) in spans.items():
        if start < end:
            nested.setdefault(key.topic, {})[key.partition] = start, end
    return Cursor(spans=nested) if nested else None


def spans_of(cursor: Cursor) -> dict[TopicPartition, Span]:
    """Return the offsets that a cursor has left. Raises InvalidConfig."""
    spans = {
        TopicPartition(topic, partition): span
        for topic, partitions in (cursor.spans or {}).items()
        for partition, span in partitions.items()
    }
    if not spans or not all(0 <= start < end <= OFFSET_MAX for start, end in spans.values()):
        raise foreign_cursor()
    return spans


def foreign_cursor() -> InvalidConfig:
    """Return the error for a cursor that this scan has not made."""
    return InvalidConfig(key="after", reason="is not a cursor of this scan")


Piece = tuple[list[T], Span]
"""The items that were read of a partition, sorted by offset, and the span that is left."""


def by_time(
    runs: Mapping[TopicPartition, Sequence[T]],
    record_of: Callable[[T], Record[Any, Any]],
    topics: Mapping[str, TopicView],
    *,
    backward: bool,
) -> Iterator[T]:
    """Merge the items of partitions by their timestamps, and keep the order of each run.

    An ancestor's records before its cut count as older than those of its descendants, whatever their
    timestamps (rule 87).
    """
    latest_before: dict[tuple[str, int], dict[int, int]] = {}
    for (topic, partition), run in runs.items():
        if run and topic in topics and (growths := topics[topic].growths):
            oldest = min(record_of(item).timestamp for item in run)
            for ancestor, cut in ancestors(growths, partition):
                by_cut = latest_before.setdefault((topic, ancestor), {})
                by_cut[cut] = min(oldest, by_cut.get(cut, oldest))

    def time_of(item: T) -> int:
        record = record_of(item)
        if (by_cut := latest_before.get((record.topic, record.partition))) is None:
            return record.timestamp
        return min([record.timestamp, *(latest for cut, latest in by_cut.items() if record.offset < cut)])

    # Of equal times, the earlier run wins. An ancestor has a lower number than its descendants.
    keys = sorted(runs, reverse=backward) if latest_before else runs
    return iter(heapq.merge(*(runs[key] for key in keys), key=time_of, reverse=backward))


def merged(
    before: Mapping[TopicPartition, Span],
    pieces: Mapping[TopicPartition, Piece[T]],
    record_of: Callable[[T], Record[Any, Any]],
    topics: Mapping[str, TopicView],
    *,
    backward: bool,
    in_order: bool,
) -> tuple[Scan[T], TopicPartition | None]:
    """Merge by time what was read of each partition. `before` has each partition's span before the read.

    With `in_order`, the step ends where a partition with offsets left runs out of items, since its next one
    may come before all the others. That partition is returned too.
    """
    left = {key: span for key, (_, span) in pieces.items()}
    unmerged = {key: len(pieces[key][0]) for key, (start, end) in left.items() if in_order and start < end}
    exhausted = next((key for key, count in unmerged.items() if not count), None)
    runs = {key: piece[::-1] if backward else piece for key, (piece, _) in pieces.items()}
    items = list(by_time(runs, record_of, topics, backward=backward))
    keys = [TopicPartition(record.topic, record.partition) for record in map(record_of, items)]
    certain = 0
    while exhausted is None and certain < len(items):
        if (key := keys[certain]) in unmerged:
            unmerged[key] -= 1
            exhausted = None if unmerged[key] else key
        certain += 1

    def rest(taken: int) -> Cursor | None:
        spans = left.copy()
        for at in reversed(range(taken, len(items))):
            (start, end), offset = before[keys[at]], record_of(items[at]).offset
            spans[keys[at]] = (start, offset + 1) if backward else (offset, end)
        return cursor_of(spans)

    return Scan(items[:certain], rest), exhausted


async def in_turn(
    parts: Sequence[str], after: Cursor | None, scan: Callable[[str, Cursor | None], Awaitable[Scan[T]]]
) -> Scan[T]:
    """Take the next step of a scan that goes through these parts one after the other."""
    if after is None and not parts:
        return Scan([], lambda _: None)
    part = parts[0] if after is None else after.part
    if part not in parts:
        raise foreign_cursor()
    step = await scan(part, after if after is not None and (after.spans or after.position) else None)
    following = next(map(Cursor, parts[parts.index(part) + 1 :]), None)

    def rest(taken: int) -> Cursor | None:
        return following if (cursor := step.rest(taken)) is None else cursor._replace(part=part)

    return Scan(step.items, rest)
