"""Runs the simulation of bulk jobs (rule J16), and shows that it finds planted bugs."""

from __future__ import annotations

import pytest

from millpond.tasks._rules.gathering import Gathering, Halving
from millpond.tasks._working import bulk as lanes
from tests.sim import bulk

SEEDS = range(60)
_add = Gathering.add

PLANTED = {
    "a failure reaches all jobs": (Halving, "settle", lambda _, jobs, end: [(job, end) for job in jobs]),
    "a job without retries is halved": (lanes, "_may_repeat", lambda _: True),
    "a suspect shares a call": (Gathering, "add_alone", lambda self, job, now: _add(self, job, "a", now)),
    "keys are mixed": (Gathering, "add", lambda self, job, _key, now: _add(self, job, "", now)),
}


def run_all():
    for seed in SEEDS:
        bulk.run(seed)


def test_each_job_gets_its_own_outcome_and_every_place_is_freed():
    run_all()


@pytest.mark.parametrize("bug", PLANTED)
def test_a_planted_bug_is_found(bug, monkeypatch):
    monkeypatch.setattr(*PLANTED[bug])
    with pytest.raises(AssertionError):
        run_all()
