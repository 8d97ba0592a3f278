"""Fills the tables of docs/about/benchmarks.md with what was measured: `make figures`.

`compare.json` and `targets.json` have the figures.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from statistics import median
from typing import Any, Final

from bench import targets
from bench.compare.settings import SETTINGS, WORKS
from bench.compare.systems import OURS, YARDSTICKS
from bench.targets import two_digits

PAGE: Final = Path(__file__).parents[2] / "docs/about/benchmarks.md"
COMPARED: Final = Path("compare.json")
Measured = Mapping[str, Any]


def compared(found: Sequence[Measured], machine: Mapping[str, Any]) -> Iterator[str]:
    """Yield the lines of a table for each setting with all works or a slower disk, and of one for others."""
    versions = {each["system"]: each["version"] for each in found if each["system"] not in YARDSTICKS}
    names = " | ".join(name if name == OURS else f"{name} {version}" for name, version in versions.items())
    rule = f"|{' --- |' * (len(versions) + 1)}"
    by_row = {(each["setting"], each["work"], each["system"]): each for each in found}

    def line(title: str, setting: str, work: str, cell: Callable[[Measured], str]) -> str:
        its = [by_row.get((setting, work, system)) for system in versions]
        return f"| {title} | {' | '.join('' if each is None else cell(each) for each in its)} |"

    built = "with" if machine["python_is_optimized"] else "without"
    yield f"On {machine['cores']} cores ({machine['model']}) that servers and clients share, with Python"
    yield f"{machine['python']}, built {built} `--enable-optimizations`."
    whole = [setting for setting in SETTINGS if len(setting.works) == len(WORKS) or setting.sync_ms]
    for setting, works in ((str(each), each.works) for each in whole):
        yield f"\n| {setting} | {names} |\n{rule}"
        yield from (
            line(WORKS[name].title + "; median, p99" * WORKS[name].is_latency, setting, name, _figure)
            for name in works
        )
        title = "the servers' CPU time for a million records, a call for each"
        yield line(title, setting, "each", lambda each: f"{two_digits(each['server_cpu_seconds'])} s")
        title = "the servers' memory afterwards"
        yield line(title, setting, "each", lambda each: f"{two_digits(each['memory_mib'])} MiB")
    yield f"\n| a call for each record | {names} | {OURS}, many records a call |\n{rule} --- |"
    for setting in map(str, SETTINGS[len(whole) :]):
        yield f"{line(setting, setting, 'each', _figure)} {_figure(by_row[setting, 'columns', OURS])} |"


def _figure(measured: Measured) -> str:
    shown = two_digits(median(measured["rounds"])) + (" ms" if WORKS[measured["work"]].is_latency else "/s")
    return shown if measured["p99_ms"] is None else f"{shown}, {two_digits(measured['p99_ms'])} ms"


def asked(found: Sequence[Measured]) -> Iterator[str]:
    """Yield the lines of the table of targets."""
    yield "| asked for | measured | met | how |\n| --- | --- | --- | --- |"
    for each in found:
        met = "yes" if each["is_met"] else "**no**"
        yield f"| {each['asked']} | {each['measured']} | {met} | {each['how']} |"


def filled(page: str, name: str, lines: Iterator[str]) -> str:
    """Replace what is between the comments of that name."""
    begin, end = f"<!-- {name} -->", f"<!-- end of {name} -->"
    assert begin in page, f"{PAGE.name} has no place for {name}"
    text = "\n".join((begin, "", *lines, "", end))
    return re.sub(f"{re.escape(begin)}.*?{re.escape(end)}", lambda _: text, page, flags=re.DOTALL)


def main() -> None:
    """Rewrite the generated tables of the page."""
    page = PAGE.read_text()
    report = json.loads(COMPARED.read_text())
    page = filled(page, "compared", compared(report["measured"], report["machine"]))
    PAGE.write_text(filled(page, "targets", asked(json.loads(targets.FILE.read_text()))))


if __name__ == "__main__":
    main()
