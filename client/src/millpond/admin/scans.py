"""The `client.admin` methods that scan topics and queues of any size, page by page.

Each call returns one page as a `Scan`, whose cursor holds the range of offsets left to read in each
partition. No state is kept between calls. The HTTP gateway's searches are built on these methods.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection, Container, Iterable, Mapping
from datetime import datetime
from typing import Final, Literal, NamedTuple, TypeVar

from millpond._core.admin.failure_kinds import FailureKind as FailureKind  # noqa: PLC0414 - public here
from millpond._core.admin.failure_kinds import first_line as first_line  # noqa: PLC0414 - public here
from millpond._core.admin.failure_kinds import kind_of_reason as kind_of_reason  # noqa: PLC0414 - public here
from millpond._core.admin.found_records import with_epoch
from millpond._core.admin.matching import has_field as has_field  # noqa: PLC0414 - its public place
from millpond._core.admin.matching import has_text as has_text  # noqa: PLC0414 - its public place
from millpond._core.admin.matching import record_matches as record_matches  # noqa: PLC0414 - its public place
from millpond._core.admin.scans import Cursor as Cursor  # noqa: PLC0414 - its public place
from millpond._core.admin.scans import Piece, Span, foreign_cursor, in_turn, merged, spans_of
from millpond._core.admin.scans import Scan as Scan  # noqa: PLC0414 - its public place
from millpond._core.admin.scans import cursor_of as cursor_of  # noqa: PLC0414 - its public place
from millpond._core.backoff import Deadline
from millpond._core.cluster_view import TopicView
from millpond._core.queue_topics import dead_letter, dead_letters_of, place_of
from millpond._transport.admin import work as calls
from millpond._transport.admin.metadata import catch_up
from millpond._transport.admin.offsets import OffsetQuestion, list_offsets
from millpond._transport.admin.selections import PAGE, list_selected
from millpond.admin.queue_contents import QueueContents
from millpond.admin.queue_contents._search import (
    STATES,
    QueueMessage,
    State,
    Stored,
    checked_place,
    checked_selection,
    queue_message,
)
from millpond.admin.queue_contents._task_queues import check_job_order
from millpond.consumer import Consumer
from millpond.wire.durations import Duration, in_seconds
from millpond.wire.errors import InvalidConfig
from millpond.wire.rate_topics import group_in
from millpond.wire.records.record import TopicPartition
from millpond.wire.selections import Selection

T = TypeVar("T")

STEP_MESSAGES: Final = 5000
STEP_BYTES: Final = 8 << 20
STEP_SECONDS: Final = 0.5
"""These three bound one step. The partitions share its messages and bytes, but each may yield at least one
message.
"""
REFILLS_MAX: Final = 4
"""How many further reads of single partitions a step may add."""
BUFFER_BYTES: Final = 1 << 20
AT_ONCE: Final = 16
"""How many partitions are read at the same time."""


class ScanAdmin(QueueContents):
    """Methods to read topics and queues page by page."""

    async def scan_records(
        self,
        after: Cursor,
        *,
        backward: bool = False,
        in_order: bool = False,
        each: int = 100,
        timeout: Duration | None = None,
    ) -> Scan[Stored]:
        """Read the next page of records from a set of partitions, merged by timestamp.

        Within a page, each key keeps its order, also if its topic has grown to a multiple.

        Args:
            after: The cursor to continue from. Create the first with `millpond.admin.scans.cursor_of`, from
                the offset ranges to read, and get later ones from `Scan.rest`.
            backward: Read the newest records first.
            in_order: Keep these orders across pages too. Pages may then be shorter, and a scan slower.
            each: Maximum records per partition in one page.
            timeout: Seconds to wait. `None` uses the client's timeout.

        Raises:
            InvalidConfig: `after` is not a valid cursor, or `each` is below 1.
        """
        spans = spans_of(after)
        deadline = self._connection.deadline(timeout)

        async def read(key: TopicPartition, span: Span, count: int) -> tuple[list[Stored], Span]:
            start, end = span
            while True:
                first, last = (max(start, end - count), end) if backward else (start, min(end, start + count))
                records, reached = await self._read_span(key, (first, last), None, len(spans), deadline)
                if not backward:
                    return records, (reached, end)
                if reached == last:
                    return records, (start, first)
                # The newest records did not fit, so try a shorter span.
                count = max(1, min(count // 2, reached - first))

        topics = self._connection.view.topics
        return await _step(
            spans, each, read, lambda record: record, topics, backward=backward, in_order=in_order
        )

    async def scan_queue(
        self,
        topic: str,
        group: str,
        *,
        state: State | None = None,
        since: int | datetime | None = None,
        id: str | None = None,  # noqa: A002 - as messages call it
        keys: Iterable[bytes] | None = None,
        oldest_first: bool = False,
        in_order: bool = False,
        after: Cursor | None = None,
        each: int = 100,
        timeout: Duration | None = None,
    ) -> Scan[QueueMessage]:
        """Read the next page of a queue's messages.

        Dead letters are returned newest first, and other messages oldest first. Messages written after a
        state's first page are omitted, so every scan ends.

        Args:
            topic: The name of the queue's topic.
            group: The name of the queue's worker group.
            state: Scan only messages in this state. `None` scans all states, one after another.
            since: Only messages written (or dead-lettered) at or after this time: a timezone-aware
                `datetime`, or milliseconds since the Unix epoch.
            id: Scan only where the message with this ID can be. That includes the dead-letter topics, so the
                result may contain other dead letters too. The ID of a dead letter's own record, such as
                `emails.dlq-0-3`, narrows the scan to that record.
            keys: Only messages with one of these keys.
            oldest_first: Return dead letters oldest first too, so that a redrive by pages keeps their order.
            in_order: Keep the order of time across pages too. Pages may then be shorter, and a scan slower.
            after: The cursor from the previous page's `Scan.rest`. `None` starts a new scan.
            each: Maximum messages per partition in one page.
            timeout: Seconds to wait. `None` uses the client's timeout.

        Raises:
            UnknownTopic: The topic does not exist.
            UnknownGroup: The topic has no queue for this group.
            InvalidConfig: `after` is not a cursor of this scan, or `state`, `id` or `each` is invalid.
        """
        selection = checked_selection(STATES if state is None else (state,), keys=keys)
        checked_place(id)
        deadline = self._connection.deadline(in_seconds(timeout))
        if after is None:
            # The first dead letter may have just created its topic.
            await catch_up(self._connection, deadline)
        await self._require_queue(topic, group, deadline)
        names = await self._tiers_of(topic, group, deadline)
        others = self._partitions_of(names)

        async def scan(part: str, cursor: Cursor | None) -> Scan[QueueMessage]:
            its = next(each for each in STATES if each == part)
            if its == "dead" and cursor is None:
                await calls.wait_for_letters(self._connection, group, others, deadline)
            letters = self._partitions_of(dead_letters_of(names, self._connection.view.topics))
            scanned = letters if its == "dead" else [*others, *letters]  # redriven letters have any state
            backward = its == "dead" and not oldest_first
            if cursor is None:
                starts = await self._start_offsets(scanned, since, deadline)
                spans = _narrowed(await self._spans_from(starts, deadline), letters, id)
            elif not (spans := spans_of(cursor)).keys() <= set(scanned):
                raise foreign_cursor()

            async def read(key: TopicPartition, span: Span, count: int) -> tuple[list[QueueMessage], Span]:
                reading = _Reading(
                    group_in(key.topic, group),
                    key,
                    its,
                    key in letters,
                    len(spans),
                    deadline,
                    selection.keys,
                )
                return await self._read_queue(reading, span, count, backward=backward)

            topics = self._connection.view.topics
            return await _step(
                spans,
                each,
                read,
                lambda message: message.record,
                topics,
                backward=backward,
                in_order=in_order,
            )

        return await in_turn(STATES if state is None else (state,), after, scan)

    async def change_messages(
        self,
        group: str,
        records: Iterable[Stored],
        action: Literal["redrive", "purge"],
        *,
        spare_redriven: bool = False,
        reorder_keys: bool = False,
        timeout: Duration | None = None,
    ) -> int:
        """Redrive or purge messages that a scan has found.

        Messages that the log has lost since the scan are skipped, even if new messages have taken their
        offsets.

        Args:
            group: The name of the queue's worker group.
            records: The `record` of each message, as the scan returned it.
            action: `"redrive"` to redeliver the messages, or `"purge"` to discard them.
            spare_redriven: When purging, skip dead letters that have been redriven since the scan.
            reorder_keys: When redriving, as in `redrive`.
            timeout: Seconds to wait. `None` uses the client's timeout.

        Returns:
            The number of messages that were changed.
        """
        if action not in ("redrive", "purge"):
            raise InvalidConfig(key="action", reason=f"{action!r} is neither 'redrive' nor 'purge'")
        records = list(records)
        await check_job_order(self._open_table, group, group, action, records)
        deadline = self._connection.deadline(timeout)
        seen = map(calls.Seen.of, records)
        if action == "redrive":
            return await self._redrive(group, seen, deadline, reorders_keys=reorder_keys)
        return await calls.change_seen(
            self._connection, group, seen, deadline, reopen=False, spares_redriven=spare_redriven
        )

    async def _spans_from(
        self, starts: Mapping[TopicPartition, int], deadline: Deadline
    ) -> dict[TopicPartition, Span]:
        """Return the span from each of these offsets to the present end of its log."""
        known = self._connection.view.topics
        questions = [OffsetQuestion(known[key.topic], key.partition, uncommitted=True) for key in starts]
        logs = await list_offsets(self._connection, questions, deadline)
        return {
            key: (max(start, logs[key].log_start), logs[key].high_watermark) for key, start in starts.items()
        }

    async def _read_queue(
        self, reading: _Reading, span: Span, count: int, *, backward: bool
    ) -> tuple[list[QueueMessage], Span]:
        """Read the first messages of a span, or `backward` the last ones, and return what is left too."""
        start, end = span
        if not backward:
            messages, reached = await self._read_listed(reading, span, count)
            return messages, (reached, end)
        oldest = await self._list(reading, start, 1)  # skip the offsets before the oldest message
        start = oldest[0].offset if oldest else end
        while start < end:
            first = max(start, end - count)
            messages, reached = await self._read_listed(reading, (first, end), count + 1)
            if reached == end:
                return messages, (start, first)
            # The newest messages did not fit, so try a shorter span.
            count = max(1, min(count // 2, reached - first))
        return [], (end, end)

    async def _list(self, reading: _Reading, start: int, limit: int) -> list[calls.Listed]:
        if reading.keys is not None:
            selection = Selection([reading.state], start, keys=reading.keys, limit=limit)
            found = await list_selected(
                self._connection, reading.group, {reading.key: selection}, reading.deadline
            )
            return found[reading.key]
        return await calls.list_page(
            self._connection,
            reading.group,
            reading.key,
            state=reading.state,
            start=start,
            limit=min(limit, PAGE),
            reason="",
            deadline=reading.deadline,
        )

    async def _read_listed(self, reading: _Reading, span: Span, count: int) -> tuple[list[QueueMessage], int]:
        """Return the first messages of a span that are in `reading.state`, and the offset to go on at."""
        (start, end), key, state = span, reading.key, reading.state
        page = await self._list(reading, start, count)
        if not (listed := {each.offset: each for each in page if each.offset < end}):
            return [], end
        stop = max(listed) + 1
        records, reached = await self._read_span(
            key, (min(listed), stop), listed, reading.partitions, reading.deadline
        )
        messages = []
        prefix = self._connection.view.full_name("")
        for record in records:
            letter = dead_letter(record, prefix) if reading.has_letters else None
            # All groups share the dead-letter topic.
            if not reading.has_letters or (letter is not None and letter.group == reading.group):
                messages.append(
                    queue_message(state, listed[record.offset], reading.has_letters, record, prefix)
                )
        return messages, end if reached == stop and len(listed) < count else reached

    async def _read_span(
        self,
        key: TopicPartition,
        span: Span,
        only: Container[int] | None,
        partitions: int,
        deadline: Deadline,
    ) -> tuple[list[Stored], int]:
        """Read the records of a span, or `only` those at certain offsets. Also return the offset that was
        reached.

        Reading stops early when this partition, which is one of `partitions`, has used its share of the step.
        """
        start, end = span
        found: list[Stored] = []
        room = STEP_BYTES // partitions
        until = time.monotonic() + STEP_SECONDS
        async with Consumer[bytes | None, bytes | None](
            self._connection,
            key.topic,
            partitions=(key.partition,),
            start=start,
            stop=end,
            buffer_bytes=BUFFER_BYTES,
            trouble_timeout=max(0.001, self._connection.left_s(deadline)),
        ) as consumer:
            async for record in consumer:
                if only is None or record.offset in only:
                    found.append(with_epoch(record, consumer._position_epoch(key)))  # noqa: SLF001 - applications need no epochs
                    room -= len(record.value or b"") + len(record.key or b"")
                    room -= sum(len(value) for _, value in record.headers.multi_items())
                elif time.monotonic() > until:
                    # Unwanted records have used up the time.
                    return found, record.offset
                if room <= 0:
                    return found, record.offset + 1
        return found, end


class _Reading(NamedTuple):
    """What a step reads in one partition of a queue."""

    group: str
    key: TopicPartition
    state: State
    has_letters: bool
    """Whether the partition belongs to a dead-letter topic."""
    partitions: int
    """How many partitions share the step."""
    deadline: Deadline
    keys: Collection[bytes] | None


def _narrowed(
    spans: Mapping[TopicPartition, Span], letters: Container[TopicPartition], message_id: str | None
) -> dict[TopicPartition, Span]:
    """Return the spans that are not empty, and in which the message with this id can be."""
    if message_id is not None and (place := place_of(message_id)) is not None:
        key, offset = place
        start, end = spans.get(key, (0, 0))
        of_letters = {} if key in letters else {it: span for it, span in spans.items() if it in letters}
        spans = {key: (max(start, offset), min(end, offset + 1)), **of_letters}
    return {key: (start, end) for key, (start, end) in spans.items() if start < end}


async def _step(
    spans: Mapping[TopicPartition, Span],
    each: int,
    read: Callable[[TopicPartition, Span, int], Awaitable[Piece[T]]],
    record_of: Callable[[T], Stored],
    topics: Mapping[str, TopicView],
    *,
    backward: bool,
    in_order: bool,
) -> Scan[T]:
    """Read a piece of each partition, some at a time, and merge them."""
    if each < 1:
        raise InvalidConfig(key="each", reason=f"must be at least 1, not {each}")
    count = min(each, max(1, STEP_MESSAGES // max(1, len(spans))))
    turns = asyncio.Semaphore(AT_ONCE)

    async def read_in_turn(key: TopicPartition) -> Piece[T]:
        async with turns:
            return await read(key, spans[key], count)

    try:
        async with asyncio.TaskGroup() as group:
            reads = [group.create_task(read_in_turn(key)) for key in spans]
    except ExceptionGroup as failed:
        raise failed.exceptions[0] from None
    pieces = {key: task.result() for key, task in zip(spans, reads, strict=True)}
    wanted = sum(len(items) for items, _ in pieces.values()) // 2
    step, key = merged(spans, pieces, record_of, topics, backward=backward, in_order=in_order)
    # What the step leaves out is read again. So if one busy partition cuts it short, read more of that one.
    for _ in range(REFILLS_MAX):
        if key is None or len(step.items) >= wanted or len(items := pieces[key][0]) >= each:
            break
        more, left = await read(key, pieces[key][1], min(each - len(items), wanted))
        pieces[key] = more + items if backward else items + more, left
        step, key = merged(spans, pieces, record_of, topics, backward=backward, in_order=in_order)
    return step
