"""Decides which messages of a partition may start, if those with the same key must run one at a time.

A message may start once all earlier ones with the same key are settled. Different keys do not wait for each
other. A failed message blocks its key until the broker answers, and recalls its successors unless it is dead.

This is the worker's part of rule Q7. `tier.py` keeps a `KeyOrder` for each ordered partition, and
`prefetcher.py` tells it of outcomes.
"""

from __future__ import annotations

import heapq
from bisect import bisect_left, insort
from collections.abc import Hashable
from typing import Generic, TypeVar

T = TypeVar("T")


class _KeyQueue(Generic[T]):
    """The unsettled messages of one key."""

    __slots__ = ("offsets", "started_offset", "unstarted")

    def __init__(self) -> None:
        self.offsets: list[int] = []
        """The offsets of the unsettled messages, in order."""
        self.unstarted: dict[int, tuple[float, T]] = {}
        """The messages that have not started, by offset, each with its earliest start time. A failed message
        that awaits its redelivery is only in `offsets`.
        """
        self.started_offset: int | None = None
        """The offset of the one message that has started, until it is settled or its failure is durable."""


class KeyOrder(Generic[T]):
    """The unsettled messages of one partition, queued by key. Messages are identified by offset."""

    def __init__(self) -> None:
        self._queues: dict[Hashable, _KeyQueue[T]] = {}
        """The queue of each key that has unsettled messages. No queue is empty."""
        self._keys: dict[int, Hashable] = {}
        """The keys of all unsettled messages, by offset."""
        self._changed: dict[Hashable, None] = {}
        """Keys whose first message may now be able to start."""
        self._delayed: list[tuple[float, int]] = []
        """A heap of (start time, offset) of messages that are first of their key, but are not due yet."""

    @property
    def has_successors(self) -> bool:
        """Whether some message waits behind an earlier one of its key."""
        return len(self._keys) > len(self._queues)

    def add(self, offset: int, key: Hashable, message: T, begin_at: float = 0.0) -> None:
        """Add a delivered or redelivered message. It must not start before `begin_at`."""
        key_queue = self._queues.get(key)
        if key_queue is None:
            key_queue = self._queues[key] = _KeyQueue()
        if offset not in self._keys:
            self._keys[offset] = key
            insort(key_queue.offsets, offset)
        key_queue.unstarted[offset] = (begin_at, message)
        self._changed[key] = None

    def begin(self, now: float) -> list[T]:
        """Return the messages that may start, and mark them as started."""
        while self._delayed and self._delayed[0][0] <= now:
            _, offset = heapq.heappop(self._delayed)
            if offset in self._keys:
                self._changed[self._keys[offset]] = None
        begun = []
        for key in self._changed:
            key_queue = self._queues.get(key)
            if key_queue is None or key_queue.started_offset is not None:
                continue
            first = key_queue.offsets[0]
            if first not in key_queue.unstarted:
                continue  # the message failed, and will be redelivered
            begin_at, message = key_queue.unstarted[first]
            if begin_at > now:
                heapq.heappush(self._delayed, (begin_at, first))
                continue
            del key_queue.unstarted[first]
            key_queue.started_offset = first
            begun.append(message)
        self._changed.clear()
        return begun

    def begins_at(self) -> float | None:
        """The next time at which `begin` has something to do without any other event."""
        return self._delayed[0][0] if self._delayed else None

    def settled(self, offset: int) -> None:
        """Remove a message that is done, has become a dead letter, or is no longer leased to this worker."""
        if offset not in self._keys:
            return
        key = self._keys[offset]
        key_queue = self._queues[key]
        if key_queue.started_offset == offset and offset in key_queue.unstarted:
            key_queue.started_offset = None  # its lease had ended, and it has come again meanwhile
            self._changed[key] = None
            return
        del self._keys[offset]
        del key_queue.offsets[bisect_left(key_queue.offsets, offset)]
        key_queue.unstarted.pop(offset, None)
        if key_queue.started_offset == offset:
            key_queue.started_offset = None
        if key_queue.offsets:
            self._changed[key] = None
        else:
            del self._queues[key]

    def failed(self, offset: int) -> None:
        """Note that a message's nack or release is durable. The message will be redelivered."""
        if offset in self._keys:
            key_queue = self._queues[self._keys[offset]]
            if key_queue.started_offset == offset:
                key_queue.started_offset = None
            if key_queue.unstarted:
                # Successors wait here for the failed message, or it has been redelivered already.
                self._changed[self._keys[offset]] = None
            else:
                # Forget the key, since another worker may get the message. If this worker gets it, the
                # message arrives before all others of its key.
                self.settled(offset)

    def remove(self, offset: int) -> T | None:
        """Remove and return a message that has not started. It blocks its key until it is `settled`."""
        if offset not in self._keys:
            return None
        _, message = self._queues[self._keys[offset]].unstarted.pop(offset, (0.0, None))
        return message

    def remove_all(self) -> list[T]:
        """Remove and return the messages that have not started. They block their keys, as in `remove`."""
        removed = [message for queue in self._queues.values() for _, message in queue.unstarted.values()]
        for queue in self._queues.values():
            queue.unstarted.clear()
        return removed

    def reset(self) -> list[T]:
        """Remove and return the messages that have not started. The broker will deliver them again."""
        dropped = []
        for key, key_queue in list(self._queues.items()):
            dropped += [message for _, message in key_queue.unstarted.values()]
            for offset in key_queue.offsets:
                if offset != key_queue.started_offset:
                    del self._keys[offset]
            key_queue.unstarted.clear()
            if key_queue.started_offset is None:
                del self._queues[key]
            else:
                key_queue.offsets = [key_queue.started_offset]
        self._delayed.clear()
        return dropped
