"""The token bucket that limits the rate at which one broker hands out a queue's messages (rule Q13).

`queues/rates.py` keeps a `SharedBucket` for each queue, and says which share of the rate this broker has.
Rates by key are another mechanism (`key_rates.py`).
"""

from __future__ import annotations

import math
from collections import Counter
from typing import Final

from millpond.wire.companions import WEIGHTS
from millpond.wire.turns import Turns

BURST_SECONDS: Final = 0.1
"""A bucket holds the tokens of this much time, and at least one token."""
WAIT_SECONDS_MAX: Final = 0.1
"""A priority that got no token asks again within this time, since its broker's share may grow."""
CLAIM_SECONDS: Final = 0.1
"""How long tokens are set aside for a priority. If it has not asked by then, others get them."""


class Bucket:
    """A token bucket, counted in messages. Times are those of a monotonic clock."""

    def __init__(self, now: float) -> None:
        self._messages = 1.0
        """The tokens in the bucket. Negative if more messages were handed out than there were tokens."""
        self._filled_at = now
        self._capacity = 1.0

    def room(self, rate: float, now: float) -> int:
        """Refill at `rate` messages a second, and return how many messages may be handed out now."""
        self._capacity = max(1.0, rate * BURST_SECONDS)
        self._messages = min(self._capacity, self._messages + rate * max(0.0, now - self._filled_at))
        self._filled_at = now
        return math.floor(self._messages + 1e-9)  # a rounding error must not cost a token

    def take(self, messages: int) -> None:
        """Count messages that were handed out."""
        self._messages = max(-self._capacity, self._messages - messages)

    def wait_s(self, rate: float) -> float:
        """Return the seconds until a token is available.

        The wait has a minimum, so that a high rate hands out several messages at a time.
        """
        return max((1.0 - self._messages) / rate, BURST_SECONDS / 5)


class SharedBucket:
    """A token bucket that the priorities of a queue share by their weights, as far as they want tokens."""

    def __init__(self, now: float) -> None:
        self._bucket = Bucket(now)
        self._weights: dict[str, float] = dict(WEIGHTS)
        self._turns = Turns(self._weights)
        self._wanted: dict[str, int] = {}
        """How many messages each priority last wanted to hand out, less those that it has taken since."""
        self._dealt: Counter[str] = Counter()
        """The tokens in the bucket that are set aside for each priority."""
        self._dealt_at: dict[str, float] = {}
        """Since when each priority's tokens have been set aside."""
        self._backlog: dict[str, int] = {}
        """How many messages wait in each priority that has asked since the last `take_demand`."""
        self._taken: Counter[str] = Counter()
        """How many messages each priority has taken since the last `take_demand`."""

    def room(
        self, rate: float, now: float, priority: str, weight: float, wanted: int, *, backlog: int
    ) -> int:
        """Return how many of `wanted` messages of a priority may be handed out now, while `backlog` wait."""
        self._backlog[priority] = backlog
        tokens = max(0, self._bucket.room(rate, now))
        dealt = self._dealt
        for name in self._wanted:
            if name == priority or not dealt[name]:
                continue
            if now - self._dealt_at[name] >= CLAIM_SECONDS:  # that priority is idle
                self._wanted[name] = 0
                dealt[name] = 0
        self._weights[priority] = weight
        self._wanted[priority] = wanted
        dealt[priority] = min(dealt[priority], wanted)
        lacking = {name: count - dealt[name] for name, count in self._wanted.items()}
        free_tokens = tokens - dealt.total()
        for name, count in Counter(self._turns.take(lacking, free_tokens, now)).items():
            if not dealt[name]:
                self._dealt_at[name] = now
            dealt[name] += count
        return min(tokens, dealt[priority])

    def take(self, priority: str, messages: int) -> None:
        """Count messages that were handed out."""
        self._bucket.take(messages)
        self._taken[priority] += messages
        self._backlog[priority] = max(0, self._backlog.get(priority, 0) - messages)
        self._dealt[priority] = max(0, self._dealt[priority] - messages)
        self._wanted[priority] = max(0, self._wanted.get(priority, 0) - messages)

    def take_demand(self) -> dict[str, tuple[float, int]]:
        """Return each priority's weight, and how many messages it took or wanted since the last call."""
        demand = {
            name: (self._weights[name], waiting + self._taken[name])
            for name, waiting in self._backlog.items()
        }
        self._backlog = {}
        self._taken = Counter()
        return demand

    def refund(self, messages: int) -> None:
        """Give back the tokens of messages that did not run."""
        self._bucket.take(-messages)

    def wait_s(self, rate: float) -> float:
        """Return the seconds after which a priority that got nothing should ask again."""
        return min(WAIT_SECONDS_MAX, self._bucket.wait_s(rate))
