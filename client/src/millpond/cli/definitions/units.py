"""Converts values between the file, which has units, and the texts that brokers take.

Each `parse_…` raises ValueError, and each `show_…` returns a value that `parse_…` turns back into exactly the
same text.
"""

from __future__ import annotations

import re
from typing import Final

from millpond._core.admin.queue_settings import QUEUE_SETTINGS
from millpond.wire.amounts import SIZES, TIMES, Units, units_of_setting, whole_in

Shown = str | int | float | bool | list[str | int]

_WHOLE: Final = re.compile(r"-1|0|[1-9][0-9_]{0,25}")
_FLAGS: Final = {"true": "true", "yes": "true", "on": "true", "false": "false", "no": "false", "off": "false"}
_BYTE_QUOTAS: Final = ("write_rate", "read_rate", "stored_bytes")


def parse_whole(text: str) -> str:
    """Parse a number without a unit."""
    if not _WHOLE.fullmatch(text):
        raise ValueError(f"{text!r} is not a whole number")
    return text.replace("_", "")


def _parse_amount(text: str, units: Units, unit: str = "") -> str:
    if re.fullmatch(r"0[0-9_]+", text):
        raise ValueError(f"{text!r} has a leading zero, which means octal in YAML 1.1")
    return text if text == "-1" else str(whole_in(text, units, unit))


def _show_amount(number: int, units: Units) -> str | int:
    exact = (unit for unit, size in units.items() if number > 0 and not number % size and unit != "w")
    unit = next(exact, "B")
    return number if unit == "B" else f"{number // units[unit]}{unit}"


def parse_topic_setting(key: str, text: str) -> str:
    """Parse a setting of a topic. A bare number is in the unit that the setting's name has."""
    if (units := units_of_setting(key)) is not None:
        return _parse_amount(text, units)
    return _FLAGS.get(text.lower(), text)


def show_topic_setting(key: str, text: str) -> Shown:
    """Write a setting of a topic."""
    if (units := units_of_setting(key)) is not None:
        return _show_amount(int(text), units)
    return int(text) if _WHOLE.fullmatch(text) else {"true": True, "false": False}.get(text, text)


def parse_flag(text: str) -> bool:
    """Parse one of YAML's words for true and false."""
    if text.lower() not in _FLAGS:
        raise ValueError(f"{text!r} is neither true nor false")
    return _FLAGS[text.lower()] == "true"


def parse_seconds(text: str) -> str:
    """Parse a time setting of a queue into ms. A bare number is in seconds, as in `millpond queue`."""
    return _parse_amount(text, TIMES, "s")


def parse_queue_setting(key: str, text: str) -> str:
    """Parse a setting of a queue, other than a list."""
    match QUEUE_SETTINGS[key].kind:
        case "seconds":
            return parse_seconds(text)
        case "count":
            return parse_whole(text)
        case "flag":
            return _FLAGS.get(text.lower(), text)
    return text


def show_queue_setting(key: str, text: str) -> Shown:
    """Write a setting of a queue."""
    match QUEUE_SETTINGS[key].kind:
        case "waits":
            return [_show_amount(int(wait), TIMES) for wait in text.split(",") if wait]
        case "seconds":
            return _show_amount(int(text), TIMES)
        case "count" | "number":
            return int(text.removesuffix(".0")) if text.removesuffix(".0").isdecimal() else float(text)
        case "flag":
            return text == "true"
    return text


def parse_quota(limit: str, text: str) -> str:
    """Parse a limit of a quota."""
    return _parse_amount(text, SIZES) if limit in _BYTE_QUOTAS else parse_whole(text)


def show_quota(limit: str, number: int) -> Shown:
    """Write a limit of a quota."""
    return _show_amount(number, SIZES) if limit in _BYTE_QUOTAS else number
