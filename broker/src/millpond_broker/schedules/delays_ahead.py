"""Posts the delayed messages that a clock has stored while it was ahead, once they have waited (rule S5)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from millpond._core.tasks.delays import is_message_delayed_by_clock_ahead
from millpond.wire.clocks import ClockAhead
from millpond.wire.errors import MillpondError
from millpond_broker.core.coordination import Call
from millpond_broker.core.schedules.machine import Replace
from millpond_broker.core.schedules.messages import NEW, Message, decode_message
from millpond_broker.schedules.log import ScheduledLog
from millpond_broker.system import Clock

POLL_SECONDS: Final = 2.0
SEARCH_MS: Final = 3_600_000
"""One search through the log finds the messages that are due within this time."""


class _Delayed(NamedTuple):
    due_ms: int
    number: int
    topic_id: bytes


class DelaysAhead:
    """`run` is its task. `on_due` is told the time at which it has made messages due."""

    def __init__(self, log: ScheduledLog, clock: Clock, on_due: Callable[[int], None]) -> None:
        self._log = log
        self._clock = clock
        self._on_due = on_due
        self._found: list[_Delayed] = []
        """The first that is due is the last."""
        self._searched_to_ms = 0

    async def run(self) -> None:
        clock_ahead = ClockAhead()
        while True:
            await asyncio.sleep(POLL_SECONDS)
            ahead_ms = clock_ahead.read(self._log.latest_ms, self._clock.now_ms(), self._clock.monotonic())
            if ahead_ms is None:
                self._found, self._searched_to_ms = [], 0
                continue
            with suppress(MillpondError):  # the next round tries again
                if self._searched_to_ms <= ahead_ms:
                    await self._search(ahead_ms + SEARCH_MS)
                while self._found and self._found[-1].due_ms <= ahead_ms:
                    await self._make_due(self._found[-1])
                    self._found.pop()

    async def _search(self, until_ms: int) -> None:
        found: list[_Delayed] = []
        offset: int | None = 0
        while offset is not None:
            messages, offset = await self._log.waiting(offset)
            now_ms = self._clock.now_ms()
            for number, message in messages.items():
                if now_ms < message.due_ms <= until_ms and _was_delayed_ahead(message, now_ms):
                    found.append(_Delayed(message.due_ms, number, message.topic_id))
            await asyncio.sleep(0)
        self._found, self._searched_to_ms = sorted(found, reverse=True), until_ms

    async def _make_due(self, delayed: _Delayed) -> None:
        """Replace a message by one that is due now, unless it was posted, cancelled or replaced meanwhile."""
        log = self._log
        find = partial(log.messages.find_by_number, delayed.topic_id, delayed.due_ms, delayed.number)
        if (entry := find()) is None:
            return
        await log.partition.warmth.wait(entry.offset)
        if (entry := find()) is None:
            return
        data, now_ms = log.records([entry.offset])[entry.offset], self._clock.now_ms()
        due = decode_message(data)._replace(due_ms=now_ms, number=NEW, delayed_at_ms=0)
        log.serve([Call(None, Replace(entry, len(data), due))])
        self._on_due(now_ms)
        await asyncio.sleep(0)


def _was_delayed_ahead(message: Message, now_ms: int) -> bool:
    may_have_delay = not message.cron and bool(message.id or message.delayed_at_ms)
    return may_have_delay and is_message_delayed_by_clock_ahead(
        message.value, message.delayed_at_ms, message.due_ms, now_ms
    )
