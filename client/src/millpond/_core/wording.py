"""Formats numbers and durations for sentences that people read."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final

_UNITS: Final = (("second", 1, 60), ("minute", 60, 60), ("hour", 3600, 24), ("day", 86_400, math.inf))
"""Each unit's name, its length in seconds, and the count from which the next unit is used."""
LISTED_MAX: Final = 20
"""How many names a sentence lists."""


def counted(count: int, noun: str) -> str:
    """Return a count with its noun, such as `1,200 jobs`."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def listed(names: Sequence[str]) -> str:
    """Return the first names, and how many more there are."""
    more = f", and {len(names) - LISTED_MAX:,} more" if len(names) > LISTED_MAX else ""
    return ", ".join(names[:LISTED_MAX]) + more


def duration(seconds: float) -> str:
    """Return a time in its largest unit, with tenths below ten, such as `45 seconds` or `2.5 days`.

    The console shows these sentences beside times of its own, so its `frame/format.js` rounds alike.
    """
    for unit, length, next_unit_at in _UNITS:
        count = _rounded(seconds / length)
        if count < next_unit_at:
            return f"{count:,g} {unit}{'' if count == 1 else 's'}"
    raise ValueError(f"{seconds} is not a time")


def _rounded(count: float) -> float:
    """Round halves up, which `round` does not."""
    steps = 10 if count < 10 else 1
    return math.floor(count * steps + 0.5) / steps
