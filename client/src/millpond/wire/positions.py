"""Formats and parses the indexes of records in a batch as ranges, such as `0-4,7`, for errors.

A broker's refusal names the invalid records in this way (`InvalidRecord.positions`).
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import lru_cache
from typing import Final

CUT: Final = "…"
"""The last part of a text from which some positions were left out."""


def positions_text(positions: Iterable[int], characters_max: int) -> str:
    """Format ascending positions as ranges. Those beyond `characters_max` are replaced by `CUT`."""
    parts: list[str] = []
    first = last = -1
    length = 0
    for position in (*positions, -1):
        if first >= 0 and position == last + 1:
            last = position
            continue
        if first >= 0:
            part = str(first) if first == last else f"{first}-{last}"
            length += len(part) + 1
            if length > characters_max:
                parts.append(CUT)
                break
            parts.append(part)
        first = last = position
    return ",".join(parts)


@lru_cache(maxsize=16)
def positions_in(text: str) -> frozenset[int]:
    """Parse a text such as `0-4,7`. Invalid parts are ignored, since the text may have been truncated."""
    found: set[int] = set()
    for part in text.split(","):
        first, _, last = part.partition("-")
        if first.isdecimal() and (last or first).isdecimal():
            found.update(range(int(first), int(last or first) + 1))
    return frozenset(found)
