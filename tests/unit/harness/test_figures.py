"""`make figures` publishes only an undisturbed run."""

import itertools
import json

import pytest

from bench import other_load
from bench.compare import page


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
