"""Prints saved runs as Markdown tables: `python -m bench.compare.report build/figures/compare.json`."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import median
from typing import Final

from bench.compare.rounds import COMPARED, Run
from bench.compare.systems import EARLIER, OURS, on_nodes

THREE: Final = on_nodes(OURS, 3)
LEGEND: Final = """Medians of the rounds, with their range. `rate` is per second, `p50` and `p99` are in ms,
`backfill` is in MB/s, `batches` is per record, and CPU time is in µs per record or job.
Above 1, a ratio means that millpond is faster; for `batches`, that it sends more of them."""


def two_digits(value: float) -> str:
    """Format a measurement with two significant digits, since rounds differ by more than that."""
    scientific = f"{value:.1e}"
    decimals = max(0, 1 - int(scientific.partition("e")[2]))
    return f"{float(scientific):,.{decimals}f}"


def spread(values: Sequence[float], number_format: str = "") -> str:
    """Format the median and the range, by default with two digits."""
    if not values:
        return ""
    found = median(values), min(values), max(values)
    middle, low, high = (format(each, number_format) if number_format else two_digits(each) for each in found)
    return f"{middle} ({low} to {high})"


def row(*cells: str) -> str:
    """Format a row of a table."""
    return f"| {' | '.join(cells)} |"


def head(*cells: str) -> str:
    """Format the head of a table."""
    return f"{row(*cells)}\n{row(*['---'] * len(cells))}"


def _results(run: Run) -> Iterator[str]:
    yield head("work", "contender", "results", "medians of the other figures")
    for work, contenders in run.works().items():
        for name, found in contenders.items():
            main = [f"{it} {spread(run.figures(work, name, it))}" for it in found if it in COMPARED]
            rest = [
                f"{it} {two_digits(median(run.figures(work, name, it)))}"
                for it in found
                if it not in COMPARED
            ]
            yield row(work, name, ", ".join(main), ", ".join(rest))


def _ratios(run: Run) -> Iterator[str]:
    """Each size of cluster is compared with the last release of that size, and with each other contender."""
    yield head("work", "figure", "compared with", "one broker", "three brokers")
    for work, contenders in run.works().items():
        releases = (EARLIER, on_nodes(EARLIER, 3))
        others = [(name, name) for name in contenders if name not in (OURS, THREE, *releases)]
        for figure in COMPARED:
            for theirs in (releases, *others):
                pairs = zip((OURS, THREE), theirs, strict=True)
                cells = [spread(run.ratios(work, *pair, figure), ".2f") for pair in pairs]
                if any(cells):
                    yield row(work, figure, theirs[0], *cells)


def show(run: Run) -> None:
    """Print the results, their ratios, and the conditions."""
    loops_ms = [ms for each in run.rounds for ms in each.loops_ms]
    disturbed = [f"{each.work} #{each.number + 1}" for each in run.rounds if each.disturbance > 1]
    print("", *_results(run), "", *_ratios(run), "", LEGEND, sep="\n")
    print(f"Versions: {', '.join(map(' '.join, run.versions.items()))}.")
    print(f"The fixed loop took {spread(loops_ms)} ms. Disturbed rounds: {', '.join(disturbed) or 'none'}.")


def finish(run: Run) -> None:
    """Print a run, and exit with an error if a contender has failed."""
    show(run)
    failures = [f"FAILED: {name}, {it.work}: {how}" for it in run.rounds for name, how in it.failures.items()]
    if failures:
        raise SystemExit("\n".join(failures))


if __name__ == "__main__":
    for argument in sys.argv[1:]:
        show(Run.load(Path(argument)))
