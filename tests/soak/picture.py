"""Draws the panels of a dashboard as a page, and takes a picture of it with the Chromium of this machine."""

from __future__ import annotations

import html
import math
import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from playwright.sync_api import sync_playwright

COLOURS: Final = ("#73bf69", "#f2cc0c", "#5794f2", "#ff780a", "#f2495c", "#b877d9", "#8ab8ff", "#fade2a")
SERIES_MAX: Final = len(COLOURS)
STYLE: Final = """
body { margin: 0; background: #111217; color: #ccccdc; font: 12px sans-serif; display: grid; gap: 6px;
       padding: 6px; grid-template-columns: repeat(24, 1fr); grid-auto-rows: 22px }
div { background: #181b1f; border-radius: 3px; padding: 6px; overflow: hidden; display: flex;
      flex-direction: column }
svg { flex: 1; min-height: 0 }
p { margin: 0; font-size: 10px; white-space: nowrap; overflow: hidden }
h1 { margin: auto; font-size: 30px; color: #73bf69 }
"""


class Shown(NamedTuple):
    """A panel. Its series are points of (seconds before the end, value), with their names."""

    title: str
    is_number: bool
    place: Mapping[str, int]
    series: Sequence[tuple[str, Sequence[tuple[float, float]]]]
    seconds: float


def _drawn(panel: Shown) -> str:
    if panel.is_number:
        return f"<h1>{panel.series[0][1][-1][1]:g}</h1>" if panel.series else "<h1>-</h1>"
    known = [(name, [point for point in points if math.isfinite(point[1])]) for name, points in panel.series]
    known = sorted(known, key=lambda each: -max((value for _, value in each[1]), default=0))[:SERIES_MAX]
    top = max((value for _, points in known for _, value in points), default=0)
    lines, names = [], []
    for colour, (name, points) in zip(COLOURS, known, strict=False):
        places = " ".join(
            f"{1000 * (1 + at / panel.seconds):.0f},{100 - 95 * value / (top or 1):.1f}"
            for at, value in points
        )
        stroke = f'fill="none" stroke="{colour}" stroke-width="1.5" vector-effect="non-scaling-stroke"'
        lines.append(f'<polyline {stroke} points="{places}"/>')
        names.append(f'<span style="color:{colour}">{html.escape(name)}</span>')
    box = f'<svg viewBox="0 0 1000 100" preserveAspectRatio="none">{"".join(lines)}</svg>'
    return f"<p>max {top:.4g}</p>{box}<p>{' '.join(names)}</p>" if known else "<p>no data</p>"


def page(panels: Sequence[Shown]) -> str:
    """All panels, as they lie on the dashboard."""
    cells = []
    for panel in panels:
        x, y, width, height = (panel.place[name] for name in "xywh")
        area = f"grid-area: {y + 1} / {x + 1} / span {height} / span {width}"
        cells.append(f'<div style="{area}"><b>{html.escape(panel.title)}</b>{_drawn(panel)}</div>')
    return f"<!doctype html><meta charset=utf-8><style>{STYLE}</style>{''.join(cells)}"


def photograph(panels: Sequence[Shown], picture: Path) -> None:
    """Write a PNG file."""
    with sync_playwright() as play:
        browser = play.chromium.launch(executable_path=shutil.which("chromium"))
        shown = browser.new_page(viewport={"width": 1500, "height": 900})
        shown.set_content(page(panels))
        picture.parent.mkdir(parents=True, exist_ok=True)
        shown.screenshot(path=picture, full_page=True)
        browser.close()
