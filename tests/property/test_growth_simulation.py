"""The simulation of growths under faults is clean, and finds planted bugs."""

from __future__ import annotations

import pytest

from millpond._core.consumer.parents import Parents
from millpond._core.producer import outdated
from tests.sim import growth


def _ignoring_other_members(is_finished):
    return lambda parents, wait: wait.key not in parents._fetcher.cursors or is_finished(parents, wait)


BUGS = {
    "a producer puts records that it places again before earlier ones": (
        {"out-of-order"},
        (outdated, "insort", lambda ready, part, **_order: ready.insert(0, part)),
    ),
    "a member does not wait for a parent that another one reads": (
        {"overtaken", "old-end", "wrong-copy"},
        (Parents, "_is_finished", _ignoring_other_members(Parents._is_finished)),
    ),
}


@pytest.mark.gate
@pytest.mark.parametrize("seed", [1, 2, 3, 4])
def test_growths_under_faults_break_no_promise(seed):
    assert growth.run(seed)["growths"] > 0


@pytest.mark.planted
@pytest.mark.parametrize("bug", BUGS)
def test_a_planted_bug_is_found(monkeypatch, begin_search, bug):
    promises, change = BUGS[bug]
    monkeypatch.setattr(*change)
    begin_search(change)
    assert any(growth.report_of(seed).anomaly in promises for seed in range(1, 80) if seed % 4)
