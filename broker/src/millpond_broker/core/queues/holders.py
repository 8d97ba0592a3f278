"""Which workers may hold messages of a partition, so that a new leader knows whom to wait for (rule Q3).

The coordinator stores a list of these *holders* with the queue's progress, each as a hash of its name. A
worker is in the stored list before it gets its first lease. So once all listed workers have told a new leader
what they hold, no other message is in work, and the leader need not wait any longer.

`machine` applies each `HoldersChange` at the coordinator.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable
from hashlib import blake2b
from typing import Final, NamedTuple

ANYBODY: Final = 0
"""In the list, stands for workers that are not listed, because there are too many, or an earlier release has
listed none. A new leader then waits for the whole time.
"""
HOLDERS_MAX: Final = 10_000
"""The most workers that are listed: as many as a broker has streams by default. Each takes up to 18 bytes."""


class HoldersChange(NamedTuple):
    """What a step adds to the stored list, and what it removes."""

    came: tuple[int, ...]
    gone: tuple[int, ...] = ()


def _number_of(worker: str) -> int:
    """Return the number that stands for a worker in the list. It is never ANYBODY."""
    return 1 + int.from_bytes(blake2b(worker.encode(), digest_size=7).digest())


class Holders:
    """One leader's copy of the stored list, and the changes that the list needs.

    The *wanted* list has the present workers and the awaited ones, or else only ANYBODY. It is never built as
    a whole: only the numbers in `_touched` are compared, so a new worker costs the same however many there
    are.
    """

    def __init__(self, stored: Iterable[int] = (ANYBODY,)) -> None:
        self._stored: Final = set(stored)
        """The list that is known to be durable."""
        self._storing: Final = set(self._stored)
        """The list after the step that is being stored."""
        self._is_anybody = ANYBODY in self._stored
        """Whether the wanted list is only ANYBODY."""
        self.awaited: Final = set(self._stored)
        """The numbers of the workers of earlier leaders that have not connected yet."""
        self.unlisted: Final[set[str]] = set()
        """The workers that get no lease yet, because they are not in the stored list."""
        self._numbers: Final[dict[str, int]] = {}
        """The number of each present worker."""
        self._present: Final = Counter[int]()
        """How many present workers have each number. Two names may have the same hash."""
        self._touched = set(self._stored)
        """The only numbers in which `_stored` or `_storing` may differ from the wanted list."""

    def join(self, worker: str) -> None:
        """Note that a worker has connected, and has reported what it holds."""
        if worker not in self._numbers:
            number = self._numbers[worker] = _number_of(worker)
            self._present[number] += 1
            self.awaited.discard(number)
            self._touched.add(number)
        if not self._is_listed(worker):
            self.unlisted.add(worker)

    def stop_waiting(self) -> None:
        """Give up the awaited workers. The next step removes them from the list."""
        self._touched |= self.awaited
        self.awaited.clear()

    def plan(self, workers: Collection[str]) -> bool:
        """Forget the workers that are no longer among `workers`, and return whether the list needs a step."""
        if len(workers) != len(self._numbers):
            for worker in self._numbers.keys() - workers:
                number = self._numbers.pop(worker)
                self._touched.add(number)
                self._present[number] -= 1
                if not self._present[number]:
                    del self._present[number]
                self.unlisted.discard(worker)
        wanted = self._wanted_of_touched()
        return wanted != self._touched & self._storing

    def _wanted_of_touched(self) -> set[int]:
        """Narrow `_touched` to the numbers in which a list really differs from the wanted one. Return those
        of these numbers that the wanted list has.
        """
        are_too_many = len(self.awaited) + len(self._numbers) > HOLDERS_MAX
        is_anybody = ANYBODY in self.awaited or are_too_many
        if is_anybody != self._is_anybody:  # every entry of the list changes
            self._is_anybody = is_anybody
            self._touched.update(self.awaited, self._present, (ANYBODY,))
        touched = self._touched
        if not touched:
            return set()
        if is_anybody:
            wanted = touched & {ANYBODY}
        else:
            wanted = {number for number in touched if number in self._present or number in self.awaited}
        wrong_in_stored = wanted ^ (touched & self._stored)
        wrong_in_storing = wanted ^ (touched & self._storing)
        self._touched = wrong_in_stored | wrong_in_storing
        return wanted & self._touched

    def next_change(self) -> HoldersChange | None:
        """Return the change for the step that is about to be stored, or None if the list stays."""
        wanted = self._wanted_of_touched()
        self._storing.difference_update(self._touched)
        self._storing.update(wanted)
        came = wanted - self._stored
        gone = (self._touched - wanted) & self._stored
        if not (came or gone):
            return None
        return HoldersChange(tuple(sorted(came)), tuple(sorted(gone)))

    def stored(self) -> None:
        """Note that the step with the last `next_change` is durable."""
        self._stored.difference_update(self._touched)
        self._stored.update(self._touched & self._storing)
        self.unlisted.difference_update([worker for worker in self.unlisted if self._is_listed(worker)])

    def _is_listed(self, worker: str) -> bool:
        """Whether the next leader would wait for this worker, even if the step in flight is not stored."""
        lists = self._stored, self._storing
        return all(ANYBODY in listed or self._numbers[worker] in listed for listed in lists)
