"""Fills the tables of docs/about/benchmarks.md and the README from one run: `make figures`.

The results are in build/figures. If a result of millpond, Kafka or Dramatiq is missing, or has too few
rounds, no page is changed.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from statistics import median
from typing import Final

from bench import targets
from bench.compare.report import THREE, head, row, spread, two_digits
from bench.compare.rounds import ROUNDS, Run
from bench.compare.settings import PUBLISHED, WORKS
from bench.compare.systems import OURS
from bench.machine import hardware
from bench.targets import P99_MS_MAX, Target
from bench.tasks import contenders as tasks

PAGE: Final = Path(__file__).parents[2] / "docs/about/benchmarks.md"
README: Final = Path(__file__).parents[2] / "README.md"
RESULTS: Final = Path("build/figures")
TITLES: Final = {name: work.title for name, work in WORKS.items()}
HEADLINES: Final = ("keys-12", "many-12", "dicts-write", "models-write", "each", "read", "await", "steady-12")
OTHERS: Final = ("NATS", "Redis", "RabbitMQ")
CLUSTERS: Final = {OURS: "one broker", THREE: "three brokers"}
THROUGHPUT_TARGETS: Final = (
    (1_000_000, OURS, "columns"),
    (100_000, OURS, "each"),
    (250_000, THREE, "each"),
    (1_000_000, THREE, "columns"),
)
"""Records per second, the contender, and the workload."""


def _complete(found: list[float], work: str, name: str) -> list[float]:
    if len(found) < ROUNDS:
        raise SystemExit(
            f"Nothing was written, since {name} has {len(found)} of {ROUNDS} rounds of {work}. "
            "To measure the rest: make figures RESUME=1"
        )
    return found


def _median(run: Run, work: str, name: str, figure: str) -> float:
    return median(_complete(run.figures(work, name, figure), work, name))


def _main_figure(run: Run, work: str) -> str:
    return "p50" if run.figures(work, OURS, "p50") else "rate"


def _result(run: Run, work: str, name: str) -> str:
    if _main_figure(run, work) == "rate":
        return f"{two_digits(_median(run, work, name, 'rate'))}/s"
    p50, p99 = (two_digits(_median(run, work, name, figure)) for figure in ("p50", "p99"))
    return f"{p50} ms, p99 {p99} ms"


def _ratio(run: Run, work: str, ours: str, theirs: str, figure: str = "") -> str:
    return spread(_complete(run.ratios(work, ours, theirs, figure or _main_figure(run, work)), work, theirs))


def _works_of(system: str) -> list[str]:
    return [work for work, its in PUBLISHED.items() if (system, 1) in its]


def against(run: Run, peer: str, works: Iterable[str], titles: Mapping[str, str] = TITLES) -> Iterator[str]:
    """Yield the lines of a table with the ratios to one peer, and the results behind them."""
    yield head("", *(f"ratio, {each}" for each in CLUSTERS.values()), *CLUSTERS.values(), peer)
    for work in works:
        names = [name for name in CLUSTERS if work != "backfill" or name == OURS]
        gap = [""] * (len(CLUSTERS) - len(names))
        ratios = [_ratio(run, work, name, peer) for name in names]
        results = [_result(run, work, name) for name in names]
        yield row(titles[work], *ratios, *gap, *results, *gap, _result(run, work, peer))
        if work == "backfill":
            ours, theirs = (f"{two_digits(_median(run, work, it, 'backfill'))} MB/s" for it in (OURS, peer))
            yield row(
                "that backfill's writes", _ratio(run, work, OURS, peer, "backfill"), "", ours, "", theirs
            )


def others(run: Run) -> Iterator[str]:
    """Yield the lines of the table of the other systems that were installed."""
    works = [work for work in PUBLISHED if any(work in _works_of(each) for each in OTHERS)]
    peers = [
        it for it in OTHERS if not any(len(run.figures(w, it, "servers")) < ROUNDS for w in _works_of(it))
    ]
    yield head("", OURS, *peers)
    for work in works:
        cells = [f"{_result(run, work, peer)}; ratio {_ratio(run, work, OURS, peer)}" for peer in peers]
        yield row(TITLES[work], _result(run, work, OURS), *cells)


def footprint(run: Run) -> Iterator[str]:
    """Yield the lines of the table of what the servers use during unkeyed writes."""
    names = [it for it in (OURS, "Kafka", *OTHERS) if len(run.figures("each", it, "servers")) >= ROUNDS]
    yield head("", *names)
    for title, figure, unit in ("CPU time per record", "servers", "µs"), ("memory", "memory_mib", "MiB"):
        yield row(title, *(f"{two_digits(_median(run, 'each', name, figure))} {unit}" for name in names))


def _machine(runs: Sequence[Run]) -> str:
    loops_ms = [ms for run in runs for each in run.rounds for ms in each.loops_ms]
    shared = hardware(runs[0].machine)
    return f"Servers and clients shared {shared}, on which the fixed loop took {spread(loops_ms)} ms."


def conditions(runs: Sequence[Run], reached: Sequence[Target]) -> Iterator[str]:
    """Yield the lines that describe the machine and the run."""
    machine, rounds = runs[0].machine, [each for run in runs for each in run.rounds]
    built = "with" if machine["python_is_optimized"] else "without"
    versions = {name: version for run in runs for name, version in run.versions.items()}
    named = [f"{name} {versions[name]}" for name in ("Kafka", *OTHERS) if name in versions]
    named += [f"{name.title()} {versions[name]}" for name in ("dramatiq", "celery") if name in versions]
    yield _machine(runs)
    yield f"Python {machine['python']} was built {built} `--enable-optimizations`."
    yield f"The peers were {', '.join(named)}."
    disturbed = sum(each.disturbance > 1 for each in rounds)
    yield f"After the repeats, {disturbed} of {len(rounds)} rounds were still disturbed."
    yield f"Other processes used at most {max(each.other_cores for each in (*rounds, *reached)):.2f} cores."


def derived_targets(run: Run) -> Iterator[Target]:
    """Yield the targets that the comparison has already measured."""
    for rate_min, name, work in THROUGHPUT_TARGETS:
        is_met = _median(run, work, name, "rate") >= rate_min
        yield Target(
            f"{rate_min:,} records/s on {CLUSTERS[name]}", _result(run, work, name), TITLES[work], is_met
        )
    for name, cluster in CLUSTERS.items():
        p99 = _median(run, "steady-12", name, "p99")
        asked = f"p99 below {P99_MS_MAX} ms at {WORKS['steady-12'].rate:,} keyed records/s on {cluster}"
        yield Target(asked, f"{two_digits(p99)} ms", "end-to-end latency", p99 < P99_MS_MAX)


def target_table(found: Sequence[Target]) -> Iterator[str]:
    """Yield the lines of the table of targets."""
    yield head("target", "measured", "met", "method")
    for each in found:
        yield row(each.asked, each.measured, "yes" if each.is_met else "**no**", each.how)


def headlines(runs: Sequence[Run], all_targets: Sequence[Target]) -> Iterator[str]:
    """Yield the lines of the README's table, its machine, and the missed targets."""
    yield from against(runs[0], "Kafka", HEADLINES)
    missed = [f"{each.asked} ({each.measured})" for each in all_targets if not each.is_met]
    yield ""
    yield _machine(runs).replace("fixed loop", "[fixed loop](docs/about/benchmarks.md#method)")
    yield f"Missed [targets](docs/about/benchmarks.md#targets): {'; '.join(missed) or 'none'}."


def filled(page: str, blocks: Mapping[str, Iterable[str]]) -> str:
    """Replace what is between the comments with each block's name."""
    for name, lines in blocks.items():
        begin, end = f"<!-- {name} -->", f"<!-- end of {name} -->"
        assert begin in page, f"the page has no place for {name}"
        text = "\n".join((begin, "", *lines, "", end))
        page = re.sub(
            f"{re.escape(begin)}.*?{re.escape(end)}", lambda _, text=text: text, page, flags=re.DOTALL
        )
    return page


def main() -> None:
    """Rewrite the generated tables."""
    runs = log, jobs = Run.load(RESULTS / "compare.json"), Run.load(RESULTS / "tasks.json")
    reached = targets.load(RESULTS / "targets.json")
    if absent := set(targets.WORKS) - {each.work for each in reached}:
        raise SystemExit(f"Nothing was written, since {min(absent)} is missing: make figures RESUME=1")
    all_targets = [*derived_targets(log), *reached]
    blocks = {
        "conditions": conditions(runs, reached),
        "Kafka": against(log, "Kafka", _works_of("Kafka")),
        "Kafka unsynced": against(log, "Kafka unsynced", _works_of("Kafka unsynced")),
        "others": others(log),
        "footprint": footprint(log),
        "targets": target_table(all_targets),
    }
    for peer in tasks.PEERS:
        works = [work for work, names in tasks.PUBLISHED.items() if peer in names]
        blocks[peer] = against(jobs, peer, works, tasks.TITLES)
    page = filled(PAGE.read_text(), blocks)
    readme = filled(README.read_text(), {"figures": headlines(runs, all_targets)})
    PAGE.write_text(page)
    README.write_text(readme)


if __name__ == "__main__":
    main()
