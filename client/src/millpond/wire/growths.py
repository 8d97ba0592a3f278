"""The growths of a topic that have kept the order of its keys (rule 85).

Keys are placed modulo the number of partitions. So after a growth to a multiple, each new partition has keys
of only one earlier partition, its *parent*. The parent's *cut* is the offset before which it has such keys.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple


class Growth(NamedTuple):
    """One growth, from `len(cuts)` partitions to `partitions`."""

    partitions: int
    cuts: tuple[int, ...]
    """The cut of each earlier partition. It is 0 for one that had no keyed records."""


class Ancestor(NamedTuple):
    """A partition whose records before `cut` come before all those of a later partition."""

    partition: int
    cut: int


def ancestors(growths: Sequence[Growth], partition: int) -> Iterator[Ancestor]:
    """Yield a partition's parent, that one's parent, and so on."""
    for growth in reversed(growths):
        if len(growth.cuts) <= partition < growth.partitions:
            partition %= len(growth.cuts)
            yield Ancestor(partition, growth.cuts[partition])


def first_ancestor(growths: Sequence[Growth], partition: int) -> int:
    """Return the partition that had this one's keys before all growths."""
    return min((ancestor.partition for ancestor in ancestors(growths, partition)), default=partition)


def is_outdated(growths: Sequence[Growth], placed_by: int) -> bool:
    """Whether the topic rejects records that were placed by this number of partitions."""
    return bool(growths) and placed_by < growths[-1].partitions
