"""Parses times, addresses and counts that people type.

This module does not use click, so that Django's command can use it too. `values` adapts it for click.
"""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import datetime, timedelta
from typing import Final

from millpond.wire.amounts import seconds_in

_LONG_NUMBER: Final = re.compile(r"1\d{9,}(?:[.,]\d*)?", re.ASCII)
"""A Unix time in any unit. `fromisoformat` would read 1801011200123.0 as a time in the year 1801."""
LEVELS: Final = ("debug", "info", "warning", "error")
PORT_MAX: Final = 65_535


def time_of(text: str, now: datetime) -> datetime:
    """Return the aware datetime of a text. Raises ValueError if it is not a time."""
    if text.startswith("-") and text[-1].isalpha():
        try:
            with suppress(ValueError):
                return now - timedelta(seconds=seconds_in(text[1:]))
        except OverflowError:
            raise ValueError(f"{text!r} is too long ago") from None
    if _LONG_NUMBER.fullmatch(text):
        raise ValueError(f"{text} is not a time; write whole milliseconds, or like 2026-11-21T08:00:00Z")
    try:
        time = datetime.fromisoformat(text)
        return time if time.tzinfo is not None else time.astimezone()
    except (
        ValueError,
        OverflowError,
        OSError,
    ):  # the last two occur for years that local time does not support
        raise ValueError(
            f"{text!r} is not a time; write it like 2026-11-21T08:00:00Z, or -1h for an hour ago"
        ) from None


def address_in(text: str) -> tuple[str, int]:
    """Parse PORT or HOST:PORT. Raises ValueError."""
    host, _, port = text.rpartition(":")
    if not port.isascii() or not port.isdecimal() or int(port) > PORT_MAX:
        raise ValueError(f"{text!r} is not a port or HOST:PORT")
    return host or "127.0.0.1", int(port)


def count_in(text: str) -> int:
    """Parse a whole number from 1 on. Raises ValueError."""
    with suppress(ValueError):
        if (count := int(text)) >= 1:
            return count
    raise ValueError(f"{text!r} is not a whole number of at least 1")
