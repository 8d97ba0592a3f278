"""How a rebalance stores its throttle in a topic's `catch_up_rate` (rule 79).

The value is `_BASE` plus the throttle. No real limit is that high, so brokers can tell it from one that a
user has set. It is also odd, which is how clients of every version recognize a value that they must remove.
"""

from __future__ import annotations

from typing import Final

_BASE: Final = 10**18


def encode_throttle(bytes_per_second: int) -> int:
    """Return the `catch_up_rate` that makes moves share this throttle."""
    return (_BASE + bytes_per_second) | 1


def decode_throttle(catch_up_rate: int) -> int | None:
    """Return the throttle that moves share, or None if this `catch_up_rate` is a hard limit."""
    is_throttle = catch_up_rate > _BASE and catch_up_rate % 2 == 1
    return catch_up_rate - _BASE if is_throttle else None
