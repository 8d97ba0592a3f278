"""Measurements that are repeated until they converge: a JVM's warm-up, and the highest sustainable rate."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import sqrt
from typing import Final

IMPROVEMENT_MIN: Final = 1.03
STEADY_ROUNDS: Final = 3
RATE_FIRST: Final = 1_000
RATE_MIN: Final = 125
"""Records per second. A lower rate has too few records in a round for a p99."""
RATE_MAX: Final = 256_000
RATE_PRECISION: Final = 1.2
"""The search ends when the rates that passed and failed are within this factor."""


def is_warm(speeds: Sequence[float]) -> bool:
    """Whether the last rounds were no faster than the best one before them."""
    earlier, recent = speeds[:-STEADY_ROUNDS], speeds[-STEADY_ROUNDS:]
    return bool(earlier) and max(recent) < IMPROVEMENT_MIN * max(earlier)


def highest_rate(passes: Callable[[int], bool]) -> int:
    """Double or halve the rate until the result changes, and then bisect. Return 0 if no rate passes."""
    passed, failed, rate = 0, 0, RATE_FIRST
    while RATE_MIN <= rate <= RATE_MAX:
        if passes(rate):
            passed = rate
        else:
            failed = rate
        if not failed:
            rate *= 2
        elif not passed:
            rate //= 2
        elif failed > RATE_PRECISION * passed:
            rate = round(sqrt(passed * failed))
        else:
            break
    return passed
