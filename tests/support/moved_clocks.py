"""Moves the clocks of real Python processes, without touching those of the machine or of the test."""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path
from typing import Final

_AT_START: Final = """
import mmap, os, sys, time

with open(os.path.join(os.path.dirname(__file__), "seconds"), "rb") as file:
    moved = memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)).cast("q")
time_ns, clock_gettime = time.time_ns, time.clock_gettime
time.time_ns = lambda: time_ns() + (moved[0] + moved[1]) * 10**9
time.clock_gettime = lambda clock: clock_gettime(clock) + (moved[0] if clock == time.CLOCK_BOOTTIME else 0)
if "millpond_broker" not in sys.orig_argv:  # gRPC's server would take its calls for overdue
    time.time = lambda: time.time_ns() / 1e9
"""
_PASSED: Final = 0
_WRONG: Final = 8
"""The places of the two numbers in the file, which all processes map."""


class MovedClocks:
    """The clocks of the processes that have `folder` on their PYTHONPATH. Use the fixture `moved_clocks`.

    Monotonic clocks and the times of files do not move. For days of uptime, use `World.skip` in a simulation.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._passed = timedelta()
        (folder / "seconds").write_bytes(bytes(16))
        (folder / "sitecustomize.py").write_text(_AT_START)

    def sleep(self, time: timedelta) -> None:
        """Let time pass as on a machine that sleeps, or is off."""
        self._passed += time
        self._write(_PASSED, self._passed)

    def set_wrong(self, by: timedelta) -> None:
        """Set the time of day ahead of the true time, or behind. Zero corrects it."""
        self._write(_WRONG, by)

    def _write(self, place: int, time: timedelta) -> None:
        with (self.folder / "seconds").open("r+b") as file:
            file.seek(place)
            file.write(int(time.total_seconds()).to_bytes(8, "little", signed=True))
