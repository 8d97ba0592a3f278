"""Finds the keys that a table loses when the start of a log moves on (rule 63)."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any


class KeyOffsets:
    """The offset of each key's last record or tombstone, by partition."""

    def __init__(self) -> None:
        self._offsets: dict[int, dict[Any, int]] = {}

    def note(self, partition: int, offsets: Iterable[tuple[Any, int]]) -> None:
        """Note keys with the offsets of their latest records."""
        self._offsets.setdefault(partition, {}).update(offsets)

    def of(self, partition: int) -> dict[Any, int]:
        """Return the offsets in one partition, by key."""
        return self._offsets.get(partition, {})

    def forget_before(self, partition: int, start: int) -> list[Any]:
        """Forget and return the keys whose last record in this partition lies before `start`."""
        offsets = self.of(partition)
        gone = [key for key, offset in offsets.items() if offset < start]
        for key in gone:
            del offsets[key]
        return gone
