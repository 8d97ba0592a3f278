"""Adds up a queue's *demand*, for autoscalers: the messages in work, plus those that could start now
(rule Q23).

Each leader counts its partitions, and the client adds up the brokers' shares. A limit by key holds for the
whole queue, so a share lists its limited keys instead of deciding how many of their messages could start.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Mapping
from types import MappingProxyType
from typing import Final, NamedTuple

from millpond.wire.errors import BrokerNotReady

KEY_SPACE: Final = 1 << 62
"""The hashes of limited keys are below this number."""
KEYS_MAX: Final = 256
"""The most limited keys that a share lists. With more, those with the lowest hashes serve as a sample."""


def _starts_at_a_rate(in_a_second: int, running: int) -> int:
    """Return how many messages that wait for a rate are counted as demand.

    That is the starts of one second, or a quarter of the running messages if that is more. Long jobs need the
    quarter: many of them run at a low rate, and autoscalers ignore a rise of less than a tenth.
    """
    return max(in_a_second, running // 4)


class LimitedKey(NamedTuple):
    """The messages of one key that has a limit or a rate."""

    waiting: int = 0
    """How many are due, and wait for a slot."""
    taken: int = 0
    """How many have a slot."""
    slots: int = 0
    """The key's limit: how many of its messages may run at once."""
    at_once: int = 0
    """How many may start within a second: as many as there are slots, unless the key has a rate."""

    def plus(self, other: LimitedKey) -> LimitedKey:
        """Add the messages of the same key in other partitions."""
        return LimitedKey(
            waiting=self.waiting + other.waiting,
            taken=self.taken + other.taken,
            slots=max(self.slots, other.slots),
            at_once=max(self.at_once, other.at_once),
        )

    @property
    def startable(self) -> int:
        """How many of the waiting messages could get a slot now."""
        free_slots = max(0, self.slots - self.taken)
        return min(self.waiting, free_slots, _starts_at_a_rate(self.at_once, self.taken))


class DemandShare(NamedTuple):
    """What some partitions of a queue add to its demand."""

    partitions: int = 0
    running: int = 0
    free: int = 0
    """The ready messages that wait only for a worker, or for the rate of the whole queue."""
    limited: int = 0
    """The ready messages that wait for a slot of their key."""
    rate: float = 0.0
    """The messages a second that the whole queue may start; 0: any number."""
    keys: Mapping[int, LimitedKey] = MappingProxyType({})
    """The counts of all limited keys whose hashes are below `listed_below`, by hash."""
    listed_below: int = KEY_SPACE
    """KEY_SPACE if all limited keys are listed."""

    def plus(self, other: DemandShare) -> DemandShare:
        """Add the share of other partitions."""
        keys = dict(self.keys)
        for key, counts in other.keys.items():
            keys[key] = keys.get(key, LimitedKey()).plus(counts)
        listed_below = min(self.listed_below, other.listed_below)
        if len(keys) > KEYS_MAX:
            first_left_out = heapq.nsmallest(KEYS_MAX + 1, keys)[-1]
            listed_below = min(listed_below, first_left_out)
        return DemandShare(
            partitions=self.partitions + other.partitions,
            running=self.running + other.running,
            free=self.free + other.free,
            limited=self.limited + other.limited,
            rate=max(self.rate, other.rate),
            keys={key: counts for key, counts in keys.items() if key < listed_below},
            listed_below=listed_below,
        )

    def total(self, *, is_paused: bool) -> int:
        """Return the demand of a queue whose partitions are all in this share."""
        if is_paused:
            return self.running
        startable = self.free + self._count_startable_limited()
        if self.rate:
            startable = min(startable, _starts_at_a_rate(math.ceil(self.rate), self.running))
        return self.running + startable

    def _count_startable_limited(self) -> int:
        listed = sum(counts.startable for counts in self.keys.values())
        if self.listed_below == KEY_SPACE:
            return listed
        # Hashes are spread evenly, so the listed keys are a random sample. The estimate is at least 1,
        # because an unlisted key may be the only one that could start, and it needs a worker.
        estimate = listed * KEY_SPACE // max(1, self.listed_below)
        return min(self.limited, max(1, estimate))


def uncounted(queue: str) -> BrokerNotReady:
    """Return the error for a queue whose demand cannot be counted in full. A partial sum would make an
    autoscaler stop workers.
    """
    reason = f"a leader of the queue {queue!r} is away, or of a release that does not count the demand"
    return BrokerNotReady(reason=reason)
