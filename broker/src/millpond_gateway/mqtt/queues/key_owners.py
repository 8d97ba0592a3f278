"""Chooses the subscriber that gets the messages of a key. It does no I/O.

Each `source.Source` has one `KeyOwners`, whose members are its subscribers.
"""

from __future__ import annotations

import hashlib
import zlib
from typing import Final, Generic, TypeVar

BUCKETS: Final = 16_384
"""Keys are hashed to this many buckets, and each bucket has an owner. That bounds what is remembered."""

T = TypeVar("T")


class KeyOwners(Generic[T]):
    """Spreads keys over members by rendezvous hashing.

    A key has the same owner until the members change. When a member leaves, only its keys move. When a member
    joins, only the keys that it takes over move. A member that returns with the same name gets the same keys
    again.
    """

    def __init__(self) -> None:
        self._seeds: dict[T, int] = {}
        """For each member, the hash of its name."""
        self._resting: set[T] = set()
        """The members that seem to hang. They get no keys, unless all members are resting."""
        self._busy: set[T] = set()
        """The members that have had no room for too long. Their keys go to another member, if there is one
        that is not busy and may stand in.
        """
        self._failing: set[T] = set()
        """The members that seem broken. They still get first attempts of their own keys, but neither retries
        nor the keys of busy members, unless all members are failing.
        """
        self._owners: dict[int, T] = {}
        """The owners of the buckets that were asked for since the last change."""

    def add(self, member: T, name: str) -> None:
        """Add a member."""
        self._seeds[member] = _odd_hash(name.encode())
        self._owners.clear()

    def remove(self, member: T) -> None:
        """Remove a member, if it is one."""
        self._seeds.pop(member, None)
        for marked in (self._resting, self._busy, self._failing):
            marked.discard(member)
        self._owners.clear()

    def set_resting(self, member: T, *, is_resting: bool) -> None:
        """Mark a member as resting, which gives its keys to the others, or remove that mark."""
        self._mark(self._resting, member, is_marked=is_resting)

    def set_busy(self, member: T, *, is_busy: bool) -> None:
        """Mark a member as busy, so that others stand in for it, or remove that mark."""
        self._mark(self._busy, member, is_marked=is_busy)

    def set_failing(self, member: T, *, is_failing: bool) -> None:
        """Mark a member as failing, so that it gets no retries and stands in for nobody, or
        remove that mark.
        """
        self._mark(self._failing, member, is_marked=is_failing)

    def may_stand_in(self, member: T) -> bool:
        """Whether a member may get retries, and the messages of busy members."""
        return member not in self._failing or len(self._failing) == len(self._seeds)

    def _mark(self, marked: set[T], member: T, *, is_marked: bool) -> None:
        if member in self._seeds and is_marked != (member in marked):
            marked ^= {member}
            self._owners.clear()

    def owner_of(self, key: bytes, failures: int = 0) -> T | None:
        """Return the owner of a key, or None if there are no members. Each failure of a message passes it to
        the next member in the key's ranking, so that one broken member does not use up all of the message's
        attempts.
        """
        if not self._seeds:
            return None
        bucket = zlib.crc32(key) % BUCKETS
        if failures:
            ranking = self._ranking(bucket)
            ranking = [member for member in ranking if self.may_stand_in(member)] or ranking
            first = failures % len(ranking)
            return self._first_or_stand_in(ranking[first:] + ranking[:first])
        if bucket not in self._owners:
            self._owners[bucket] = self._first_or_stand_in(self._ranking(bucket))
        return self._owners[bucket]

    def _first_or_stand_in(self, ranking: list[T]) -> T:
        """Return the first member of a ranking. If it is busy, return the next that can stand in, if there is
        any.
        """
        if ranking[0] not in self._busy:
            return ranking[0]
        free = (each for each in ranking if each not in self._busy and self.may_stand_in(each))
        return next(free, ranking[0])

    def _ranking(self, bucket: int) -> list[T]:
        """Return the members that can get a bucket's keys, beginning with its owner."""
        candidates = [member for member in self._seeds if member not in self._resting]
        # The product of two hashes is a weight, and far cheaper than a hash for each member.
        factor = _odd_hash(b"%d" % bucket)
        return sorted(
            candidates or self._seeds,
            key=lambda member: self._seeds[member] * factor % (1 << 64),
            reverse=True,
        )


def _odd_hash(data: bytes) -> int:
    """Return an odd hash of 64 bits. Multiplying by an odd number modulo 2**64 keeps different hashes
    different.
    """
    return int.from_bytes(hashlib.blake2b(data, digest_size=8).digest()) | 1
