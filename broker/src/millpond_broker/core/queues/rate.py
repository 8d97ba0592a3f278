"""The token bucket that limits the rate at which one broker hands out a queue's messages (rule Q13)."""

from __future__ import annotations

import math
from typing import Final

BURST_SECONDS: Final = 0.1
"""The size of the bucket: the unused allowance of this much time can be used at once."""


class Bucket:
    """A token bucket, counted in messages. Times are those of a monotonic clock."""

    def __init__(self, now: float) -> None:
        self._messages = 1.0
        self._filled_at = now
        self._full = 1.0

    def room(self, rate: float, now: float) -> int:
        """Refill at `rate` messages a second, and return how many messages may be handed out now."""
        self._full = max(1.0, rate * BURST_SECONDS)
        self._messages = min(self._full, self._messages + rate * max(0.0, now - self._filled_at))
        self._filled_at = now
        return math.floor(self._messages + 1e-9)

    def take(self, messages: int) -> None:
        """Count messages that were handed out."""
        self._messages = max(-self._full, self._messages - messages)

    def wait_s(self, rate: float) -> float:
        """Return the seconds until a token is available. A minimum lets a high rate send several at once."""
        return max((1.0 - self._messages) / rate, BURST_SECONDS / 5)
