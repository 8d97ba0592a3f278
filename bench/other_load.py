"""How much of the machine other programs took while a benchmark ran."""

from __future__ import annotations

import math
import os
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, Protocol, TypeVar

CORES_MAX: Final = 0.1
"""A run is *disturbed* if others took more than this on average."""
ATTEMPTS: Final = 3
_KERNEL_THREAD: Final = 0x200000
T = TypeVar("T")
R = TypeVar("R", bound="Result")


class Result(Protocol):
    """A measurement, with the cores that other programs took meanwhile."""

    @property
    def other_cores(self) -> float: ...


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
    """Repeat a disturbed measurement a few times. Return the least disturbed result, and its other load."""
    tried = []
    for _ in range(attempts):
        others = OtherLoad()
        tried.append((measure(), cores := others.cores()))
        if cores <= CORES_MAX:
            break
        print(f"Disturbed: other programs took {cores} cores.", flush=True)
    return min(tried, key=lambda each: each[1])


def needs_repeating(row: Sequence[Result]) -> bool:
    """Whether a row, which has the results that were measured together, is missing or disturbed."""
    return _load_of(row) > CORES_MAX


def less_disturbed(old: list[R], new: list[R]) -> list[R]:
    """Choose between two measurements of a row."""
    return min(new, old, key=_load_of)


def _load_of(row: Sequence[Result]) -> float:
    return max((each.other_cores for each in row), default=math.inf)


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
