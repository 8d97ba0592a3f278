"""`make figures` publishes only an undisturbed run."""

import json

import pytest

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
