"""`make figures` publishes only an undisturbed run, and its searches converge."""

import itertools
import json

import pytest

from bench import other_load
from bench.compare import page, searches
from bench.compare.settings import PUBLISHED, WORKS, Setting


def test_one_disturbed_row_keeps_all_figures_from_the_manual(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    rows = [
        {"setting": "1 node", "work": work, "other_cores": cores}
        for work, cores in [("each", 0.01), ("read", 0.4)]
    ]
    (tmp_path / "compare.json").write_text(json.dumps({"measured": rows}))
    (tmp_path / "targets.json").write_text("[]")
    with pytest.raises(SystemExit, match=r"Nothing was written.*\n  0.40 cores: 1 node, read$"):
        page.main()


@pytest.mark.parametrize(
    ("loads", "expected"), [([0.0], (1, 0.0)), ([0.4, 0.05], (2, 0.05)), ([0.4, 0.3, 0.2, 0.0], (3, 0.2))]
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


def publish(run):
    machine = {"cores": 2, "model": "CPU", "python": "3", "python_is_optimized": True}
    page.COMPARED.write_text(json.dumps({"measured": [*run.values()], "machine": machine}))
    page.targets.FILE.write_text("[]")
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
