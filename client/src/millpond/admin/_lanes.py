"""The admin client for callers that go through the lanes of an app one by one."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, NamedTuple

from millpond._core.admin.found_records import Stored
from millpond._core.admin.scans import Cursor, Span, cursor_of, spans_of
from millpond._core.queue_topics import dead_letters_of, tiers
from millpond._transport.admin.work import describe, retry_now
from millpond.admin import Admin
from millpond.admin.queue_contents._description import QueueWorker, _merge_workers
from millpond.admin.queue_contents._search import QueueMessage
from millpond.admin.scans import _Reading
from millpond.wire.records.record import TopicPartition


class LaneLoad(NamedTuple):
    """What decides when a ready message of a lane is delivered."""

    ready: int
    leased: int
    members: tuple[QueueWorker, ...]
    is_paused: bool
    is_fair: bool
    rate: float | None


class LaneAdmin(Admin):
    """Treats each rate topic as a separate queue, so that no job is counted twice."""

    _includes_rate_topics = False

    async def lane_load(self, topic: str) -> LaneLoad:
        """Describe a lane with one request to each broker. Raises UnknownTopic and UnknownGroup."""
        connection = self._connection
        deadline = connection.deadline(None)
        await connection.topic(topic, deadline)
        names = tiers(topic, connection.view.topics)
        keys = self._partitions_of((*names, *dead_letters_of(names, connection.view.topics)))
        found = await describe(connection, topic, dict.fromkeys(keys), deadline)
        first = found[TopicPartition(topic, 0)]
        settings: Any = first.settings
        if not first.HasField("settings"):
            settings = (await self._require_queue(topic, topic, deadline)).settings
        members = _merge_workers(found.values())
        terms = [*members, settings]  # either a worker or the queue can ask for fair turns and for a rate
        return LaneLoad(
            ready=sum(each.ready for each in found.values()),
            leased=sum(each.leased for each in found.values()),
            members=members,
            is_paused=settings.paused,
            is_fair=any(term.fair for term in terms),
            rate=next((term.rate for term in terms if term.rate), None),
        )

    def newest_first(self) -> RecentAdmin:
        return RecentAdmin(self._connection)

    async def retry_seen(self, group: str, records: Iterable[Stored]) -> int:
        """End the retry delays of messages that a scan has returned, and count those that still waited."""
        offsets: dict[TopicPartition, list[int]] = {}
        for record in records:
            offsets.setdefault(TopicPartition(record.topic, record.partition), []).append(record.offset)
        return await retry_now(self._connection, group, offsets, self._connection.deadline(None))


class RecentAdmin(LaneAdmin):
    """Its `scan_queue` begins with the newest messages in every state. Take each page as a whole."""

    async def narrowed(self, cursor: Cursor, since_ms: int) -> Cursor | None:
        """Return a cursor without the offsets before the first record from this time on."""
        spans = spans_of(cursor)
        starts = await self._start_offsets(list(spans), since_ms, self._connection.deadline(None))
        rest = cursor_of({key: (max(start, starts[key]), end) for key, (start, end) in spans.items()})
        return rest and rest._replace(part=cursor.part)

    async def _read_queue(
        self, reading: _Reading, span: Span, count: int, *, backward: bool
    ) -> tuple[list[QueueMessage], Span]:
        messages, (start, end) = await super()._read_queue(reading, span, count, backward=True)
        # Only a forward read skips the offsets in other states, so a sparse span shrinks from both ends.
        if start < end and len(messages) < count // 2:
            oldest, start = await self._read_listed(reading, (start, end), count)
            messages = oldest + messages
        return messages, (start, end)
