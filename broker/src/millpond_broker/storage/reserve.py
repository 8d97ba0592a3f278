"""The free space that new work may not take, so that a full disk can free itself (rule 73).

Finishing work takes space before it frees any: a job stores its result before its message can go, and a key
needs a tombstone and a compaction. So writes are refused in three stages:

    free space < reserve        new work is refused
    free space < reserve / 2    results and steps too; their workers wait, and begin no further jobs
    free space < reserve / 4    follow-ups too: signals, and jobs that running jobs enqueue

Acknowledgements, tombstones, compaction, replication and the metadata are never refused here.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Final

from millpond.wire.errors import StorageFull
from millpond.wire.jobs import Need
from millpond_broker.storage.files import Files

RESERVE_BYTES_MIN: Final = 32 << 20
RESERVE_BYTES_MAX: Final = 1 << 30
SEGMENTS_PER_RESERVE: Final = 16
"""Space is freed in whole segments, so the reserve has to hold a segment of each of several partitions."""
SEGMENT_BYTES_MIN: Final = 64 << 10
LOOKS_PER_RESERVE: Final = 64
"""The free space is read again whenever this fraction of the reserve has been written."""
_FRACTIONS: Final[dict[Need, int]] = {"new work": 1, "results": 2, "follow-ups": 4}


def default_reserve_bytes(disk_bytes: int) -> int:
    """Return the reserve for a disk of this size."""
    least_bytes = min(RESERVE_BYTES_MIN, disk_bytes // 3)
    return min(max(disk_bytes // 10, least_bytes), RESERVE_BYTES_MAX)


def segment_bytes_max(reserve_bytes: int) -> int | None:
    """Return the largest segment for a disk with this reserve. None: the topic's setting decides."""
    if not 0 < reserve_bytes < RESERVE_BYTES_MAX:
        return None
    return max(SEGMENT_BYTES_MIN, reserve_bytes // SEGMENTS_PER_RESERVE)


class Reserve:
    """Knows how far a disk is from its reserve. Its owner calls `look` about once a second."""

    def __init__(self, files: Files, path: Path, size_bytes: int, place: str) -> None:
        """`size_bytes` is 0 for no reserve. `place` is for errors, as in "on broker 1"."""
        self.size_bytes = size_bytes
        self.free_bytes: int | None = None
        self._files = files
        self._path = path
        self._place = place
        self._admitted_bytes = 0

    def look(self) -> None:
        """Read the free space again."""
        self._admitted_bytes = 0
        if self.size_bytes:
            with suppress(OSError):  # the next write reports that problem
                self.free_bytes = self._files.free_bytes(self._path)

    def _has_less_than(self, size_bytes: int) -> bool:
        return self.free_bytes is not None and self.free_bytes < size_bytes

    @property
    def is_near(self) -> bool:
        """Whether it is time to free what can be freed."""
        return self._has_less_than(2 * self.size_bytes)

    @property
    def is_reached(self) -> bool:
        return self._has_less_than(self.size_bytes)

    @property
    def is_nearly_used(self) -> bool:
        return self._has_less_than(self.size_bytes // _FRACTIONS["follow-ups"])

    def has_room(self, size_bytes: int) -> bool:
        """Count a write of this size, and return whether it may be anything. Otherwise, call `check`."""
        self._admitted_bytes += size_bytes
        if self.is_reached or self._admitted_bytes * LOOKS_PER_RESERVE > self.size_bytes > 0:
            self.look()
        return not self.is_reached

    def check(self, size_bytes: int, need: Need) -> None:
        """Count a write of this size. Raises StorageFull if it is to be refused."""
        if self.has_room(size_bytes):
            return
        if self._has_less_than(kept_bytes := self.size_bytes // _FRACTIONS[need]):
            rest = f"which keeps its last {kept_bytes >> 20:,} MiB for finishing work and freeing space"
            raise StorageFull(path=f"{need} {self._place}, {rest}")
