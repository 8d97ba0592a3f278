"""A coordinator's token buckets for rates by key (rule Q20).

A bucket is one number: the time from which its next token may be used. Taking a token moves that time on by
`1 / rate`. The time counts as at most BURST_MS ago, which bounds how many tokens a bucket holds.

`machine.py` takes a token for each slot that it grants to a key with a rate.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from hashlib import blake2b
from typing import Final

from millpond.wire.companions import WEIGHTS
from millpond.wire.key_rates import slot_name
from millpond_broker.core.queues.progress import Limit

BURST_MS: Final = 250
"""A bucket holds the tokens of this much time, which covers the time between two claims."""
HOLD_MS: Final = 400
"""The least time for which a bucket stays empty after a leader has reported a token that no worker takes."""
SPREAD_MS: Final = 40
"""The mean of the random time that is added to the wait of a partition of normal priority."""
KEYS_MAX: Final = 250_000
"""How many buckets a coordinator keeps, at about 170 bytes each. A full bucket need not be kept."""


def at_once(limit: Limit) -> int:
    """Return the most slots that a key can get in one step."""
    if not limit.rate:
        return limit.slots
    tokens_max = 1 + int(limit.rate * BURST_MS / 1000)
    return min(limit.slots, tokens_max)


class KeyRates:
    """The time of each bucket's next token, by group, key and rate.

    Nothing is stored in the log. A bucket that is not known here is full.
    """

    def __init__(self) -> None:
        self._next_ms: OrderedDict[int, float] = OrderedDict()

    def __len__(self) -> int:
        return len(self._next_ms)

    def _next(self, group: str, limit: Limit, now_ms: int) -> float:
        """Return the time of a bucket's next token. It lies in the past if the bucket has tokens."""
        name = hash(group) ^ slot_name(limit.key, limit.rate)
        latest_ms = _held_until(limit, now_ms)
        if self._next_ms.get(name, 0) > latest_ms:  # the clock was set back
            self._next_ms[name] = latest_ms
        return max(self._next_ms.get(name, -math.inf), now_ms - BURST_MS)

    def room(self, group: str, limit: Limit, now_ms: int) -> int:
        """Count the tokens of a key."""
        return max(0, 1 + math.floor((now_ms - self._next(group, limit, now_ms)) * limit.rate / 1000))

    def take(self, group: str, limit: Limit, now_ms: int) -> None:
        """Use one token."""
        self._set(group, limit, self._next(group, limit, now_ms) + 1000 / limit.rate, now_ms)

    def refund(self, group: str, limit: Limit, now_ms: int) -> None:
        """Take back a token that was not used."""
        self._set(group, limit, self._next(group, limit, now_ms) - 1000 / limit.rate, now_ms)

    def hold(self, group: str, limit: Limit, now_ms: int) -> None:
        """Empty a bucket, since its last token is not used yet."""
        self._set(group, limit, _held_until(limit, now_ms), now_ms)

    def wait_ms(self, place: tuple[str, str, int], limit: Limit, weight: int, now_ms: int) -> int:
        """Return after how long a partition is to claim again; 0 if there is a token.

        `place` is the group, topic id and partition. The first partition to claim gets the next token. So an
        exponentially distributed draw is added to the wait, by which partitions win in proportion to their
        weights.
        """
        group, _, _ = place
        next_ms = self._next(group, limit, now_ms)
        if next_ms <= now_ms:
            return 0
        # A hash stands in for a random number in (0, 1], because decisions use no randomness.
        digest = blake2b(repr((place, now_ms)).encode(), digest_size=2).digest()
        draw = (1 + int.from_bytes(digest)) / 65536
        spread_ms = -math.log(draw) * SPREAD_MS * WEIGHTS["normal"] / weight
        return math.ceil(next_ms - now_ms + min(spread_ms, BURST_MS / 2))

    def _set(self, group: str, limit: Limit, next_ms: float, now_ms: int) -> None:
        times = self._next_ms
        name = hash(group) ^ slot_name(limit.key, limit.rate)
        if name not in times:
            # Each new bucket checks the three oldest: a full one is dropped, any other goes to the back.
            for _ in range(min(3, len(times))):
                other, other_next_ms = times.popitem(last=False)
                if other_next_ms > now_ms - BURST_MS:
                    times[other] = other_next_ms
        times[name] = next_ms
        if len(times) > KEYS_MAX:
            times.popitem(last=False)


def _held_until(limit: Limit, now_ms: int) -> float:
    """Return the time of the next token of a bucket that is emptied now. No bucket's time is later."""
    return now_ms + max(1000 / limit.rate, HOLD_MS)
