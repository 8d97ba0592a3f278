"""When something is due of the sessions of clients that are away. It does no I/O and knows no clock."""

from __future__ import annotations

from heapq import heapify, heappop, heappush
from typing import Final

OUTDATED_MIN: Final = 1000


class Agenda:
    """One time for each client: the latest that was set."""

    def __init__(self) -> None:
        self._times: dict[str, int] = {}
        self._order: list[tuple[int, str]] = []
        """What is not in `_times` any more is passed over."""

    def set(self, client_id: str, at_ms: int | None) -> None:
        """Something is due then; with None, nothing is."""
        if at_ms is None:
            self._times.pop(client_id, None)
            return
        self._times[client_id] = at_ms
        heappush(self._order, (at_ms, client_id))
        if len(self._order) > 2 * len(self._times) + OUTDATED_MIN:
            self._order = [(at_ms, client_id) for client_id, at_ms in self._times.items()]
            heapify(self._order)

    def take(self, until_ms: int, count: int) -> list[str]:
        """Up to this many clients of whom something is due by then, those that wait the longest first."""
        found = list[str]()
        while self._order and self._order[0][0] <= until_ms and len(found) < count:
            at_ms, client_id = heappop(self._order)
            if self._times.get(client_id) == at_ms:
                del self._times[client_id]
                found.append(client_id)
        return found
