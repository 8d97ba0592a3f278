"""How far a client has acknowledged what it gets from the log. It does no I/O.

A session is kept as an offset for each partition, below which it has everything, and the few messages above
that it has as well.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable


class Progress:
    """The messages with QoS 1 and 2 that were taken from the log for a client."""

    __slots__ = ("_order", "done")

    def __init__(self, done: Iterable[tuple[int, int]] = ()) -> None:
        self._order: dict[int, deque[int]] = {}
        """For each partition what was taken, from the first on that is not acknowledged."""
        self.done = set(done)
        """Partition and offset of those that are acknowledged, above one that is not."""

    def begun(self, partition: int, offset: int) -> None:
        """It was taken from the log, in the order of offsets."""
        self._order.setdefault(partition, deque()).append(offset)

    def ended(self, partition: int, offset: int) -> None:
        """It is acknowledged."""
        self.done.add((partition, offset))
        order = self._order.get(partition)
        while order and (partition, order[0]) in self.done:
            self.done.discard((partition, order.popleft()))
        if not order:
            self._order.pop(partition, None)

    def is_done(self, partition: int, offset: int) -> bool:
        """Whether the client had acknowledged it before its session was resumed. Then it counts as taken."""
        if (partition, offset) not in self.done:
            return False
        self.begun(partition, offset)
        self.ended(partition, offset)
        return True

    def forget(self, partition: int) -> None:
        """Forget a partition that another hub takes over."""
        self._order.pop(partition, None)
        self.done = {each for each in self.done if each[0] != partition}

    @property
    def firsts(self) -> dict[int, int]:
        """The first offset that is not acknowledged, for each partition that has one."""
        return {partition: order[0] for partition, order in self._order.items()}

    @property
    def is_idle(self) -> bool:
        """Whether everything that was taken is acknowledged."""
        return not self._order
