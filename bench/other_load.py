"""How much of the machine other programs took while a benchmark ran."""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import Final

_KERNEL_THREAD: Final = 0x200000


class OtherLoad:
    """Measures from now on."""

    def __init__(self) -> None:
        self._began = time.monotonic()
        self._ticks = _ticks_of_others()

    def cores(self) -> float:
        """Return how many cores others have used on average, including a hypervisor's other guests."""
        seconds = (_ticks_of_others() - self._ticks) / os.sysconf("SC_CLK_TCK")
        return round(max(0.0, seconds) / (time.monotonic() - self._began), 3)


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
