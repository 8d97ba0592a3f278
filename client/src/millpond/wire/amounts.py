"""The one grammar of durations and sizes that people type, such as 1h30m, 1.5h or 10MiB."""

from __future__ import annotations

import re
from collections.abc import Mapping
from decimal import Decimal
from typing import Final

from millpond.wire.errors import InvalidConfig

Units = Mapping[str, int]

TIMES: Final[Units] = {"w": 604_800_000, "d": 86_400_000, "h": 3_600_000, "m": 60_000, "s": 1000, "ms": 1}
_TIME_NAMES: Final = {
    "day": 86_400_000,
    "hour": 3_600_000,
    "minute": 60_000,
    "second": 1000,
    "millisecond": 1,
}
_SPELLED_OUT: Final = {
    "week": "w",
    "day": "d",
    "hour": "h",
    "minute": "m",
    "min": "m",
    "second": "s",
    "byte": "B",
}
_LARGE_SIZES: Final = {"TiB": 1 << 40, "TB": 10**12, "GiB": 1 << 30, "GB": 10**9, "MiB": 1 << 20, "MB": 10**6}
SIZES: Final[Units] = {**_LARGE_SIZES, "KiB": 1 << 10, "kB": 1000, "KB": 1000, "B": 1}
_NUMBER: Final = r"(?:[0-9][0-9_]{0,25}(?:\.[0-9]{0,20})?|\.[0-9]{1,20})(?:e[+-]?[0-9]{1,2})?"
_PART: Final = re.compile(rf"({_NUMBER}) ?([A-Za-z]+) ?")


def amount_in(text: str, units: Units, unit: str, what: str = "") -> Decimal:
    """Return a duration or a size in `unit`, which is also the unit of a bare number. Raises ValueError."""
    full = f"{text}{unit}" if re.fullmatch(_NUMBER, text) else text
    found = _PART.findall(full.replace("_", "")) if len(full) < 100 else []
    parts = [(number, _SPELLED_OUT.get(each.removesuffix("s"), each)) for number, each in found]
    if not parts or _PART.sub("", full) or any(each not in units for _, each in parts):
        kind, like = ("time", "500ms, 30s, 1h30m or 7d") if units is TIMES else ("size", "64kB, 10MB or 1GiB")
        raise ValueError(f"{text!r:.100} is not a valid {what or kind}; write it like {like}")
    return sum((Decimal(number) * units[each] for number, each in parts), Decimal()) / units[unit]


def whole_in(text: str, units: Units, unit: str = "") -> int:
    """Return whole milliseconds or bytes, which a bare number also counts unless `unit` is given."""
    base = "ms" if units is TIMES else "B"
    total = amount_in(text, units, unit or base) * units[unit or base]
    if total != int(total) or (not unit and re.fullmatch(r"\d*\.\d*", text)):  # 1.000 may mean a thousand
        raise ValueError(f"{text!r} is not a whole number of {'milliseconds' if base == 'ms' else 'bytes'}")
    return int(total)


def seconds_in(text: str, what: str = "") -> float:
    """Return the seconds of a duration or a bare number. Raises ValueError."""
    return float(amount_in(text, TIMES, "s", what))


def units_of_setting(key: str) -> Units | None:
    """Return the units of a topic's setting, if it is a duration or a size."""
    words = [] if "." in key else key.split("_")  # a note is free text
    return TIMES if "ms" in words else SIZES if "bytes" in words or key == "catch_up_rate" else None


def without_unit(key: str, text: str) -> str:
    """Return a topic's setting as it is stored, which is a plain number for a duration or a size."""
    units = units_of_setting(key)
    return _whole_setting(key, text, units) if units and text[-1:].isalpha() else text


def _whole_setting(key: str, text: str, units: Units) -> str:
    try:
        return str(whole_in(text, units))
    except ValueError as error:
        raise InvalidConfig(key=key, reason=str(error)) from None


def typed_setting(key: str, text: str) -> str:
    """Like `without_unit`, for a form, where the unit of a bare duration would be a guess."""
    if (units := units_of_setting(key)) is None or text == "-1":
        return text
    if units is TIMES and text != "0" and re.fullmatch(_NUMBER, text):
        raise InvalidConfig(key=key, reason=f"add a unit, such as {text}d for days or {text}h for hours")
    return _whole_setting(key, text, units)


def setting_in_words(key: str, stored: str) -> str:
    """Return a stored setting without rounding, such as `1 day 12 hours` or `1,000 bytes`."""
    if (units := units_of_setting(key)) is None:
        return stored
    left, words = int(stored), list[str]()
    if left < 0:
        return "no limit"
    for name, length in (_TIME_NAMES if units is TIMES else {"byte": 1}).items():
        count, left = divmod(left, length)
        if count or (length == 1 and not words):
            words.append(f"{count:,} {name}{'' if count == 1 else 's'}")
    return " ".join(words)
