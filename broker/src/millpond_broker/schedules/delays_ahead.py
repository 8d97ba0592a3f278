"""Ends delays that began while the clock was ahead, once they have lasted their own length (rule S5).

Such a message has a due time that is too late by as much as the clock was ahead. This module finds these
messages in the log, and replaces each by one that is due at once when its delay has really passed.

Each coordinator in `schedules.coordinator` runs one `DelaysAhead`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from millpond._jobs.delays import wait_left_ms
from millpond.wire.clocks import LastCorrection
from millpond.wire.errors import MillpondError
from millpond_broker.core.coordination import CoordinatorCall
from millpond_broker.core.schedules.machine import Replace
from millpond_broker.core.schedules.messages import NEW, Message, decode_message
from millpond_broker.core.schedules.requests import NewMessage
from millpond_broker.schedules.log import ScheduledLog
from millpond_broker.system import Clock

POLL_SECONDS: Final = 2.0
SEARCH_MS: Final = 3_600_000
"""One search through the log finds the messages that are due within this time."""


class _Delayed(NamedTuple):
    ends_after_ms: int
    """When the message's delay ends, counted from the correction of the clock."""
    due_ms: int
    number: int
    topic_id: bytes


class DelaysAhead:
    """Ends the delays of one coordinator. `run` is its task.

    `on_due` is called with the due time of each message that it makes due.
    """

    def __init__(self, log: ScheduledLog, clock: Clock, on_due: Callable[[int], None]) -> None:
        self._log = log
        self._clock = clock
        self._on_due = on_due
        self._found: list[_Delayed] = []
        """The messages that the last search has found, the latest first, so that the next one is popped from
        the end.
        """
        self._searched_to_ms = 0
        """Up to when `_found` is complete, counted from the correction of the clock."""

    async def run(self) -> None:
        correction = LastCorrection()
        restored_ahead = 0
        while True:
            await asyncio.sleep(POLL_SECONDS)
            # The delays of restored messages may have begun only now, so the count begins anew.
            if restored_ahead != self._log.restored_ahead:
                restored_ahead = self._log.restored_ahead
                correction = LastCorrection()
                self._found = []
                self._searched_to_ms = 0
            waited_ms = correction.waited_ms(
                self._log.latest_ms, self._clock.now_ms(), self._clock.monotonic()
            )
            if waited_ms is None:
                # No stored time is ahead of the clock, or the clock has just been set back again.
                self._found = []
                self._searched_to_ms = 0
                continue
            with suppress(MillpondError):  # the next round tries again
                if self._searched_to_ms <= waited_ms:
                    await self._search(waited_ms)
                while self._found and self._found[-1].ends_after_ms <= waited_ms:
                    await self._make_due(self._found[-1])
                    self._found.pop()

    async def _search(self, waited_ms: int) -> None:
        """Read the whole log, and fill `_found` with the delays that end within SEARCH_MS."""
        found: list[_Delayed] = []
        offset: int | None = 0
        now_ms = self._clock.now_ms()
        while offset is not None:
            page = await self._log.waiting(offset, None)
            messages = page.messages
            offset = page.next_offset
            for number, message in messages.items():
                left_ms = _wait_left_ms(message, now_ms, waited_ms)
                if left_ms is not None and left_ms <= SEARCH_MS:
                    found.append(_Delayed(waited_ms + left_ms, message.due_ms, number, message.topic_id))
            await asyncio.sleep(0)
        self._found = sorted(found, reverse=True)
        self._searched_to_ms = waited_ms + SEARCH_MS

    async def _make_due(self, delayed: _Delayed) -> None:
        """Replace a message by one that is due now, unless it was produced, cancelled or replaced
        meanwhile.
        """
        log = self._log
        find = partial(log.messages.find_by_number, delayed.topic_id, delayed.due_ms, delayed.number)
        if (entry := find()) is None:
            return
        await log.partition.preloader.wait(entry.offset)
        if (entry := find()) is None:
            return
        data = log.records([entry.offset])[entry.offset]
        now_ms = self._clock.now_ms()
        due = decode_message(data)._replace(due_ms=now_ms, number=NEW, delayed_at_ms=0)
        log.serve([CoordinatorCall(None, Replace(entry, len(data), due))])
        self._on_due(now_ms)
        await asyncio.sleep(0)


def with_start_of_delay(message: Message, new: NewMessage, now_ms: int) -> Message:
    """Return the message with the time at which it began to wait, if it has a delay (rule S5)."""
    if new.cron:
        return message
    if new.delay_ms:
        return message._replace(delayed_at_ms=now_ms)
    is_restored = 0 < new.delayed_at_ms <= message.due_ms
    return message._replace(delayed_at_ms=new.delayed_at_ms) if is_restored else message


def _wait_left_ms(message: Message, now_ms: int, waited_ms: int) -> int | None:
    """Return how much longer a message has to wait, or None if its stored due time is right."""
    may_have_delay = not message.cron and bool(message.id or message.delayed_at_ms)
    if not may_have_delay or message.due_ms <= now_ms:
        return None
    return wait_left_ms(message.value, message.delayed_at_ms, message.due_ms, now_ms, waited_ms)
