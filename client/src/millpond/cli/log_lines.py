"""Converts a JSON log line of a broker to readable text: time, level, event, message and facts."""

from __future__ import annotations

import json
from datetime import datetime
from typing import Any, Final

LINE_CHARACTERS_MAX: Final = 500
"""The limit for a line on the screen. The file has the whole line."""
_HEAD: Final = ("ts", "level", "logger", "event", "message", "trace")

_COLOURS: Final = {"warning": "yellow", "error": "red", "critical": "red"}


def colour_of(level: str) -> str | None:
    """Return the colour for a level, or None if it needs no attention."""
    return _COLOURS.get(level)


def readable(line: bytes) -> tuple[str, str]:
    """Return the level and the text of a log line. Other lines have the level "" and keep their text. The
    result is one line without control characters.
    """
    try:
        logged = json.loads(line)
        at = datetime.fromisoformat(logged["ts"]).astimezone().isoformat(timespec="milliseconds")
        level, name = str(logged["level"]), str(logged["event"])
    except (ValueError, TypeError, KeyError, OverflowError, RecursionError):
        return "", _printable_line(line.decode("utf-8", "replace"))
    facts = [f"{key}={_format_value(value)}" for key, value in logged.items() if key not in _HEAD]
    if (message := str(logged.get("message", name))) != name:
        name = f"{name}: {message}"
    if isinstance(trace := logged.get("trace"), str) and trace.strip():
        facts.append(f"trace={_format_value(trace.strip().splitlines()[-1])}")  # the last line has the error
    return level, _printable_line(" ".join((at[11:23], f"{level:<7}", name, *facts)))


def _format_value(value: Any) -> str:
    if isinstance(value, str) and value and not set(value) & set(" ='\"\n"):
        return value
    return json.dumps(value, ensure_ascii=False, separators=(",", ":"))


def _printable_line(text: str) -> str:
    shown = text if len(text) <= LINE_CHARACTERS_MAX else f"{text[: LINE_CHARACTERS_MAX - 1]}…"
    return "".join(
        character if character.isprintable() else "\N{REPLACEMENT CHARACTER}" for character in shown
    )
