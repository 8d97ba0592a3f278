"""Whole brokers under faults: nothing that was acknowledged is lost, and whatever is planted is noticed. More
seeds: `python -m tests.sim cluster`.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys

import pytest

from tests.sim.cluster.mutants import MUTANTS, Mutant
from tests.sim.cluster.process import WAITS_FOR_SYNCS_FROM
from tests.support.small_bounds import BULK_TRAFFIC_FROM, LONG_ROUNDS_FROM

SEEDS = 16
SEED_SECONDS = 12
"""Of faults, in each of them: more of them in as much time as longer ones would take. By hand: 20."""
TRIES = 25
RUN = (
    "millpond._core.producer.partition_queue",
    "millpond._core.consumer.member",
    "millpond._core.consumer.record_batch",
    "millpond._transport.producer.stream",
    "millpond._transport.consumer.stream",
    "millpond_broker.core.cluster.planner",
    "millpond_broker.core.groups.machine",
    "millpond_broker.core.replication.follower",
    "millpond_broker.rpc.produce",
    "millpond_broker.replication.replica_repair",
    "millpond_broker.storage.recovery",
)
"""Modules of the product that a run is about, among others."""


def told(*arguments: str, hash_seed: str = "0") -> subprocess.CompletedProcess[str]:
    """What the simulator says, in processes of its own."""
    return subprocess.run(
        [sys.executable, "-m", "tests.sim", "cluster", *arguments],
        capture_output=True,
        text=True,
        check=False,
        env={**os.environ, "PYTHONHASHSEED": hash_seed},
    )


@pytest.mark.gate
def test_acknowledged_records_survive_faults_in_the_middle_of_rounds() -> None:
    ran = told("--first", str(LONG_ROUNDS_FROM), "--seeds", "5", "--seconds", str(SEED_SECONDS))
    assert ran.returncode == 0, ran.stdout + ran.stderr


def test_acknowledged_records_survive_faults_while_streams_wait_for_turns() -> None:
    ran = told("--first", str(BULK_TRAFFIC_FROM), "--seeds", "5", "--seconds", str(SEED_SECONDS))
    assert ran.returncode == 0, ran.stdout + ran.stderr


@pytest.mark.gate
def test_acknowledged_records_survive_faults() -> None:
    """A seed that fails is told with the command that runs it again."""
    ran = told("--seeds", str(SEEDS), "--seconds", str(SEED_SECONDS))
    assert ran.returncode == 0, ran.stdout + ran.stderr
    acknowledged = re.search(r"(\d+) batches acknowledged", ran.stdout)
    assert acknowledged is not None
    assert int(acknowledged[1]) > 50 * SEEDS, "they did something"
    for module in RUN:
        package, _, name = module.rpartition(".")
        line = re.search(rf"^  {re.escape(package)}: (.*)$", ran.stdout, re.MULTILINE)
        assert line is not None, package
        assert name in line[1].split(), f"{module} ran"


def test_brokers_that_wait_for_quick_syncs_lose_nothing() -> None:
    done = told("--seconds", str(SEED_SECONDS), "--first", str(WAITS_FOR_SYNCS_FROM), "--seeds", "4")
    assert done.returncode == 0, done.stdout + done.stderr
    assert re.search(r"waited for a sync [1-9]", done.stdout)


@pytest.mark.parametrize("seed", ["3", "20"])
def test_a_seed_is_a_run(seed: str) -> None:
    """The same trace in two processes, whose memory lies elsewhere; with restarts, and with other topics."""
    replay = ("--seconds", "10", "--seed", seed)
    first, second = (told(*replay).stdout for _ in range(2))
    assert "fingerprint" in first
    assert first == second


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
@pytest.mark.planted
def test_a_planted_bug_is_noticed(mutant: Mutant, begin_search) -> None:
    mutant.check_applies()
    begin_search((mutant.owner, mutant.attribute), *filter(None, [mutant.also]))
    seeds = range(mutant.found_by, mutant.found_by + TRIES)  # any change of the code makes a seed another run
    assert any(mutant.run(seed).anomaly in mutant.anomalies for seed in seeds)
