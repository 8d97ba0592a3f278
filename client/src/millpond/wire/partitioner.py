"""The mapping of keys to partitions, which must be the same in all clients."""

from __future__ import annotations

import mmh3


def partition_for(key: bytes, partitions: int) -> int:
    """Return the partition of a key: its unsigned murmur3 x86 32 hash with seed 0, modulo `partitions`."""
    return mmh3.hash(key, 0, False) % partitions
