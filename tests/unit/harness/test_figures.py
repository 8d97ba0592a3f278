"""`make figures` keeps good rows, repeats and marks disturbed ones, and its searches converge."""

import itertools
import json
import sys
from dataclasses import asdict

import pytest

from bench import other_load, targets
from bench.compare import __main__ as compare
from bench.compare import page, searches
from bench.compare.settings import PUBLISHED, WORKS, Setting
from bench.compare.turns import Measured
from bench.targets import Target


@pytest.mark.parametrize(
    ("loads", "expected"),
    [
        ([0.0], (1, 0.0)),
        ([0.4, 0.05], (2, 0.05)),
        ([0.4, 0.3, 0.2, 0.0], (3, 0.2)),
        ([0.4, 0.2, 0.3], (2, 0.2)),
    ],
)
def test_only_a_disturbed_row_is_repeated_and_at_most_twice(monkeypatch, loads, expected):
    remaining = iter(loads)
    monkeypatch.setattr(other_load.OtherLoad, "__init__", lambda _: None)
    monkeypatch.setattr(other_load.OtherLoad, "cores", lambda _: next(remaining))
    attempts = itertools.count(1)
    assert other_load.undisturbed(lambda: next(attempts)) == expected


@pytest.mark.parametrize("limit", [130, 999, 1_000, 37_000])
def test_the_search_finds_a_rate_just_below_the_limit(limit):
    assert limit / searches.RATE_PRECISION <= searches.highest_rate(lambda rate: rate <= limit) <= limit


def test_the_search_ends_if_every_rate_passes_or_fails():
    assert searches.highest_rate(lambda _: False) == 0
    assert searches.highest_rate(lambda _: True) == searches.RATE_MAX


def test_a_warm_up_ends_only_after_several_rounds_without_improvement():
    speeds = [10, 20, 15, 19, 30, 29, 30.5, 28]
    assert [count for count in range(9) if searches.is_warm(speeds[:count])] == [8]


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Every result is 1, with a p99 of 2. `publish` writes them to copies of the README and the page."""
    monkeypatch.chdir(tmp_path)
    for name in "PAGE", "README":
        (tmp_path / name).write_text(getattr(page, name).read_text())
        monkeypatch.setattr(page, name, tmp_path / name)
    common = {"version": "1", "rounds": [1], "other_cores": 0, "server_cpu_seconds": 1, "memory_mib": 1}
    return {
        (str(setting), work, system): common
        | {"setting": str(setting), "work": work, "system": system}
        | {"p99_ms": 2 if WORKS[work].is_latency else None, "backfill_mb_per_second": 1}
        for setting in PUBLISHED
        for work in setting.works
        for system in setting.systems
    }


def publish(run, *reached):
    machine = {"cores": 2, "model": "CPU", "python": "3", "python_is_optimized": True}
    page.COMPARED.write_text(json.dumps({"measured": [*run.values()], "machine": machine}))
    page.targets.FILE.write_text(json.dumps([*map(asdict, reached)]))
    page.main()


def rows_with(path, cell):
    return [line.split(" | ") for line in path.read_text().splitlines() if cell in line]


def test_the_readme_the_tables_and_the_targets_show_the_same_results(run):
    run[str(Setting(3)), "each", "millpond"]["rounds"] = [777_000]
    run[str(Setting(3)), "steady-12", "millpond"]["p99_ms"] = 77
    run[str(Setting(1)), "steady-12", "millpond"]["p99_ms"] = 7.7
    publish(run)
    assert [row[1:3] for row in rows_with(page.README, "77 ms")] == [["1.0 ms, 7.7 ms", "1.0 ms, 77 ms |"]]
    assert [row[1:3] for row in rows_with(page.PAGE, "780,000/s")] == [
        ["780,000/s", "1.0/s"],
        ["780,000/s", "yes"],
    ]


def test_a_latency_target_shows_its_highest_rate_and_the_readme_names_only_a_miss(run):
    run[str(Setting(1)), "highest-rate", "millpond"]["rounds"] = [2_200]
    run[str(Setting(3)), "highest-rate", "millpond"]["rounds"] = [1_900]
    publish(run)
    assert [row[2] for row in rows_with(page.PAGE, "up to 2,200/s")] == ["yes"]
    assert [row[2] for row in rows_with(page.PAGE, "up to 1,900/s")] == ["**no**"]
    assert [rate in page.README.read_text() for rate in ("2,200/s", "1,900/s")] == [False, True]


def test_an_incomplete_run_changes_no_page(run):
    before = page.PAGE.read_text(), page.README.read_text()
    del run[str(Setting(3)), "read", "millpond"]
    with pytest.raises(SystemExit):
        publish(run)
    assert (page.PAGE.read_text(), page.README.read_text()) == before


def test_a_disturbed_row_is_published_with_a_mark_and_no_other_row_is(run):
    publish(run)
    marks_before = page.PAGE.read_text().count(page.DISTURBED)
    assert [page.LEGEND in path.read_text() for path in (page.PAGE, page.README)] == [False, False]
    run[str(Setting(3)), "columns", "millpond"] |= {"rounds": [777_000], "other_cores": 0.4}
    publish(run)
    marked = f"780,000/s {page.DISTURBED}"
    assert [row[1] for row in rows_with(page.PAGE, "780,000/s")] == [marked, marked]  # also as a target
    assert page.PAGE.read_text().count(page.DISTURBED) == marks_before + 3  # with the legend
    assert len(rows_with(page.README, marked)) == 2
    assert [page.LEGEND in path.read_text() for path in (page.PAGE, page.README)] == [True, True]


def test_each_target_has_its_hardware_and_a_missed_one_is_shown_as_missed(run):
    run[str(Setting(3)), "columns", "millpond"]["rounds"] = [600_000]
    publish(run, Target("quick", "at 7/s", "how", is_met=False, other_cores=0.4, hardware="an abacus"))
    assert rows_with(page.PAGE, "600,000/s")[-1][2:4] == ["**no**", "2 virtual cores (CPU)"]
    assert rows_with(page.PAGE, "at 7/s")[0][1:4] == [f"at 7/s {page.DISTURBED}", "**no**", "an abacus"]
    assert len(rows_with(page.README, f"quick (at 7/s {page.DISTURBED})")) == 1


def compare_with(monkeypatch, result, loads, *flags):
    """Run `bench.compare` with made-up results. Return the works that it measures, and the saved results."""
    measured = []

    def measure(setting, names, *_):
        for work in setting.works:
            measured.append(work)
            for name in names:
                yield Measured(str(setting), work, name, "1", [result], 1, 1, 1, 1, loads[work], [1], [])

    monkeypatch.setattr(compare, "measure", measure)
    command = ["compare", "--nodes", "1", "--systems", "millpond", "Kafka", "--works", *loads, *flags]
    monkeypatch.setattr(sys, "argv", command)
    compare.main()
    saved = json.loads(page.COMPARED.read_text())["measured"]
    return measured, [(each["work"], *each["rounds"]) for each in saved]


def test_a_second_pass_measures_only_disturbed_and_missing_rows_and_keeps_the_better(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    compare_with(monkeypatch, 1, {"each": 0.0, "read": 0.4, "jobs": 0.2})
    loads = {"each": 0.0, "read": 0.0, "jobs": 0.3, "columns": 0.0}
    measured, saved = compare_with(monkeypatch, 2, loads, "--again")
    assert measured == ["read", "jobs", "columns"]
    assert saved[::2] == saved[1::2] == [("each", 1), ("read", 2), ("jobs", 1), ("columns", 2)]
    assert compare_with(monkeypatch, 3, loads)[0] == [*loads]


def test_a_second_pass_does_not_mix_two_machines(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    compare_with(monkeypatch, 1, {"each": 0.4})
    before = page.COMPARED.read_text()
    monkeypatch.setattr(compare, "machine", lambda: {"model": "an abacus"})
    with pytest.raises(SystemExit):
        compare_with(monkeypatch, 2, {"each": 0.0}, "--again")
    assert page.COMPARED.read_text() == before


def test_a_second_pass_repeats_only_disturbed_targets(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    numbers, loads = itertools.count(1), iter([0.0, 0.4, 0.0])

    async def work():
        return [Target("asked", str(next(numbers)), "how", is_met=True)]

    monkeypatch.setattr(targets, "WORKS", {"quiet": work, "noisy": work})
    monkeypatch.setattr(targets, "undisturbed", lambda measure: (measure(), next(loads)))
    for flags in [], ["--again"]:
        monkeypatch.setattr(sys, "argv", ["targets", *flags])
        targets.main()
    saved = json.loads(targets.FILE.read_text())
    assert [(each["measured"], each["other_cores"]) for each in saved] == [("1", 0.0), ("3", 0.0)]
    assert all(each["hardware"] for each in saved)
