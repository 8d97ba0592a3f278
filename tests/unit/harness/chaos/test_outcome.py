"""The verdict that a chaos run prints."""

from __future__ import annotations

from dataclasses import replace

from tests.chaos.jobs import Jobs
from tests.chaos.judge import Pause, Verdict
from tests.chaos.nemesis import Strike
from tests.chaos.outcome import Outcome

CLEAN = Outcome(
    records=Verdict(acknowledged=9, read_fresh=9, anomalies=[]),
    jobs=Jobs(sent=0, attempts=0, anomalies=[]),
    kinds=["kill", "pause", "cut", "client"],
    client_faults=0,
    strikes=[
        Strike(("kill",), (1,), 1.0, healing_at=3.0),
        Strike(("cut", "cut"), (1, 2), 5.0, healing_at=9.0),
    ],
    outages=[Pause("t-0", 1.0, 2.0), Pause("t-0", 5.0, 9.5)],
    failures=[],
    is_read_back=True,
)


def test_a_clean_run_passes_and_names_the_fault_of_its_longest_outage() -> None:
    *lines, last = CLEAN.lines()
    assert "longest outage  4.5 s, during fault 2 (2 of 3 brokers)" in lines
    assert last.startswith("PASSED")


def test_the_verdict_counts_each_kind_and_its_elections() -> None:
    strikes = [
        Strike(("kill",), (1,), 1.0, leader_changes=4, controller_changes=1),
        Strike(("kill", "kill"), (1, 2), 2.0, leader_changes=9),
        Strike(("kill", "cut"), (1, 2), 3.0, leader_changes=2, controller_changes=2),
        Strike(("pause",), (3,), 4.0, is_whole=False),
    ]
    lines = list(replace(CLEAN, strikes=strikes, client_faults=3).lines())
    rows = {kind: list(map(int, counts)) for kind, *counts in map(str.split, lines[1 : lines.index("")])}
    assert rows == {
        "kill": [2, 13, 1],
        "pause": [0, 0, 0],
        "cut": [0, 0, 0],
        "client": [3, 0, 0],
        "cut+kill": [1, 2, 2],
    }


def test_a_run_can_fail_without_a_loss() -> None:
    *lines, last = replace(CLEAN, outages=[CLEAN.outages[0], None], failures=["broker-1 crashed"]).lines()
    assert lines[1:3] == ["  broker-1 crashed", "  a partition accepted no more writes after fault 2"]
    assert last.startswith("FAILED")


def test_records_are_only_called_lost_after_a_complete_read() -> None:
    lossy = replace(CLEAN, records=replace(CLEAN.records, lost=1, anomalies=["unread-afresh t-0: a"]))
    assert "FAILED: lost 1 of 9 acknowledged records." in lossy.lines()
    assert "lost            unknown: the final read failed" in replace(lossy, is_read_back=False).lines()
