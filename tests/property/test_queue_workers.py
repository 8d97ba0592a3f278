"""Work queues with the SDK's own workers, on whole simulated brokers: no outcome is undone, no message is
with two workers, each dead letter is there once, and restarts repeat nothing. The simulation `cluster` has
them under all faults.
"""

from __future__ import annotations

import pytest

from tests.sim.cluster.mutants import Mutant
from tests.sim.cluster.queue import (
    answers_are_lost,
    brokers_restart,
    leaders_die,
    workers_are_cut_off,
    workers_come_and_go,
)
from tests.sim.cluster.queue_mutants import MUTANTS
from tests.sim.cluster.run import Plan, run
from tests.support.seeds import seeds

SCENARIOS = (workers_come_and_go, brokers_restart, leaders_die, workers_are_cut_off, answers_are_lost)
SEEDS = seeds(2, in_search=10)
TRIES = 15


@pytest.mark.search
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda scenario: scenario.__name__)
def test_a_queue_keeps_its_promises(scenario, seed: int) -> None:
    report = run(Plan(seed, clients="sdk", group=False, queue=True, scenario=scenario))
    assert report.anomaly is None, f"{report.anomaly}: {report.detail}"
    assert report.counts["messages leased"] > 0


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
@pytest.mark.planted
def test_a_planted_bug_is_noticed(mutant: Mutant, begin_search) -> None:
    mutant.check_applies()
    begin_search((mutant.owner, mutant.attribute), *filter(None, [mutant.also]))
    tries = range(mutant.found_by, mutant.found_by + TRIES)  # any change of the code makes a seed another run
    assert any(mutant.run(seed).anomaly in mutant.anomalies for seed in tries)
