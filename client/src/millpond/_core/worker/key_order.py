"""Decides which messages of a partition may start, if those with the same key must run one at a time.

A message may start once all earlier ones with the same key are settled. Different keys do not wait for each
other. A failed message blocks its key until the broker answers, and recalls its successors unless it is dead.

This is the worker's part of rule Q7. `tier.py` keeps a `KeyOrder` for each ordered partition, and
`prefetcher.py` tells it of outcomes.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Hashable
from typing import Generic, TypeVar

T = TypeVar("T")


class KeyOrder(Generic[T]):
    """The unsettled messages of one partition, queued by key. Messages are identified by offset.

    A key has one list and no other object of its own: with many keys, allocating and garbage-collecting
    those would be a worker's main cost.
    """

    def __init__(self) -> None:
        self._queues: dict[Hashable, list[int]] = {}
        """The offsets of each key's unsettled messages, in order. No queue is empty."""
        self._keys: dict[int, Hashable] = {}
        """The keys of all unsettled messages, by offset."""
        self._unstarted: dict[int, T] = {}
        """The messages that have not started, by offset. A failed message that awaits its redelivery is not
        among them.
        """
        self._started: dict[Hashable, int] = {}
        """The offset of each key's one started message, until it is settled or its failure is durable."""
        self._changed: dict[Hashable, None] = {}
        """Keys whose first message may now be able to start."""

    @property
    def has_successors(self) -> bool:
        """Whether some message waits behind an earlier one of its key."""
        return len(self._keys) > len(self._queues)

    def add(self, offset: int, key: Hashable, message: T) -> None:
        """Add a delivered or redelivered message."""
        if offset not in self._keys:
            self._keys[offset] = key
            insort(self._queues.setdefault(key, []), offset)
        self._unstarted[offset] = message
        self._changed[key] = None

    def begin(self) -> list[T]:
        """Return the messages that may start, and mark them as started."""
        begun = []
        for key in self._changed:
            offsets = self._queues.get(key)
            if offsets is None or key in self._started:
                continue
            first = offsets[0]
            if first not in self._unstarted:
                continue  # the message failed, and will be redelivered
            self._started[key] = first
            begun.append(self._unstarted.pop(first))
        self._changed.clear()
        return begun

    def settled(self, offset: int) -> None:
        """Remove a message that is done, has become a dead letter, or is no longer leased to this worker."""
        if offset not in self._keys:
            return
        key = self._keys[offset]
        if self._started.get(key) != offset:
            self.remove(offset)
        else:
            del self._started[key]
            if offset in self._unstarted:  # its lease had ended, and it has come again meanwhile
                self._changed[key] = None
                return
        del self._keys[offset]
        offsets = self._queues[key]
        if len(offsets) == 1:
            del self._queues[key]
        else:
            del offsets[bisect_left(offsets, offset)]
            self._changed[key] = None

    def failed(self, offset: int) -> None:
        """Note that a message's nack or release is durable. The message will be redelivered."""
        if offset in self._keys:
            key = self._keys[offset]
            if self._started.get(key) == offset:
                del self._started[key]
            if any(other in self._unstarted for other in self._queues[key]):
                # Successors wait here for the failed message, or it has been redelivered already.
                self._changed[key] = None
            else:
                # Forget the key, since another worker may get the message. If this worker gets it, the
                # message arrives before all others of its key.
                self.settled(offset)

    def remove(self, offset: int) -> T | None:
        """Remove and return a message that has not started. It blocks its key until it is `settled`."""
        return self._unstarted.pop(offset, None)

    def remove_all(self) -> list[T]:
        """Remove and return the messages that have not started. They block their keys, as in `remove`."""
        unstarted = self._unstarted
        removed = [unstarted[at] for offsets in self._queues.values() for at in offsets if at in unstarted]
        unstarted.clear()
        return removed

    def reset(self) -> list[T]:
        """Remove and return the messages that have not started. The broker will deliver them again."""
        dropped = self.remove_all()
        self._queues = {key: [offset] for key, offset in self._started.items()}
        self._keys = {offset: key for key, offset in self._started.items()}
        return dropped
