"""The admin client for callers that go through the lanes of an app one by one."""

from __future__ import annotations

from millpond._core.admin.scans import Cursor, Span, cursor_of, spans_of
from millpond.admin import Admin
from millpond.admin.queue_contents import QueueMessage
from millpond.admin.scans import _Reading


class LaneAdmin(Admin):
    """Treats each rate topic as a separate queue, so that no job is counted twice."""

    _includes_rate_topics = False


class RecentAdmin(LaneAdmin):
    """Its `scan_queue` begins with the newest messages in every state. Take each page as a whole."""

    async def narrowed(self, cursor: Cursor, group: str, since_ms: int) -> Cursor | None:
        """Return a cursor without the offsets before the first record from this time on."""
        spans = spans_of(cursor)
        wanted = self._make_filter(group, since_ms, None, None, limit=None, timeout=None)
        starts = await self._start_offsets(list(spans), wanted)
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
