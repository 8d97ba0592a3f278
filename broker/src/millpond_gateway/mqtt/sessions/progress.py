"""Tracks which messages from the log a client has acknowledged. It does no I/O.

The progress is one offset for each partition, below which everything is acknowledged, and the few
acknowledged messages above those offsets.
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
        """Whether the client acknowledged this message before its session was resumed. If so, the message is
        recorded as taken and acknowledged, and the caller does not send it again.
        """
        if (partition, offset) not in self.done:
            return False
        self.mark_taken(partition, offset)
        self.mark_acknowledged(partition, offset)
        return True

    def cut_from(self, partition: int, end: int) -> None:
        """Forget the messages of a partition from an offset on."""
        kept = deque(offset for offset in self._order.pop(partition, ()) if offset < end)
        if kept:
            self._order[partition] = kept
        self.done = {(number, offset) for number, offset in self.done if number != partition or offset < end}

    @property
    def first_unacknowledged(self) -> dict[int, int]:
        """The first offset that is not acknowledged, for each partition that has one."""
        return {partition: order[0] for partition, order in self._order.items()}

    @property
    def is_idle(self) -> bool:
        """Whether everything that was taken is acknowledged."""
        return not self._order
