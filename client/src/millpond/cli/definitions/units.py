"""Converts values between the file, which has units, and the texts that brokers take.

Each `parse_…` raises ValueError, and each `show_…` returns a value that `parse_…` turns back into exactly the
same text.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from decimal import Decimal
from typing import Final

from millpond._core.admin.queue_settings import QUEUE_SETTINGS

Shown = str | int | float | bool | list[str | int]

_TIMES: Final = {"w": 604_800_000, "d": 86_400_000, "h": 3_600_000, "m": 60_000, "s": 1000, "ms": 1}
_SIZES: Final = {
    "TiB": 1 << 40,
    "TB": 10**12,
    "GiB": 1 << 30,
    "GB": 10**9,
    "MiB": 1 << 20,
    "MB": 10**6,
    "KiB": 1 << 10,
    "kB": 10**3,
    "KB": 10**3,
    "B": 1,
}
_NUMBER: Final = r"(?:0|[1-9][0-9_]{0,25})(?:\.[0-9]{1,12})?"
"""A number without leading zeros, since YAML 1.1 would take those for octal."""
_PART: Final = re.compile(rf"({_NUMBER}) ?([A-Za-z]+) ?")
_WHOLE: Final = re.compile(r"-1|0|[1-9][0-9_]{0,25}")
_FLAGS: Final = {"true": "true", "yes": "true", "on": "true", "false": "false", "no": "false", "off": "false"}
_BYTE_QUOTAS: Final = ("write_rate", "read_rate", "stored_bytes")


def parse_whole(text: str) -> str:
    """Parse a number without a unit."""
    if not _WHOLE.fullmatch(text):
        raise ValueError(f"{text!r} is not a whole number")
    return text.replace("_", "")


def _parse_amount(text: str, units: Mapping[str, int], example: str) -> str:
    if _WHOLE.fullmatch(text):
        return parse_whole(text)
    parts = _PART.findall(text) if len(text) < 100 else []
    if parts and not _PART.sub("", text) and all(unit in units for _, unit in parts):
        total = sum(Decimal(number.replace("_", "")) * units[unit] for number, unit in parts)
        if total == int(total):
            return str(int(total))
    raise ValueError(f"{text!r} is not {example}")


def _parse_time(text: str) -> str:
    return _parse_amount(text, _TIMES, "a time such as 500ms, 30s, 1h30m or 7d")


def _parse_size(text: str) -> str:
    return _parse_amount(text, _SIZES, "a size such as 4096, 64kB, 10MB or 1GiB")


def _show_amount(number: int, units: Mapping[str, int]) -> str | int:
    exact = (unit for unit, size in units.items() if number > 0 and not number % size and unit != "w")
    unit = next(exact, "B")
    return number if unit == "B" else f"{number // units[unit]}{unit}"


def _units_of_topic_setting(key: str) -> Mapping[str, int] | None:
    words = key.split("_")
    return _TIMES if "ms" in words else _SIZES if "bytes" in words else None


def parse_topic_setting(key: str, text: str) -> str:
    """Parse a setting of a topic. A bare number is in the unit that the setting's name has."""
    if (units := _units_of_topic_setting(key)) is not None:
        return _parse_time(text) if units is _TIMES else _parse_size(text)
    return _FLAGS.get(text.lower(), text)


def show_topic_setting(key: str, text: str) -> Shown:
    """Write a setting of a topic."""
    if (units := _units_of_topic_setting(key)) is not None:
        return _show_amount(int(text), units)
    return int(text) if _WHOLE.fullmatch(text) else {"true": True, "false": False}.get(text, text)


def parse_flag(text: str) -> bool:
    """Parse one of YAML's words for true and false."""
    if text.lower() not in _FLAGS:
        raise ValueError(f"{text!r} is neither true nor false")
    return _FLAGS[text.lower()] == "true"


def parse_seconds(text: str) -> str:
    """Parse a time setting of a queue into ms. A bare number is in seconds, as in `millpond queue`."""
    return _parse_time(f"{text}s" if re.fullmatch(_NUMBER, text) else text)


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
            return [_show_amount(int(wait), _TIMES) for wait in text.split(",") if wait]
        case "seconds":
            return _show_amount(int(text), _TIMES)
        case "count" | "number":
            return int(text.removesuffix(".0")) if text.removesuffix(".0").isdecimal() else float(text)
        case "flag":
            return text == "true"
    return text


def parse_quota(limit: str, text: str) -> str:
    """Parse a limit of a quota."""
    return _parse_size(text) if limit in _BYTE_QUOTAS else parse_whole(text)


def show_quota(limit: str, number: int) -> Shown:
    """Write a limit of a quota."""
    return _show_amount(number, _SIZES) if limit in _BYTE_QUOTAS else number
