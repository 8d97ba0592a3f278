"""Tracks which messages from the log a client has acknowledged. It does no I/O.

A session is kept as an offset for each partition, below which it has everything, and the few messages above
that it has as well.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable


class Progress:
    """Tracks the messages with QoS 1 and 2 that were taken from the log, until they are acknowledged."""

    __slots__ = ("_order", "done")

    def __init__(self, done: Iterable[tuple[int, int]] = ()) -> None:
        self._order: dict[int, deque[int]] = {}
        """For each partition, the offsets taken, starting with the first unacknowledged one."""
        self.done = set(done)
        """The partition and offset of acknowledged messages that follow an unacknowledged one."""

    def mark_taken(self, partition: int, offset: int) -> None:
        """Record that a message was taken from the log. Call it in the order of offsets."""
        self._order.setdefault(partition, deque()).append(offset)

    def mark_acknowledged(self, partition: int, offset: int) -> None:
        """Record that a message was acknowledged."""
        self.done.add((partition, offset))
        order = self._order.get(partition)
        while order and (partition, order[0]) in self.done:
            self.done.discard((partition, order.popleft()))
        if not order:
            self._order.pop(partition, None)

    def skip_if_acknowledged(self, partition: int, offset: int) -> bool:
        """Whether the client acknowledged this message before its session resumed. If so, mark it as
        taken.
        """
        if (partition, offset) not in self.done:
            return False
        self.mark_taken(partition, offset)
        self.mark_acknowledged(partition, offset)
        return True

    def forget(self, partition: int) -> None:
        """Forget a partition that another hub takes over."""
        self._order.pop(partition, None)
        self.done = {each for each in self.done if each[0] != partition}

    @property
    def first_unacknowledged(self) -> dict[int, int]:
        """The first offset that is not acknowledged, for each partition that has one."""
        return {partition: order[0] for partition, order in self._order.items()}

    @property
    def is_idle(self) -> bool:
        """Whether everything that was taken is acknowledged."""
        return not self._order
