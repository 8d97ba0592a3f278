"""Tells retention which records workers still need, and warns if it removes them anyway (rule Q12).

`upkeep` asks for each log before it applies retention.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping

from millpond.embedded.offsets import GroupOffsets
from millpond.embedded.work_queues import WorkQueues

_logger = logging.getLogger("millpond.embedded")


class Needs:
    """How far workers and consumers have got in one log, for retention. Create it before locking the log,
    since reading their progress takes other locks.
    """

    def __init__(self, heads: Mapping[str, int], read_to: int) -> None:
        """`heads`: the first message that each group of workers has not finished. `read_to`: the furthest
        offset that a group of consumers has committed.
        """
        self._heads = heads
        self._read_to = read_to

    def is_needed(self, next_offset: int, _is_cut: bool) -> bool:
        """Whether a worker group has unfinished messages before `next_offset`. Implements `IsNeeded`."""
        return any(head < next_offset for head in self._heads.values())

    @property
    def settled_end(self) -> int | None:
        """The offset before which all groups of workers have finished. None if there is no such group, or if
        consumers read the log too.
        """
        return None if self._read_to else min(self._heads.values(), default=None)

    def removed(self, name: object, start: int, end: int) -> None:
        """Warn if the removed records of the log `name` were still unfinished or unread."""
        for group, head in self._heads.items():
            if max(head, start) < end:
                _logger.warning(
                    "retention_bytes has removed offsets %d to %d of %s, which group %s had not all finished",
                    *(max(head, start), end - 1, name, group),
                )
        if not self._heads and (first := max(self._read_to, start)) < end:
            _logger.warning(
                "retention has removed %d records of %s that no consumer had committed and no worker had got",
                *(end - first, name),
            )


def needs_of(work: WorkQueues, offsets: GroupOffsets) -> Callable[[int], Needs]:
    """Return a function that takes the number of a log and returns its current `Needs`."""

    def needs(place: int) -> Needs:
        read_to = max((committed.get(place, 0) for committed in offsets.groups().values()), default=0)
        return Needs(work.heads(place), read_to)

    return needs
