"""Reads the throttle that a topic's `catch_up_rate` holds in metadata and backups from feature level 26."""

from __future__ import annotations

from typing import Final

_BASE: Final = 10**18
"""The stored value is this plus the throttle, and odd."""


def decode_throttle(catch_up_rate: int | None) -> int | None:
    """Return the throttle that moves share, or None if this `catch_up_rate` has none."""
    if catch_up_rate is None or catch_up_rate <= _BASE or catch_up_rate % 2 == 0:
        return None
    return catch_up_rate - _BASE
