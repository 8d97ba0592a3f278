"""Knows in which ranges of a log scheduled messages have changed, so that backups read only those (rule 60).

A range has changed if a message was stored in it, or has left it. None of this is stored: a coordinator knows
only of the changes since it loaded its log.

`machine.py` notes the changes, and `schedules/log.py` asks.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

RANGE_OFFSETS: Final = 512
"""The length of a range. One change makes a backup read this many messages again, at most."""


def range_start(offset: int) -> int:
    """Return the first offset of the range that has this one."""
    return offset - offset % RANGE_OFFSETS


def range_end(offset: int) -> int:
    """Return the offset behind the range that has this one."""
    return range_start(offset) + RANGE_OFFSETS


class Changes:
    """For each range, the offset of the last event by which a message has left it."""

    def __init__(self) -> None:
        self.known_from = 0
        """Events before this offset may be missing."""
        self._left_at: dict[int, int] = {}

    def note_left(self, offsets: Iterable[int], event_offset: int) -> None:
        """Note that an event has removed or moved the messages at these offsets."""
        for offset in offsets:
            self._left_at[offset // RANGE_OFFSETS] = event_offset

    def forget_before(self, log_start: int) -> None:
        """Drop the ranges that are trimmed away."""
        first = log_start // RANGE_OFFSETS
        self._left_at = {number: at for number, at in self._left_at.items() if number >= first}

    def skip_unchanged(self, offset: int, since: int) -> int:
        """Return the first offset from `offset` on that events from `since` on may have changed. Only whole
        ranges are skipped.
        """
        if since < self.known_from or offset != range_start(offset):
            return offset
        while range_end(offset) <= since and self._left_at.get(offset // RANGE_OFFSETS, -1) < since:
            offset += RANGE_OFFSETS
        return offset
