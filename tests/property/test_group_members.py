"""Consumer groups of the SDK's own members, on whole simulated brokers: commits are kept, no two members read
one partition, and a member that keeps its partitions does not pause. The simulation `cluster` runs groups
under all faults.
"""

from __future__ import annotations

import pytest

from tests.sim.cluster.group import calm, coordinators_die, deaths
from tests.sim.cluster.group_mutants import MUTANTS
from tests.sim.cluster.mutants import Mutant
from tests.sim.cluster.run import Plan, run
from tests.support.seeds import seeds

SEEDS = seeds(3, in_search=10)
TRIES = 25


@pytest.mark.search
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("scenario", [calm, deaths, coordinators_die], ids=lambda scenario: scenario.__name__)
def test_a_group_keeps_its_promises(scenario, seed: int) -> None:
    report = run(Plan(seed, clients="sdk", group=True, scenario=scenario))
    assert report.anomaly is None, f"{report.anomaly}: {report.detail}"
    assert report.counts["commits accepted"] > 0


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
@pytest.mark.planted
def test_a_planted_bug_is_noticed(mutant: Mutant, begin_search) -> None:
    mutant.check_applies()
    begin_search((mutant.owner, mutant.attribute), *filter(None, [mutant.also]))
    tries = range(mutant.found_by, mutant.found_by + TRIES)  # any change of the code makes a seed another run
    assert any(mutant.run(seed).anomaly in mutant.anomalies for seed in tries)
