"""The deadlines of offline sessions and retained messages. It does no I/O and has no clock.

In `keeper`, each name is a client id. In `routing.retained`, each name is an MQTT topic.
"""

from __future__ import annotations

from heapq import heapify, heappop, heappush
from typing import Final

OUTDATED_MIN: Final = 1000
"""The heap is rebuilt when its outdated entries outnumber the current ones by more than this."""


class DeadlineQueue:
    """A priority queue with one deadline for each name. Setting a deadline replaces the earlier one."""

    def __init__(self) -> None:
        self._times: dict[str, int] = {}
        self._order: list[tuple[int, str]] = []
        """A heap. Entries that no longer match `_times` are skipped."""

    def set(self, client_id: str, at_ms: int | None) -> None:
        """Set a client's deadline, or remove it with None."""
        if at_ms is None:
            self._times.pop(client_id, None)
            return
        self._times[client_id] = at_ms
        heappush(self._order, (at_ms, client_id))
        if len(self._order) > 2 * len(self._times) + OUTDATED_MIN:
            self._order = [(at_ms, client_id) for client_id, at_ms in self._times.items()]
            heapify(self._order)

    def take(self, until_ms: int, count: int) -> list[str]:
        """Remove and return up to `count` clients that are due by `until_ms`, earliest first."""
        found = list[str]()
        while self._order and self._order[0][0] <= until_ms and len(found) < count:
            at_ms, client_id = heappop(self._order)
            if self._times.get(client_id) == at_ms:
                del self._times[client_id]
                found.append(client_id)
        return found
