"""The format of the statistics that brokers keep of their last hour: named series of STEPS values, one for
each STEP_MS.

The broker's `core/activity/history.py` records them, and the SDK's `admin/activity.py` adds up the brokers.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import Final

STEP_MS: Final = 15_000
STEPS: Final = 240
SHARES: Final = "shares"
"""The name of the series that says, for each step, how many brokers' shares make up the whole figure."""


def bucket_names(name: str, bounds: Sequence[int]) -> list[str]:
    """Return the names of a histogram's series, one `name:low:high` for each bucket. The last bucket counts
    the values above all bounds.
    """
    return [f"{name}:{low}:{high}" for low, high in pairwise((0, *bounds, bounds[-1]))]


def percentile(name: str, counts: Mapping[str, float], share: float) -> float | None:
    """Estimate the value below which this share of a histogram lies, or return None if it is empty."""
    parts = [(key.split(":"), count) for key, count in counts.items() if key.startswith(f"{name}:") and count]
    buckets = sorted((int(low), int(high), count) for (_, low, high), count in parts)
    left = share * sum(count for *_, count in buckets)
    for low, high, count in buckets:
        if left <= count:
            return low + (high - low) * left / count
        left -= count
    return None
