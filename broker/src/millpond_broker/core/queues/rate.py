"""How many messages of a queue one broker may hand out: a bucket that fills steadily (rule Q13)."""

from __future__ import annotations

import math
from typing import Final

BURST_SECONDS: Final = 0.1
"""What was not used in this time can be used at once."""


class Bucket:
    """See the module. Times are those of a monotonic clock."""

    def __init__(self, now: float) -> None:
        self._messages = 1.0
        self._filled_at = now
        self._full = 1.0

    def room(self, rate: float, now: float) -> int:
        """How many messages may go now, with this many a second."""
        self._full = max(1.0, rate * BURST_SECONDS)
        self._messages = min(self._full, self._messages + rate * max(0.0, now - self._filled_at))
        self._filled_at = now
        return math.floor(self._messages + 1e-9)

    def take(self, messages: int) -> None:
        """They were handed out."""
        self._messages = max(-self._full, self._messages - messages)

    def wait_s(self, rate: float) -> float:
        """Until there is room again, for more than one message at a time where they are many."""
        return max((1.0 - self._messages) / rate, BURST_SECONDS / 5)
