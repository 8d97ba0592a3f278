"""Finds the last records of a topic, for `consume --last`.

Offsets have gaps, from transactions and compaction. So each partition is read backwards, until it has no
record left that could be among the last.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from itertools import islice
from typing import TYPE_CHECKING, Final

from millpond._core.admin.scans import by_time, cursor_of, spans_of
from millpond._core.consumer.record_batch import RecordBatch
from millpond.wire.records.record import Record, TopicPartition

if TYPE_CHECKING:
    from millpond import Client

Stored = Record[bytes | None, bytes | None]
Search = Callable[[Sequence[Stored]], Awaitable[list[Stored]]]
"""Returns the records that match."""

EACH_MAX: Final = 1 << 20
"""The most records that a step asks one partition for. A step also bounds the bytes that it reads."""


async def last_records(
    client: Client,
    starts: Mapping[TopicPartition, int],
    ends: Mapping[TopicPartition, int],
    count: int,
    search: Search | None = None,
) -> list[Stored]:
    """Return the last `count` records between these offsets, the oldest first. Partitions are merged by the
    records' timestamps, and each key keeps its order.
    """
    cursor = cursor_of({key: (starts[key], end) for key, end in ends.items()})
    newest: list[Stored] = []
    each = count
    while cursor is not None:
        step = await client.admin.scan_records(cursor, backward=True, each=each)
        found = step.items if search is None else await search(step.items)
        read = _by_partition([*newest, *found])
        topics = client.connection.view.topics
        newest = list(islice(by_time(read, lambda record: record, topics, backward=True), count))
        kept = _by_partition(newest)
        # Once one record of a partition is too old, so are all before it.
        finished = {key for key, records in read.items() if len(kept.get(key, ())) < len(records)}
        finished |= {key for key, records in kept.items() if len(records) == count}
        rest = step.rest(len(step.items))
        spans = {} if rest is None else spans_of(rest)
        cursor = cursor_of({key: span for key, span in spans.items() if key not in finished})
        each = min(2 * each, EACH_MAX)
    return newest[::-1]


def _by_partition(records: Iterable[Stored]) -> dict[TopicPartition, list[Stored]]:
    found: dict[TopicPartition, list[Stored]] = {}
    for record in records:
        found.setdefault(TopicPartition(record.topic, record.partition), []).append(record)
    return found


def batch_of(*records: Stored) -> RecordBatch[bytes | None, bytes | None]:
    """Return a batch of records of one partition, as the formatters take it."""
    last = records[-1]
    return RecordBatch(
        TopicPartition(last.topic, last.partition),
        [record.value for record in records],
        [record.offset for record in records],
        [record.timestamp for record in records],
        keys=[record.key for record in records],
        headers=[record.headers for record in records],
        next_offset=last.offset + 1,
    )
