"""A promoted standby is one moment of its source, on simulated brokers (rules M1 to M5).

With faults, and more seeds: `python -m tests.sim mixed --standby`.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.sim.mixed.run import run
from tests.sim.mixed.standby_mutants import promotion, rollback


@pytest.mark.parametrize(("work", "drains"), [("ledger", False), ("tasks", True)])
def test_work_goes_on_in_the_promoted_standby(work, drains):
    report = run(promotion(work, "schedules", drains=drains, standby_was_in_use=not drains)(0))
    assert (report.anomaly, report.detail) == (None, "")
    assert report.counts["standbys judged"] == 1


def test_work_goes_on_in_a_cluster_that_was_drained_and_promoted_again():
    plan = promotion("tasks", "schedules", "groups", drains=True, moves_back=True)(0)
    report = run(replace(plan, source_vanishes=True))
    assert (report.anomaly, report.detail) == (None, "")
    for kind in ("metadata", "groups", "queues"):
        compared = f"{kind} compared after a drain"
        assert report.counts[compared] == report.counts[f"west {compared}"] == 1
    assert report.counts["moves back"] == report.counts["standbys judged"] == 1


@pytest.mark.parametrize(
    ("accepts", "outcome"),
    [(False, "standbys judged"), (True, "standbys that followed a rollback, told: True")],
)
def test_a_mirror_stops_for_a_source_that_goes_back_until_the_operator_decides(accepts, outcome):
    report = run(rollback(accepts=accepts, writes=0)(0))
    assert (report.anomaly, report.detail) == (None, "")
    assert report.counts["mirrors that stopped for a rollback"] == report.counts[outcome] == 1
