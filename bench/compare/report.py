"""What was measured, as tables with bars."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from rich.table import Table

from bench.compare.settings import WORKS
from bench.compare.systems import OURS
from bench.compare.turns import Measured

BAR_CELLS: Final = 16
HEADINGS: Final = ("median", "rounds", "p99", "servers' CPU", "clients' CPU", "MiB", "we are")
CAPTION: Final = "CPU: seconds for a million records. We are: how many times as fast millpond is."


def figure(work: str, value: float) -> str:
    """A time, or records a second."""
    return f"{value:,.{2 if WORKS[work].is_latency else 0}f}{WORKS[work].unit}"


def ratios(found: Sequence[Measured]) -> Iterator[dict[str, str | float]]:
    """Yield millpond's medians divided by each other system's. For times and memory, lower is better."""
    ours = {(each.setting, each.work): each for each in found if each.system == OURS}
    for theirs in found:
        our = ours.get((theirs.setting, theirs.work))
        if our is not None and our is not theirs:
            names = [
                name
                for name in ("median", "p99_ms", "server_cpu_seconds", "memory_mib")
                if getattr(theirs, name)
            ]
            row = {"setting": theirs.setting, "work": theirs.work, "system": theirs.system}
            yield row | {name: round(getattr(our, name) / getattr(theirs, name), 3) for name in names}


def table(setting: str, found: Sequence[Measured]) -> Table:
    """The figures of one setting. A longer bar is faster."""
    drawn = Table("", "system", "", title=setting, title_justify="left", caption=CAPTION)
    for heading in HEADINGS:
        drawn.add_column(heading, justify="right")
    for work in dict.fromkeys(each.work for each in found):
        its = [each for each in found if each.work == work]
        able = {each.system for each in its}
        its += [each for each in found if each.work == WORKS[work].instead and each.system not in able]
        most = max(map(_speed, its)) or 1
        ours = next((_speed(each) for each in its if each.system == OURS), None)
        for each in its:
            drawn.add_row(
                WORKS[work].title if each is its[0] else "",
                f"{each.system} {each.version}",
                "█" * max(1, round(BAR_CELLS * _speed(each) / most)),
                figure(work, each.median),
                f"{figure(work, min(each.rounds))} to {figure(work, max(each.rounds))}",
                "" if each.p99_ms is None else figure(work, each.p99_ms),
                f"{each.server_cpu_seconds:,.2f}",
                f"{each.client_cpu_seconds:,.2f}",
                f"{each.memory_mib:,.0f}",
                f"{ours / _speed(each):.2f} x" if ours and each.median and each.system != OURS else "",
            )
        drawn.add_section()
    return drawn


def _speed(measured: Measured) -> float:
    return WORKS[measured.work].speed(measured.median)
