"""Decides which messages of a partition may start, if those with the same key must run one at a time.

A message may start once all earlier ones with the same key are settled. Different keys do not wait for each
other. A failed message blocks its key until it is redelivered and settled, or becomes a dead letter.
"""

from __future__ import annotations

import heapq
from bisect import bisect_left, insort
from collections.abc import Hashable
from typing import Generic, TypeVar

T = TypeVar("T")


class _KeyQueue(Generic[T]):
    """The unsettled messages of one key."""

    __slots__ = ("at_work", "here", "offsets")

    def __init__(self) -> None:
        self.offsets: list[int] = []
        """The offsets of the unsettled messages, in order."""
        self.here: dict[int, tuple[float, T]] = {}
        """Messages that have not started, each with its earliest start time."""
        self.at_work: int | None = None
        """The offset of the one message that has started, until it is settled or its failure is durable."""


class KeyOrder(Generic[T]):
    """The unsettled messages of one partition, queued by key. Messages are identified by offset."""

    def __init__(self) -> None:
        self._rows: dict[Hashable, _KeyQueue[T]] = {}
        self._keys: dict[int, Hashable] = {}
        """The keys of all unsettled messages, by offset."""
        self._changed: dict[Hashable, None] = {}
        """Keys whose first message may now be able to start."""
        self._later: list[tuple[float, int]] = []
        """A heap of times and offsets of messages that wait for their next attempt."""

    @property
    def has_successors(self) -> bool:
        """Whether some key has several messages."""
        return len(self._keys) > len(self._rows)

    def add(self, offset: int, key: Hashable, message: T, begin_at: float = 0.0) -> None:
        """Add a delivered or redelivered message. It must not start before `begin_at`."""
        row = self._rows.get(key)
        if row is None:
            row = self._rows[key] = _KeyQueue()
        if offset not in self._keys:
            self._keys[offset] = key
            insort(row.offsets, offset)
        row.here[offset] = (begin_at, message)
        self._changed[key] = None

    def begin(self, now: float) -> list[T]:
        """Return the messages that may start, and mark them as started."""
        while self._later and self._later[0][0] <= now:
            _, offset = heapq.heappop(self._later)
            if offset in self._keys:
                self._changed[self._keys[offset]] = None
        begun = []
        for key in self._changed:
            row = self._rows.get(key)
            if row is None or row.at_work is not None:
                continue
            first = row.offsets[0]
            if first not in row.here:
                continue  # the message failed, and will be redelivered
            begin_at, message = row.here[first]
            if begin_at > now:
                heapq.heappush(self._later, (begin_at, first))
                continue
            del row.here[first]
            row.at_work = first
            begun.append(message)
        self._changed.clear()
        return begun

    def begins_at(self) -> float | None:
        """The next time at which `begin` has something to do without any other event."""
        return self._later[0][0] if self._later else None

    def settled(self, offset: int) -> None:
        """Remove a message that is done, has become a dead letter, or is no longer leased to this worker."""
        if offset not in self._keys:
            return
        key = self._keys.pop(offset)
        row = self._rows[key]
        del row.offsets[bisect_left(row.offsets, offset)]
        row.here.pop(offset, None)
        if row.at_work == offset:
            row.at_work = None
        if row.offsets:
            self._changed[key] = None
        else:
            del self._rows[key]

    def failed(self, offset: int) -> None:
        """Note that a message's nack or release is durable. The message will be redelivered."""
        if offset in self._keys:
            row = self._rows[self._keys[offset]]
            if row.at_work == offset:
                row.at_work = None
            if row.here:  # later messages wait for it, or it was redelivered already
                self._changed[self._keys[offset]] = None
            else:  # another worker may get the message; if this one does, it arrives first of its key
                self.settled(offset)

    def remove(self, offset: int) -> T | None:
        """Remove and return a message that has not started. It blocks its key until it is `settled`."""
        if offset not in self._keys:
            return None
        _, message = self._rows[self._keys[offset]].here.pop(offset, (0.0, None))
        return message

    def reset(self) -> list[T]:
        """Remove and return the messages that have not started. The broker will deliver them again."""
        dropped = []
        for key, row in list(self._rows.items()):
            dropped += [message for _, message in row.here.values()]
            for offset in row.offsets:
                if offset != row.at_work:
                    del self._keys[offset]
            row.here.clear()
            if row.at_work is None:
                del self._rows[key]
            else:
                row.offsets = [row.at_work]
        self._later.clear()
        return dropped
