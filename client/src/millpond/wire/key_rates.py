"""The bounds of a rate limit by key, in messages a second, and the name of a slot with a rate (rule Q20)."""

import math
from typing import Final

RATE_MIN: Final = 1e-7
"""About three messages a year."""
RATE_MAX: Final = 1_000_000
SLOTS_MAX: Final = 1_000_000
"""The highest limit by key. A message that needs only a token asks for this one."""


def slot_name(key: int, rate: float) -> int:
    """Return the number by which a lease names its slot: the key's hash, mixed with the rate.

    The rate is rounded in steps of about an eighth. After a larger change the name differs, and so the
    message has to ask for a slot again.
    """
    return key ^ ((1000 + round(8 * math.log(rate))) << 8) if rate else key
