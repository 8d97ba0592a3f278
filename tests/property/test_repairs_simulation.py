"""The simulation of an operator's repairs of a running group is clean, and finds planted bugs."""

from __future__ import annotations

import pytest

from millpond_broker.core.coordination import Decision
from millpond_broker.core.groups import events, state
from millpond_broker.core.groups import repairs as decisions
from tests.sim import repairs


def _marking_no_holding(reset):
    def resetting(*given):
        decision = reset(*given)
        stored = [
            it._replace(partitions=()) if isinstance(it, events.Reset) else it for it in decision.events
        ]
        return decision._replace(events=stored)

    return resetting


def _moving_the_position(skip):
    def skipping(request, group, epoch):
        decision = skip(request, group, epoch)
        if request.timestamp is None or not decision.events:
            return decision
        topic_id, number = request.partition
        moved = state.committed_events(request.group, topic_id, {number: state.Position(request.offset + 1)})
        return decision._replace(events=[*decision.events, *moved])

    return skipping


def _awaiting_nobody(decide):
    return lambda *given: decide(*given)._replace(reply=0)


BUGS = {
    "a late commit counts after a reset": (
        {"passed-over", "before-reset", "reset-moved"},
        (decisions, "reset", _marking_no_holding(decisions.reset)),
    ),
    "a skip moves the position": ({"passed-over"}, (decisions, "skip", _moving_the_position(decisions.skip))),
    "a pause awaits no member": (
        {"paused-delivered"},
        (decisions, "pause", _awaiting_nobody(decisions.pause)),
    ),
    "a snapshot lacks the repairs": (
        {"wrong-description", "paused-delivered", "skipped-delivered"},
        (state, "_repair_events", lambda *_: ()),
    ),
    "a failure is not stored": ({"unnamed"}, (decisions, "note_failure", lambda *_: Decision(reply=False))),
}


@pytest.mark.parametrize("seed", [1, 2, 3, 5])
def test_repairs_of_a_running_group_break_no_promise(seed):
    assert repairs.run(seed)["resets"] > 0


@pytest.mark.planted
@pytest.mark.parametrize("bug", BUGS)
def test_a_planted_bug_is_found(monkeypatch, begin_search, bug):
    promises, change = BUGS[bug]
    monkeypatch.setattr(*change)
    begin_search(change)
    assert any(repairs.report_of(seed).anomaly in promises for seed in range(1, 40) if seed % 5)
