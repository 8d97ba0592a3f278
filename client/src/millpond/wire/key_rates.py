"""The bounds of a rate by key, in messages a second (rule Q20)."""

import math
from typing import Final

RATE_MIN: Final = 1e-7
"""About three messages a year."""
RATE_MAX: Final = 1_000_000


def slot_name(key: int, rate: float) -> int:
    """Return what a lease calls its slot: the key, mixed with the rate in steps of an eighth, so that a
    message asks again after its rate was changed.
    """
    return key ^ ((1000 + round(8 * math.log(rate))) << 8) if rate else key
