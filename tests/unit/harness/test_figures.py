"""`make figures` publishes only an undisturbed run, and its searches converge."""

import itertools
import json

import pytest

from bench import other_load
from bench.compare import page, searches
from bench.compare.settings import Setting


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


def test_keyed_runs_rewrite_only_their_own_results(tmp_path, monkeypatch):
    readme = page.README.read_text()
    for name, text in ("PAGE", "<!-- keyed --><!-- end of keyed --> rest"), ("README", readme):
        (tmp_path / name).write_text(text)
        monkeypatch.setattr(page, name, tmp_path / name)

    def report(nodes, system, ms, other_cores=0.0):
        row = {"setting": str(Setting(nodes)), "work": "steady-12", "system": system, "rounds": [ms]}
        path = tmp_path / f"{ms}.json"
        path.write_text(json.dumps({"measured": [row | {"p99_ms": 990, "other_cores": other_cores}]}))
        return path

    with pytest.raises(SystemExit, match="no keyed results for three brokers"):
        page.write_keyed([report(1, "millpond", 110)])
    reports = [report(1, "millpond", 110), report(1, "NATS", 220), report(3, "millpond", 440, 0.5)]
    with pytest.raises(SystemExit, match="other programs"):
        page.write_keyed(reports)
    page.write_keyed([*reports, report(3, "millpond", 330)])
    title = f"{page.WORKS['steady-12'].title}; median, p99"
    assert page.PAGE.read_text().splitlines()[2:] == [
        "| one broker | millpond | NATS, `sync_interval: always` |",
        "| --- | --- | --- |",
        f"| {title} | 110 ms, 990 ms | 220 ms, 990 ms |",
        "",
        "| three brokers | millpond |",
        "| --- | --- |",
        f"| {title} | 330 ms, 990 ms |",
        "",
        "<!-- end of keyed --> rest",
    ]
    lines = zip(readme.splitlines(), page.README.read_text().splitlines(), strict=True)
    assert [new for old, new in lines if old != new] == [
        "| median end-to-end latency at 2,000 keyed records per second | 110 ms | 330 ms |"
    ]
