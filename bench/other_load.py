"""How much of the machine other programs took while a benchmark ran."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final, TypeVar

CORES_MAX: Final = 0.1
"""A run is *disturbed* if others took more than this on average."""
ATTEMPTS: Final = 3
_KERNEL_THREAD: Final = 0x200000
T = TypeVar("T")


class OtherLoad:
    """Measures from now on. Make it before the benchmark starts its processes."""

    def __init__(self) -> None:
        self._began = time.monotonic()
        self._ticks = _ticks_of_others()

    def cores(self) -> float:
        """Return how many cores others have used on average, including a hypervisor's other guests."""
        seconds = (_ticks_of_others() - self._ticks) / os.sysconf("SC_CLK_TCK")
        return round(max(0.0, seconds) / (time.monotonic() - self._began), 3)


def undisturbed(measure: Callable[[], T], attempts: int = ATTEMPTS) -> tuple[T, float]:
    """Repeat a disturbed measurement a few times. Return its last result, and the cores that others took."""
    for _ in range(attempts):
        others = OtherLoad()
        result = measure()
        if (cores := others.cores()) <= CORES_MAX:
            break
        print(f"Disturbed: other programs took {cores} cores.", flush=True)
    return result, cores


def _ticks_of_others() -> int:
    """Add up the processes outside this one's tree, each with the children that it has waited for.

    The kernel's threads are left out, since they write the benchmark's files.
    """
    parents: dict[int, int] = {}
    ticks: dict[int, int] = {}
    for process in Path("/proc").glob("[0-9]*"):
        try:
            fields = (process / "stat").read_bytes().rpartition(b")")[2].split()
        except OSError:  # it has ended
            continue
        if not int(fields[6]) & _KERNEL_THREAD:
            parents[int(process.name)] = int(fields[1])
            ticks[int(process.name)] = sum(map(int, fields[11:15]))

    def is_own(pid: int) -> bool:
        return pid == os.getpid() or (pid in parents and is_own(parents[pid]))

    stolen = int(Path("/proc/stat").read_text().split()[8])
    return stolen + sum(used for pid, used in ticks.items() if not is_own(pid))
