"""`make figures` alternates its contenders, repeats disturbed rounds, and publishes only a complete run."""

import argparse
import itertools
import json
import sys
from dataclasses import asdict
from functools import partial
from pathlib import Path

import pytest

from bench import targets
from bench.compare import page, report, rounds
from bench.compare.rounds import ROUNDS, Failed, Round, Run
from bench.compare.settings import PUBLISHED, WORKS
from bench.compare.systems import on_nodes
from bench.targets import Target
from bench.tasks import contenders as tasks

THREE = "millpond, three brokers"
BLOCKS = ("conditions", "Kafka", "Kafka unsynced", "others", "footprint", "targets", *tasks.PEERS)


class Bench:
    """Contenders `a`, `b` and `c`, whose rate is the number of the call, on a machine that the test sets."""

    def __init__(self):
        self.calls = []
        self.loops_ms = []
        self.other_cores = []
        self.raised = {}

    def measure(self, *flags, works=("keyed",)):
        parser = argparse.ArgumentParser()
        rounds.add_options(parser, repeat_seconds=1e9)
        given = parser.parse_args(["--json", "run.json", *flags])
        rows = {work: {name: partial(self._once, work, name) for name in "abc"} for work in works}
        rounds.measure(rounds.begin(given), rows, (), given)
        return Run.load(Path("run.json"))

    def _once(self, work, name):
        self.calls.append((work, name))
        if error := self.raised.get(len(self.calls)):
            raise error
        return {"rate": len(self.calls)}


@pytest.fixture
def bench(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    made = Bench()
    monkeypatch.setattr(rounds, "_until_quiet", lambda _: None)
    monkeypatch.setattr(rounds, "loop_ms", lambda: made.loops_ms.pop(0) if made.loops_ms else 50)
    monkeypatch.setattr(
        rounds.OtherLoad, "cores", lambda _: made.other_cores.pop(0) if made.other_cores else 0
    )
    return made


def test_works_alternate_and_each_round_begins_with_another_contender(bench):
    bench.measure("--rounds", "3", works=("keyed", "unkeyed"))
    assert [work for work, _ in bench.calls[::3]] == ["keyed", "unkeyed"] * 3
    assert "".join(name for work, name in bench.calls if work == "keyed") == "abcbcacab"


@pytest.mark.parametrize(
    ("loops_ms", "other_cores", "attempts", "kept"),
    [
        ([50, 54], [], 1, 1),
        ([50, 60], [], 2, 2),
        ([60, 50], [], 2, 2),
        ([], [0.4], 2, 2),
        ([50, 90, 50, 60, 50, 70], [], 3, 2),
    ],
)
def test_a_disturbed_round_is_repeated_at_most_twice_and_the_steadiest_is_kept(
    bench, loops_ms, other_cores, attempts, kept
):
    bench.loops_ms, bench.other_cores = list(loops_ms), list(other_cores)
    run = bench.measure("--rounds", "1")
    assert len(bench.calls) == 3 * attempts
    assert run.figures("keyed", "c", "rate") == [3 * kept]


def test_no_round_is_repeated_once_the_time_for_repeats_is_spent(bench):
    bench.loops_ms = [50, 90]
    assert bench.measure("--rounds", "1", "--repeat-seconds", "0").rounds[0].disturbance > 1
    assert len(bench.calls) == 3


def test_a_resumed_run_measures_only_missing_and_failed_rounds(bench):
    bench.raised = {4: Failed("no result"), 8: KeyboardInterrupt()}
    with pytest.raises(KeyboardInterrupt):
        bench.measure("--rounds", "3")
    with pytest.raises(SystemExit):
        report.finish(Run.load(Path("run.json")))
    run = bench.measure("--rounds", "3", "--resume")
    assert run.figures("keyed", "a", "rate") == [1, 11, 13]
    report.finish(run)


@pytest.mark.parametrize(("model", "seconds"), [("an abacus", "1"), ("CPU", "2")])
def test_a_run_is_not_resumed_on_another_machine_or_with_other_options(bench, monkeypatch, model, seconds):
    monkeypatch.setattr(rounds, "machine", lambda: {"model": "CPU"})
    before = bench.measure("--rounds", "1", "--seconds", "1")
    monkeypatch.setattr(rounds, "machine", lambda: {"model": model})
    with pytest.raises(SystemExit):
        bench.measure("--resume", "--seconds", seconds)
    assert Run.load(Path("run.json")) == before


def test_ratios_are_paired_by_round_and_a_lower_latency_is_faster(tmp_path):
    run = Run({}, {})
    for number, (ours, theirs) in enumerate([(10, 5), (40, 10), (30, 60)]):
        results = {"millpond": {"rate": ours, "p50": ours}, "earlier": {"rate": theirs, "p50": theirs}}
        run.keep(Round("work", number, results, {}, [50, 50], 0))
    run.save(tmp_path / "run.json")
    saved = json.loads((tmp_path / "run.json").read_text())["ratios"]
    found = {each["figure"]: (each["min"], each["median"], each["max"]) for each in saved}
    assert found == {"rate": (0.5, 2, 4), "p50": (0.25, 0.5, 2)}


def made_up(contenders, latencies):
    """Every figure is 1."""
    run = Run({"cores": 2, "model": "CPU", "python": "3", "python_is_optimized": True}, {})
    for number, (work, names) in itertools.product(range(ROUNDS), contenders.items()):
        figures = ("p50", "p99") if work in latencies else ("rate",)
        results = {name: dict.fromkeys((*figures, "backfill", "servers", "memory_mib"), 1) for name in names}
        run.keep(Round(work, number, results, {}, [47, 47], 0))
    return run


@pytest.fixture
def run(tmp_path, monkeypatch):
    """A complete comparison. `publish` writes it to pages that have only the generated blocks."""
    monkeypatch.setattr(page, "RESULTS", tmp_path)
    for name, blocks in ("PAGE", BLOCKS), ("README", ["figures"]):
        (tmp_path / name).write_text("".join(f"<!-- {it} -->\n<!-- end of {it} -->\n" for it in blocks))
        monkeypatch.setattr(page, name, tmp_path / name)
    contenders = {work: [on_nodes(*each) for each in its] for work, its in PUBLISHED.items()}
    return made_up(contenders, [name for name, work in WORKS.items() if work.is_latency])


def test_the_real_pages_have_a_place_for_every_block():
    assert all(f"<!-- end of {name} -->" in page.PAGE.read_text() for name in BLOCKS)
    assert "<!-- end of figures -->" in page.README.read_text()


def publish(run, *reached):
    run.save(page.RESULTS / "compare.json")
    made_up(tasks.PUBLISHED, ["alone"]).save(page.RESULTS / "tasks.json")
    met = [Target("asked", "measured", "how", is_met=True, work=work) for work in targets.WORKS]
    (page.RESULTS / "targets.json").write_text(json.dumps([*map(asdict, (*met, *reached))]))
    page.main()


def set_figure(run, work, name, figure, values):
    for each, value in zip((each for each in run.rounds if each.work == work), itertools.cycle(values)):
        each.results[name][figure] = value


def rows_with(path, cell):
    return [line.strip("| ").split(" | ") for line in path.read_text().splitlines() if cell in line]


def test_the_readme_and_the_page_show_the_same_ratios_with_their_range(run):
    set_figure(run, "keys-12", "Kafka", "rate", [1000])
    set_figure(run, "keys-12", "millpond", "rate", [400, 440, 900])
    set_figure(run, "keys-12", THREE, "rate", [330])
    publish(run)
    (row,) = rows_with(page.README, "440/s")
    assert row[1:] == ["0.44 (0.40 to 0.90)", "0.33 (0.33 to 0.33)", "440/s", "330/s", "1,000/s"]
    assert row in rows_with(page.PAGE, "440/s")
    assert "47 (47 to 47) ms" in page.README.read_text()


def test_the_page_has_all_targets_and_the_readme_names_only_the_missed_ones(run):
    set_figure(run, "steady-12", "millpond", "p99", [7.7])
    set_figure(run, "steady-12", THREE, "p99", [88])
    publish(run, Target("quick", "at 7/s", "how", is_met=False))
    verdicts = [rows_with(page.PAGE, f"| {it} |")[0][2] for it in ("7.7 ms", "88 ms", "at 7/s")]
    assert verdicts == ["yes", "**no**", "**no**"]
    assert [f"({it})" in page.README.read_text() for it in ("7.7 ms", "88 ms", "at 7/s")] == [
        False,
        True,
        True,
    ]


@pytest.mark.parametrize("name", ["millpond", THREE, "Kafka"])
def test_a_run_that_lacks_one_round_changes_no_page(run, name):
    before = page.PAGE.read_text(), page.README.read_text()
    del next(each for each in run.rounds if each.work == "read").results[name]
    with pytest.raises(SystemExit):
        publish(run)
    assert (page.PAGE.read_text(), page.README.read_text()) == before


def test_another_system_is_left_out_if_it_lacks_a_round(run):
    del next(each for each in run.rounds if each.work == "each").results["NATS"]
    publish(run)
    assert [name in page.PAGE.read_text() for name in ("NATS", "RabbitMQ")] == [False, True]


def test_resumed_targets_measure_only_what_is_missing(tmp_path, monkeypatch):
    numbers, path = itertools.count(1), tmp_path / "targets.json"

    async def work():
        return [Target("asked", str(next(numbers)), "how", is_met=True)]

    monkeypatch.setattr(targets, "WORKS", {"first": work, "second": work})
    for names in ["first"], []:
        monkeypatch.setattr(sys, "argv", ["targets", *names, "--resume", "--json", str(path)])
        targets.main()
    assert [(each.work, each.measured) for each in targets.load(path)] == [("first", "1"), ("second", "2")]
