"""The mixed world: features that meet keep their promises, and the judge finds each planted bug by name.

Rules 20 to 25, 34, 43, S1 and S4. More seeds: `python -m tests.sim mixed`.
"""

from __future__ import annotations

import subprocess
import sys
from unittest.mock import Mock

import pytest

from millpond.wire.errors import InvalidConfig
from millpond.wire.feature_levels import FEATURE_LEVEL, ONCE_UPGRADED
from tests.sim.cluster.process import EVICTS_FROM, HOLDS_EVERY
from tests.sim.mixed import admin_calls, losses, reach
from tests.sim.mixed.backlogs import KINDS
from tests.sim.mixed.features import NAMES, Meeting, meetings_told
from tests.sim.mixed.loss_mutants import losing
from tests.sim.mixed.model import Entry, KeyCall, Log, Topic
from tests.sim.mixed.mutants import MUTANTS, RESTARTED_BACKLOG, Mutant, backlog_of
from tests.sim.mixed.reach_plans import reach_plans
from tests.sim.mixed.receivers import TRIALS
from tests.sim.mixed.registers import _wrong_writes
from tests.sim.mixed.run import Plan, run
from tests.sim.mixed.scenarios import scenario
from tests.sim.mixed.setting_mutants import brokers_learn_late, trial_of

TRIES = 12


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
@pytest.mark.planted
def test_a_planted_bug_is_found_by_name(mutant: Mutant, begin_search) -> None:
    mutant.check_applies()
    begin_search(*mutant.changes)
    seeds = range(mutant.found_by, mutant.found_by + TRIES)  # any change of the code makes a seed another run
    seen = []
    for seed in seeds:
        seen.append(mutant.run(seed).anomaly)
        if seen[-1] in mutant.anomalies:
            return
    pytest.fail(f"the seeds ended with {seen}")


@pytest.mark.timeout(600)  # before it fails for something unreached, it makes four runs with all features
@pytest.mark.gate
def test_all_features_together_keep_their_promises_and_reach_all_that_is_no_exception() -> None:
    """Any change of the code makes a seed another run, so further runs follow while something is missing."""
    report = run(Plan(3, features=NAMES))
    assert report.anomaly is None, f"{report.anomaly}: {report.detail}"
    assert report.acknowledged > 20, "they did something"

    wanted = reach.everything() - reach.EXCEPTIONS.keys()
    reached = set(report.reached)
    for plan in reach_plans(lambda: wanted - reached):
        report = run(plan)
        assert report.anomaly is None, f"{plan}: {report.anomaly}: {report.detail}"
        reached.update(report.reached)
    assert wanted - reached == set(), "use these in a feature, or list them in tests/sim/mixed/reach.py"
    assert reached & reach.EXCEPTIONS.keys() == set(), "these are no exceptions any more"


HELD = EVICTS_FROM * HOLDS_EVERY
"""A seed with which a broker holds the feature level."""


@pytest.mark.parametrize(
    ("caller", "method"), [(admin_calls.AdminCaller, "_check_queue"), (admin_calls.StoppedGroup, "once")]
)
@pytest.mark.parametrize(
    ("seed", "level", "is_wrong"),
    [(HELD, FEATURE_LEVEL, False), (HELD + 1, FEATURE_LEVEL, False), (HELD + 1, FEATURE_LEVEL + 1, True)],
    ids=["held", "available", "rejected without a hold"],
)
def test_a_new_feature_may_be_rejected_only_while_a_broker_holds_the_level(
    monkeypatch, caller, method, *, seed, level, is_wrong
) -> None:
    async def use_new_feature(program, *_arguments) -> None:
        if program.world.image.feature_level < level:
            raise InvalidConfig(key="new", reason=f"is available {ONCE_UPGRADED}")
        program.stopping = caller is admin_calls.StoppedGroup

    monkeypatch.setattr(admin_calls, "CHECKS", ("queue", "load"))
    monkeypatch.setattr(caller, method, use_new_feature)
    report = run(scenario("tour", writers=0, admin_caller_rests=0.1)(seed))
    if is_wrong:
        assert report.anomaly in ("wrong-answer", "false-rejection")
    else:
        assert report.anomaly is None, report.detail
        assert ("told InvalidConfig" in report.counts) == (seed == HELD)
        assert report.counts["admin checks: load"] == 1


@pytest.mark.parametrize("seed", [HELD, HELD + 1])
def test_a_running_group_is_repaired_unless_a_broker_holds_the_level(monkeypatch, seed) -> None:
    monkeypatch.setattr(admin_calls, "CHECKS", ("repairs", "queue"))
    report = run(scenario("tour", writers=0, admin_caller_rests=0.1)(seed))
    assert report.anomaly is None, report.detail
    assert ("admin checks held back" if seed == HELD else "admin checks: repairs") in report.counts
    assert ("command RecordGroupAction" in report.reached) == (seed != HELD)
    assert "method QueueService/List" in report.reached


def test_each_exception_names_something_that_exists() -> None:
    assert reach.EXCEPTIONS.keys() - reach.everything() == set()


@pytest.mark.parametrize("trial", TRIALS)
def test_a_changed_setting_holds_although_brokers_learn_of_it_late(trial: str) -> None:
    """Rules Q0 and Q22."""
    report = run(trial_of(trial, then=brokers_learn_late)(0))
    assert report.anomaly is None, f"{report.anomaly}: {report.detail}"
    assert report.counts[f"trials: {trial}"] > 0


@pytest.mark.parametrize("backlog", [*map(backlog_of, KINDS), RESTARTED_BACKLOG], ids=[*KINDS, "restart"])
def test_each_kind_of_backlog_is_deferred_and_woken(backlog) -> None:
    report = run(backlog(1))
    assert report.anomaly is None, f"{report.anomaly}: {report.detail}"
    assert report.counts["messages deferred"] >= report.counts["messages woken"] > 30
    assert report.counts["states compared"] > 0


@pytest.mark.parametrize("kind", losses.KINDS)
def test_a_loss_does_not_spread(kind) -> None:
    features = "transactions", "groups", "queues", "schedules", "tables", "restore"
    knobs = {
        "subscribers_stay_away": True,
        "replaces_the_absent": True,
        "alone_too": True,
        "backup_every": 3.0,
    }
    for seed in range(TRIES):  # a restore or a checkpoint may come just before the loss
        report = run(losing(kind, *features, seconds=8, **knobs)(seed))
        assert report.anomaly is None, f"{report.anomaly}: {report.detail}"
        if report.counts.get(f"losses: {kind}"):
            return
    pytest.fail("no run has lost a record")


def test_features_meet_by_what_happens_and_not_by_being_drawn() -> None:
    report = run(scenario("transactions", "groups", "queues", "growth", seconds=1, growth_every=99.0)(0))
    assert report.met[Meeting("transaction", "groups", "queues")] > 0
    assert not [meeting for meeting in report.met if "growth" in meeting]
    rows = [line.split() for line in meetings_told(report.met)]
    assert rows[-1][0] == "queues"
    assert int(rows[-1][2]) == report.met[Meeting("transaction", "groups", "queues")]


@pytest.mark.parametrize("seed", range(3))
def test_a_record_that_is_handled_after_its_topic_was_recreated_is_no_phantom(seed: int) -> None:
    """Writers outpace the handler, so the records of one poll outlive their topic (rule G9)."""
    knobs = {"style": "process", "writer_rests": 0.02, "deletion_every": 0.5, "remakes_after": 0.0}
    report = run(scenario("transactions", "groups", "deletion", seconds=3, **knobs)(seed))
    assert report.anomaly is None, f"{report.anomaly}: {report.detail}"
    assert report.counts["transactions of process"] > 0


@pytest.mark.parametrize(("deletes", "found"), [(True, []), (False, ["key-lost"])])
def test_a_deletion_whose_outcome_is_unknown_explains_a_tombstone(deletes, found) -> None:
    topic = Topic(b"id", "a", 0.0)
    tombstone = Entry(Log(topic, 0), 7, b"key", None, Mock(), None, 5.0)
    calls = [KeyCall("holder", b"key", topic, began_at=1.0, ended_at=3.0, deletes=deletes)]

    assert [anomaly.name for anomaly in _wrong_writes([tombstone], calls, calls, {})] == found


def test_a_seed_is_a_run() -> None:
    """The same events in two processes, whose memory lies elsewhere."""
    replay = [sys.executable, "-m", "tests.sim", "mixed", "--seconds", "3", "--seed", "21"]
    first, second = (
        subprocess.run(replay, capture_output=True, text=True, check=True).stdout for _ in range(2)
    )
    assert "fingerprint" in first
    assert first == second
