"""Jobs of tasks end on simulated brokers under faults, a purge and a restore (rules J1 to J7)."""

from __future__ import annotations

import pytest

from millpond_broker.jobs.service import JobOwners
from tests.sim.mixed.run import plan_with_tasks, run
from tests.sim.tasks.mutants import Mutant


@pytest.mark.parametrize("seed", [3, 9])
def test_orders_end_once(seed):
    report = run(plan_with_tasks(seed))
    assert (report.anomaly, report.detail) == (None, "")
    assert report.counts["orders done in shop"] > 5


@pytest.mark.planted
def test_an_owner_without_timers_is_found(begin_search):
    with Mutant("job-unfinished", JobOwners._start, "jobs.owner.start_timers()", "pass").planted():
        begin_search(JobOwners._start)
        assert run(plan_with_tasks(0, seconds=2)).anomaly == "job-unfinished"
