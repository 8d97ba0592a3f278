"""Fills the tables of docs/about/benchmarks.md and the README with what was measured: `make figures`.

`compare.json` and `targets.json` have the figures. `--keyed FILE...` rewrites only the keyed results.
"""

from __future__ import annotations

import argparse
import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from statistics import median
from typing import Any, Final

from bench import targets
from bench.compare.settings import SETTINGS, SYNC_MS, WORKS, Setting
from bench.compare.systems import OURS, PEERS
from bench.other_load import CORES_MAX
from bench.targets import two_digits
from tests.support.history import RELEASED

PAGE: Final = Path(__file__).parents[2] / "docs/about/benchmarks.md"
README: Final = Path(__file__).parents[2] / "README.md"
HEADLINES: Final = (
    ("keyed records written per second, 12 partitions", "keys-12", 0.0),
    ("1 kB models written per second: synchronous, keys, headers, lz4", "models-write", 0.0),
    ("1 kB models read per second", "models-read", 0.0),
    ("median end-to-end latency at 2,000 keyed records per second", "steady-12", 0.0),
    ("best case (no keys, one partition): records written per second", "each", 0.0),
    ("best case: records read per second", "read", 0.0),
    ("work queue messages per second, one worker", "jobs", 0.0),
    ("median latency of a single send", "await", 0.0),
    ("the same with 2 ms syncs (simulated cloud disk)", "await", SYNC_MS),
)
KEYED: Final = tuple(name for name, work in WORKS.items() if work.partitions)
KEYED_COLUMNS: Final = {
    OURS: OURS,
    "gRPC only": "millpond, gRPC only",
    "earlier": f"release `{RELEASED[-1]}`",
    "Kafka": "Kafka, `flush.messages=1`",
    "Kafka unsynced": "Kafka, not synced",
    "NATS": "NATS, `sync_interval: always`",
}
CLUSTERS: Final = {1: "one broker", 3: "three brokers"}
COMPARED: Final = Path("compare.json")
Measured = Mapping[str, Any]


def compared(found: Sequence[Measured], machine: Mapping[str, Any]) -> Iterator[str]:
    """Yield the lines of a table for each setting with all works or a slower disk, and of one for others."""
    versions = {each["system"]: each["version"] for each in found if each["system"] in (OURS, *PEERS)}
    names = " | ".join(name if name == OURS else f"{name} {version}" for name, version in versions.items())
    rule = f"|{' --- |' * (len(versions) + 1)}"
    by_row = {(each["setting"], each["work"], each["system"]): each for each in found}

    def line(title: str, setting: str, work: str, cell: Callable[[Measured], str]) -> str:
        its = [by_row.get((setting, work, system)) for system in versions]
        return f"| {title} | {' | '.join('' if each is None else cell(each) for each in its)} |"

    built = "with" if machine["python_is_optimized"] else "without"
    yield f"Measured on {machine['cores']} cores ({machine['model']}) shared by servers and clients. Python"
    yield f"{machine['python']} was built {built} `--enable-optimizations`."
    yield f"Other processes used at most {max(each['other_cores'] for each in found):.2f} cores in any row."
    whole = [setting for setting in SETTINGS if len(setting.works) == len(WORKS) or setting.sync_ms]
    for setting, works in ((str(each), each.works) for each in whole):
        yield f"\n| {setting} | {names} |\n{rule}"
        yield from (
            line(WORKS[name].title + "; median, p99" * WORKS[name].is_latency, setting, name, _figure)
            for name in works
            if name not in KEYED
        )
        title = "server CPU time per million records, one call per record"
        yield line(title, setting, "each", lambda each: f"{two_digits(each['server_cpu_seconds'])} s")
        title = "server memory after the run"
        yield line(title, setting, "each", lambda each: f"{two_digits(each['memory_mib'])} MiB")
    yield f"\n| writes, one call per record | {names} | {OURS}, bulk writes |\n{rule} --- |"
    for setting in map(str, SETTINGS[len(whole) :]):
        yield f"{line(setting, setting, 'each', _figure)} {_figure(by_row[setting, 'columns', OURS])} |"


def keyed(found: Sequence[Measured]) -> Iterator[str]:
    """Yield the lines of a table of keyed workloads for each cluster size, without empty rows or columns."""
    separator = ""
    for nodes, heading in CLUSTERS.items():
        rows = [each for each in found if each["setting"] == str(Setting(nodes)) and each["work"] in KEYED]
        if not rows:
            raise SystemExit(f"Nothing was written, since there are no keyed results for {heading}")
        cells = {(each["work"], each["system"]): _figure(each) for each in rows}
        systems = [system for system in KEYED_COLUMNS if any(each["system"] == system for each in rows)]
        yield f"{separator}| {heading} | {' | '.join(KEYED_COLUMNS[system] for system in systems)} |"
        yield f"|{' --- |' * (len(systems) + 1)}"
        for name in KEYED:
            title = WORKS[name].title + "; median, p99" * WORKS[name].is_latency
            figures = [cells.get((name, system), "") for system in systems]
            if any(figures):
                yield f"| {title} | {' | '.join(figures)} |"
        separator = "\n"


def _figure(measured: Measured) -> str:
    shown = two_digits(median(measured["rounds"])) + WORKS[measured["work"]].unit
    return shown if measured["p99_ms"] is None else f"{shown}, {two_digits(measured['p99_ms'])} ms"


def asked(found: Sequence[Measured]) -> Iterator[str]:
    """Yield the lines of the table of targets."""
    yield "| target | measured | met | method |\n| --- | --- | --- | --- |"
    for each in found:
        met = "yes" if each["is_met"] else "**no**"
        yield f"| {each['asked']} | {each['measured']} | {met} | {each['how']} |"


def filled(page: str, name: str, lines: Iterator[str]) -> str:
    """Replace what is between the comments of that name."""
    begin, end = f"<!-- {name} -->", f"<!-- end of {name} -->"
    assert begin in page, f"the page has no place for {name}"
    text = "\n".join((begin, "", *lines, "", end))
    return re.sub(f"{re.escape(begin)}.*?{re.escape(end)}", lambda _: text, page, flags=re.DOTALL)


def headlines(found: Sequence[Measured], readme: str) -> Iterator[str]:
    """Yield the lines of the README's table. A row that was not measured stays as it is in `readme`."""
    ours = {(each["setting"], each["work"]): each for each in found if each["system"] == OURS}
    yield "| | one broker | three brokers |\n| --- | --- | --- |"
    for title, work, sync_ms in HEADLINES:
        keys = [(str(Setting(nodes, sync_ms=sync_ms)), work) for nodes in CLUSTERS]
        if not all(key in ours for key in keys):
            yield from (line for line in readme.splitlines() if line.startswith(f"| {title} |"))
            continue
        medians = [median(ours[key]["rounds"]) for key in keys]
        unit = " ms" if WORKS[work].is_latency else ""
        yield f"| {title} | {' | '.join(two_digits(each) + unit for each in medians)} |"


def check_undisturbed(rows: Sequence[Measured]) -> None:
    """Exit with a list of the rows beside which other programs ran, if there are any."""
    disturbed = {
        each.get("asked") or f"{each['setting']}, {each['work']}": each["other_cores"]
        for each in rows
        if each["other_cores"] > CORES_MAX
    }
    if disturbed:
        listed = "".join(f"\n  {cores:.2f} cores: {row}" for row, cores in disturbed.items())
        raise SystemExit(f"Nothing was written, since other programs took over {CORES_MAX} cores:{listed}")


def _write_headlines(found: Sequence[Measured]) -> None:
    readme = README.read_text()
    README.write_text(filled(readme, "figures", headlines(found, readme)))


def write_keyed(reports: Sequence[Path]) -> None:
    """Rewrite only the keyed results, unless one was disturbed. A later report overrides an earlier one."""
    latest = {
        (each["setting"], each["work"], each["system"]): each
        for report in reports
        for each in json.loads(report.read_text())["measured"]
        if each["work"] in KEYED
    }
    found = list(latest.values())
    check_undisturbed(found)
    PAGE.write_text(filled(PAGE.read_text(), "keyed", keyed(found)))
    _write_headlines(found)


def main() -> None:
    """Rewrite the generated tables, unless the run was disturbed."""
    report = json.loads(COMPARED.read_text())
    reached = json.loads(targets.FILE.read_text())
    check_undisturbed([*report["measured"], *reached])
    page = filled(PAGE.read_text(), "compared", compared(report["measured"], report["machine"]))
    page = filled(page, "keyed", keyed(report["measured"]))
    PAGE.write_text(filled(page, "targets", asked(reached)))
    _write_headlines(report["measured"])


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keyed", type=Path, nargs="+", metavar="FILE", help="results of `bench.compare`")
    if files := parser.parse_args().keyed:
        write_keyed(files)
    else:
        main()
