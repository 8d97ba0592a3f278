"""`make figures` publishes only an undisturbed run, and its searches converge."""

import itertools
import json

import pytest

from bench import other_load
from bench.compare import page, searches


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
