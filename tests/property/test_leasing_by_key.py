"""Each key keeps its order among several workers, and the judge names the bugs that are planted (rule Q7)."""

from __future__ import annotations

from collections import Counter

import pytest

from millpond_broker.core.queues.lease_table import LeaseTable
from millpond_broker.core.queues.placement.by_key import ByKey
from tests.property.key_world import Violation, World
from tests.support.seeds import seeds
from tests.support.small_bounds import SMALL_BOUNDS

SEEDS_MAX = 600


def play(seed, monkeypatch):
    with monkeypatch.context() as patch:
        for bound in SMALL_BOUNDS if seed % 2 else ():
            patch.setattr(*bound)
        return World(seed).play()


@pytest.mark.search
def test_no_message_is_begun_before_or_beside_an_earlier_one_of_its_key(monkeypatch):
    counts = sum((play(seed, monkeypatch) for seed in seeds(30, in_search=400)), Counter())
    assert all(counts[what] for what in ("successors", "recalls", "interruptions", "receipts"))


def any_worker_gets_successors(_self, _line, worker, _returning):
    return worker is not None


def successors_follow_a_failure_that_is_not_stored(_self):
    return []


def successors_stay_with_a_worker_that_takes_no_recalls(_self, _records):
    pass


@pytest.mark.planted
@pytest.mark.parametrize(
    "bug",
    [
        (ByKey, "_may_follow", any_worker_gets_successors, "before|beside"),
        (ByKey, "_returning", successors_follow_a_failure_that_is_not_stored, "before|never settled"),
        (
            LeaseTable,
            "_interrupt_holders_behind",
            successors_stay_with_a_worker_that_takes_no_recalls,
            "never",
        ),
    ],
    ids=lambda bug: bug[2].__name__,
)
def test_a_planted_bug_is_found_by_name(bug, monkeypatch, begin_search):
    owner, name, instead, named = bug
    monkeypatch.setattr(owner, name, instead)
    begin_search((owner, name))
    with pytest.raises(Violation, match=named):
        sum((play(seed, monkeypatch) for seed in range(SEEDS_MAX)), Counter())
