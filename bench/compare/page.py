"""Fills the tables of docs/about/benchmarks.md and the README from one run: `make figures`.

The results are in `compare.json` and `targets.json`. A missing result stops all of it, and a disturbed one is
marked.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict
from pathlib import Path
from statistics import median
from typing import Any, Final

from bench import targets
from bench.compare.settings import BACKFILL_SETTING, PUBLISHED_KEYED, PUBLISHED_UNKEYED, WORKS, Setting
from bench.compare.systems import OURS, PEERS
from bench.machine import hardware
from bench.other_load import CORES_MAX
from bench.targets import Target, two_digits

PAGE: Final = Path(__file__).parents[2] / "docs/about/benchmarks.md"
README: Final = Path(__file__).parents[2] / "README.md"
COMPARED: Final = Path("compare.json")
GRPC_ONLY: Final = "gRPC only"
HEADLINES: Final = (
    ("bulk writes, 100 bytes", "columns"),
    ("keyed writes, 100 bytes", "keys-12"),
    ("reads, 100 bytes", "read"),
    ("single send, 100 bytes; median, p99", "await"),
    ("end-to-end at 2,000/s, 1 kB; median, p99", "steady-12"),
)
KEYED_COLUMNS: Final = {
    OURS: OURS,
    GRPC_ONLY: "millpond, gRPC only",
    "Kafka": "Kafka, `flush.messages=1`",
    "Kafka unsynced": "Kafka, not synced",
    "NATS": "NATS, `sync_interval: always`",
}
CLUSTERS: Final = {1: "one broker", 3: "three brokers"}
THROUGHPUT_TARGETS: Final = (
    (1_000_000, 1, "columns"),
    (100_000, 1, "each"),
    (250_000, 3, "each"),
    (1_000_000, 3, "columns"),
)
"""Records per second, the number of brokers, and the workload."""
KEYED_RATE_MIN: Final = 2_000
"""Keyed records per second at which the latency target must hold."""
DISTURBED: Final = "†"
LEGEND: Final = f"{DISTURBED} Other processes used over {CORES_MAX} cores in every attempt at this result."
Measured = Mapping[str, Any]
Results = Mapping[tuple[str, str, str], Measured]
"""By setting, workload and system."""


def _ours(results: Results, setting: Setting, work: str) -> Measured:
    if (found := results.get((str(setting), work, OURS))) is None:
        raise SystemExit(f"Nothing was written, since the run has no result for {work} ({setting})")
    return found


def _title(work: str) -> str:
    return WORKS[work].title + "; median, p99" * WORKS[work].is_latency


def _marked(shown: str, measured: Measured) -> str:
    return f"{shown} {DISTURBED}" if measured["other_cores"] > CORES_MAX else shown


def _figure(measured: Measured) -> str:
    return _marked(_unmarked_figure(measured), measured)


def _unmarked_figure(measured: Measured) -> str:
    if not median(measured["rounds"]):  # no rate met the latency limit
        return "not reached"
    shown = two_digits(median(measured["rounds"])) + WORKS[measured["work"]].unit
    return shown if measured["p99_ms"] is None else f"{shown}, {two_digits(measured['p99_ms'])} ms"


def _row(*cells: str) -> str:
    return f"| {' | '.join(cells)} |"


def _head(*cells: str) -> str:
    return f"{_row(*cells)}\n{_row(*['---'] * len(cells))}"


def conditions(rows: Sequence[Measured], machine: Mapping[str, Any]) -> Iterator[str]:
    """Yield the lines that describe the machine."""
    built = "with" if machine["python_is_optimized"] else "without"
    other_cores = max(each["other_cores"] for each in rows)
    yield f"Servers and clients shared {hardware(machine)}."
    yield f"Python {machine['python']} was built {built} `--enable-optimizations`."
    yield f"Other processes used at most {other_cores:.2f} cores in any row."
    if other_cores > CORES_MAX:
        yield f"\n{LEGEND}"


def compared(results: Results) -> Iterator[str]:
    """Yield the lines of a table for each cluster size and disk."""
    versions = {system: each["version"] for (_, _, system), each in results.items()}
    systems = [system for system in (OURS, *PEERS) if system in versions]
    names = [system if system == OURS else f"{system} {versions[system]}" for system in systems]

    def cells(setting: Setting, work: str, cell: Callable[[Measured], str] = _unmarked_figure) -> list[str]:
        found = [results.get((str(setting), work, system)) for system in systems]
        return ["" if each is None else _marked(cell(each), each) for each in found]

    separator = ""
    for setting in PUBLISHED_UNKEYED:
        yield separator + _head(str(setting), *names)
        separator = "\n"
        yield from (_row(_title(work), *cells(setting, work)) for work in setting.works)
        if setting.sync_ms:
            continue
        cpu = cells(setting, "each", lambda each: f"{two_digits(each['server_cpu_seconds'])} s")
        yield _row("server CPU time per million records, one call per record", *cpu)
        memory = cells(setting, "each", lambda each: f"{two_digits(each['memory_mib'])} MiB")
        yield _row("server memory after those writes", *memory)


def keyed(results: Results) -> Iterator[str]:
    """Yield the lines of a table of keyed workloads for each cluster size."""
    separator = ""
    for setting in PUBLISHED_KEYED:
        yield separator + _head(CLUSTERS[setting.nodes], *(KEYED_COLUMNS[each] for each in setting.systems))
        for work in setting.works:
            found = [results.get((str(setting), work, system)) for system in setting.systems]
            yield _row(_title(work), *("" if each is None else _figure(each) for each in found))
        separator = "\n"


def backfill(results: Results) -> Iterator[str]:
    """Yield the lines of the table of latencies during a backfill."""
    (work,) = BACKFILL_SETTING.works
    _ours(results, BACKFILL_SETTING, work)
    systems = [each for each in BACKFILL_SETTING.systems if (str(BACKFILL_SETTING), work, each) in results]
    found = [results[str(BACKFILL_SETTING), work, system] for system in systems]
    yield _head(CLUSTERS[BACKFILL_SETTING.nodes], *(KEYED_COLUMNS[system] for system in systems))
    yield _row(_title(work), *map(_figure, found))
    rates = [_marked(f"{two_digits(each['backfill_mb_per_second'])} MB/s", each) for each in found]
    yield _row("backfill throughput", *rates)


def derived_targets(results: Results, on: str) -> Iterator[Target]:
    """Yield the targets that the comparison has already measured, `on` this hardware."""
    for rate_min, nodes, work in THROUGHPUT_TARGETS:
        measured = _ours(results, Setting(nodes), work)
        is_met = median(measured["rounds"]) >= rate_min
        asked = f"{rate_min:,} records/s on {CLUSTERS[nodes]}"
        yield Target(
            asked, _unmarked_figure(measured), WORKS[work].title, is_met, measured["other_cores"], on
        )
    limit = f"p99 below {WORKS['highest-rate'].p99_ms_max:g} ms"
    for nodes, cluster in CLUSTERS.items():
        measured = _ours(results, Setting(nodes), "highest-rate")
        rate = median(measured["rounds"])
        is_met = rate >= KEYED_RATE_MIN
        asked = f"{limit} at {KEYED_RATE_MIN:,} keyed records/s on {cluster}"
        yield Target(asked, targets.up_to(rate), "end-to-end latency", is_met, measured["other_cores"], on)


def target_table(found: Sequence[Measured]) -> Iterator[str]:
    """Yield the lines of the table of targets."""
    yield _head("target", "measured", "met", "hardware", "method")
    for each in found:
        verdict = "yes" if each["is_met"] else "**no**"
        yield _row(each["asked"], _marked(each["measured"], each), verdict, each["hardware"], each["how"])


def headlines(results: Results, machine: Mapping[str, Any], all_targets: Sequence[Measured]) -> Iterator[str]:
    """Yield the lines of the README's table, its machine, and the missed targets."""
    yield _head("", *CLUSTERS.values())
    rows = [
        _row(title, *(_figure(_ours(results, Setting(nodes), work)) for nodes in CLUSTERS))
        for title, work in HEADLINES
    ]
    yield from rows
    missed = [f"{it['asked']} ({_marked(it['measured'], it)})" for it in all_targets if not it["is_met"]]
    yield ""
    yield f"Brokers and clients shared {hardware(machine)}."
    yield f"Missed [targets](docs/about/benchmarks.md#targets): {'; '.join(missed) or 'none'}."
    if any(DISTURBED in each for each in (*rows, *missed)):
        yield f"\n{LEGEND}"


def filled(page: str, name: str, lines: Iterator[str]) -> str:
    """Replace what is between the comments of that name."""
    begin, end = f"<!-- {name} -->", f"<!-- end of {name} -->"
    assert begin in page, f"the page has no place for {name}"
    text = "\n".join((begin, "", *lines, "", end))
    return re.sub(f"{re.escape(begin)}.*?{re.escape(end)}", lambda _: text, page, flags=re.DOTALL)


def main() -> None:
    """Rewrite the generated tables."""
    report = json.loads(COMPARED.read_text())
    reached = json.loads(targets.FILE.read_text())
    results = {(each["setting"], each["work"], each["system"]): each for each in report["measured"]}
    page = filled(
        PAGE.read_text(), "conditions", conditions([*results.values(), *reached], report["machine"])
    )
    page = filled(page, "keyed", keyed(results))
    page = filled(page, "backfill", backfill(results))
    page = filled(page, "compared", compared(results))
    all_targets = [*map(asdict, derived_targets(results, hardware(report["machine"]))), *reached]
    page = filled(page, "targets", target_table(all_targets))
    readme = filled(README.read_text(), "figures", headlines(results, report["machine"], all_targets))
    PAGE.write_text(page)
    README.write_text(readme)


if __name__ == "__main__":
    main()
