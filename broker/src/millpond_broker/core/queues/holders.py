"""Which workers may hold messages of a partition, so that a new leader knows whom to wait for (rule Q3).

A worker is stored before its first lease. Once all of them have named what they hold, the rest is free.
"""

from __future__ import annotations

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
    """One leader's copy of the stored list, and the changes that it needs."""

    def __init__(self, stored: Iterable[int] = (ANYBODY,)) -> None:
        self._stored = self._storing = frozenset(stored)
        self._may_store = ANYBODY not in self._stored
        self.awaited: Final = set(self._stored)
        """The workers of earlier leaders that have not come yet."""
        self.unlisted: Final[set[str]] = set()
        """The workers that get nothing until the list is stored."""
        self._numbers: dict[str, int] = {}
        self._is_planned = False
        """Whether `_storing` is known to be the wanted list, which is costly to find out."""

    def join(self, worker: str) -> None:
        """A worker has named what it holds."""
        self._numbers[worker] = _number_of(worker)
        self.awaited.discard(self._numbers[worker])
        self._find_unlisted([worker])
        self._is_planned = False

    def stop_waiting(self) -> None:
        """The workers that have not come are gone."""
        self.awaited.clear()
        self._is_planned = False

    def plan(self, workers: Collection[str], *, may_store: bool) -> bool:
        """Take the current workers, and return whether a step is needed. `may_store`: by the level."""
        if len(workers) != len(self._numbers):
            self._numbers = {worker: self._numbers[worker] for worker in workers}
            self.unlisted.intersection_update(workers)
            self._is_planned = False
        if may_store and not self._may_store:
            self._may_store, self._is_planned = True, False
        self._is_planned = self._is_planned or self._wanted() == self._storing
        return not self._is_planned

    def _wanted(self) -> frozenset[int]:
        if (
            not self._may_store
            or ANYBODY in self.awaited
            or len(self.awaited) + len(self._numbers) > HOLDERS_MAX
        ):
            return frozenset((ANYBODY,))
        return frozenset((*self.awaited, *self._numbers.values()))

    def next_change(self) -> HoldersChange | None:
        """Return the change for the step that is about to be stored, or None if the list stays."""
        if (self._is_planned and self._storing is self._stored) or (wanted := self._wanted()) == self._stored:
            return None
        self._storing = wanted
        return HoldersChange(tuple(sorted(wanted - self._stored)), tuple(sorted(self._stored - wanted)))

    def stored(self) -> None:
        """That step is durable."""
        if self._stored is not self._storing:
            self._stored = self._storing
            self.unlisted.clear()
            self._find_unlisted(self._numbers)

    def _find_unlisted(self, workers: Iterable[str]) -> None:
        for listed in self._stored, self._storing:  # the next leader may load either
            if ANYBODY not in listed:
                self.unlisted.update(worker for worker in workers if self._numbers[worker] not in listed)
