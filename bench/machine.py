"""Describes the machine on which a benchmark runs."""

from __future__ import annotations

import os
import platform
import sysconfig
import time
from collections.abc import Mapping
from pathlib import Path
from statistics import median
from typing import Any, Final

LOOP_STEPS: Final = 1_000_000
LOOP_SLICES: Final = 5


def machine() -> dict[str, Any]:
    """What the figures depend on."""
    lines = Path("/proc/cpuinfo").read_text().splitlines()
    model = next((line.partition(": ")[2] for line in lines if line.startswith("model name")), "unknown")
    return {
        "cores": os.cpu_count(),
        "model": model,
        "platform": platform.platform(),
        "python": platform.python_version(),
        "python_is_optimized": "--enable-optimizations" in (sysconfig.get_config_var("CONFIG_ARGS") or ""),
    }


def hardware(described: Mapping[str, Any]) -> str:
    """Name the processor of a `machine()`."""
    return f"{described['cores']} virtual cores ({described['model']})"


def loop_ms() -> float:
    """Time the *fixed loop*, a million additions in Python, which shows how fast a core is right now.

    The time is extrapolated from the median of a few slices, so that one interruption does not count.
    """
    took = []
    for _ in range(LOOP_SLICES):
        total, began = 0, time.perf_counter()
        for number in range(LOOP_STEPS // LOOP_SLICES):
            total += number
        took.append(time.perf_counter() - began)
    return 1000 * LOOP_SLICES * median(took)
