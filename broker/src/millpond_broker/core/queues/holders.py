"""Which workers may hold messages of a partition, so that a new leader knows whom to wait for (rule Q3).

A worker is stored before its first lease. Once all of them have named what they hold, the rest is free.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable
from hashlib import blake2b
from typing import Final, NamedTuple

ANYBODY: Final = 0
"""Stands for workers that are not listed: below the feature level, or if there are too many."""
HOLDERS_MAX: Final = 10_000
"""The most workers that are listed: as many as a broker has streams by default. Each takes up to 18 bytes."""


class HoldersChange(NamedTuple):
    """What a step adds to the stored list, and what it removes."""

    came: tuple[int, ...]
    gone: tuple[int, ...] = ()


def _number_of(worker: str) -> int:
    return 1 + int.from_bytes(blake2b(worker.encode(), digest_size=7).digest())


class Holders:
    """One leader's copy of the stored list, and the changes that it needs. A worker's coming costs the same
    however many there are.
    """

    def __init__(self, stored: Iterable[int] = (ANYBODY,)) -> None:
        self._stored: Final = set(stored)
        self._storing: Final = set(self._stored)
        """The list after the step that is being stored."""
        self._is_anybody = ANYBODY in self._stored
        """Whether the wanted list is only ANYBODY."""
        self._may_store = not self._is_anybody
        self.awaited: Final = set(self._stored)
        """The workers of earlier leaders that have not come yet."""
        self.unlisted: Final[set[str]] = set()
        """The workers that get nothing until the list is stored."""
        self._numbers: Final[dict[str, int]] = {}
        self._present: Final = Counter[int]()
        self._touched = set(self._stored)
        """Outside of these numbers, both lists are as wanted."""

    def join(self, worker: str) -> None:
        """A worker has named what it holds."""
        if worker not in self._numbers:
            number = self._numbers[worker] = _number_of(worker)
            self._present[number] += 1
            self.awaited.discard(number)
            self._touched.add(number)
        if not self._is_listed(worker):
            self.unlisted.add(worker)

    def stop_waiting(self) -> None:
        """The workers that have not come are gone."""
        self._touched |= self.awaited
        self.awaited.clear()

    def plan(self, workers: Collection[str], *, may_store: bool) -> bool:
        """Take the current workers, and return whether a step is needed. `may_store`: by the level."""
        if len(workers) != len(self._numbers):
            for worker in self._numbers.keys() - workers:
                self._touched.add(number := self._numbers.pop(worker))
                self._present[number] -= 1
                if not self._present[number]:
                    del self._present[number]
                self.unlisted.discard(worker)
        self._may_store |= may_store
        wanted = self._wanted_of_touched()
        return wanted != self._touched & self._storing

    def _wanted_of_touched(self) -> set[int]:
        """Narrow `_touched` to where a list is not as wanted, and return which of those are wanted."""
        is_many = len(self.awaited) + len(self._numbers) > HOLDERS_MAX
        is_anybody = not self._may_store or ANYBODY in self.awaited or is_many
        if is_anybody != self._is_anybody:
            self._is_anybody = is_anybody
            self._touched.update(self.awaited, self._present, (ANYBODY,))
        if not (touched := self._touched):
            return set()
        if is_anybody:
            wanted = touched & {ANYBODY}
        else:
            wanted = {number for number in touched if number in self._present or number in self.awaited}
        self._touched = (wanted ^ (touched & self._stored)) | (wanted ^ (touched & self._storing))
        return wanted & self._touched

    def next_change(self) -> HoldersChange | None:
        """Return the change for the step that is about to be stored, or None if the list stays."""
        wanted = self._wanted_of_touched()
        self._storing.difference_update(self._touched)
        self._storing.update(wanted)
        came = wanted - self._stored
        gone = (self._touched - wanted) & self._stored
        return HoldersChange(tuple(sorted(came)), tuple(sorted(gone))) if came or gone else None

    def stored(self) -> None:
        """That step is durable."""
        self._stored.difference_update(self._touched)
        self._stored.update(self._touched & self._storing)
        self.unlisted.difference_update([worker for worker in self.unlisted if self._is_listed(worker)])

    def _is_listed(self, worker: str) -> bool:
        lists = self._stored, self._storing  # the next leader may load either
        return all(ANYBODY in each or self._numbers[worker] in each for each in lists)
