"""The simulation of an operator's work on keys is clean, and finds planted bugs."""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import replace

import pytest

from millpond.admin.queue_contents._redrive import QueueRedrive
from millpond_broker.core.queues import administration, available_records, selection
from millpond_broker.core.queues.available_records import AvailableRecords
from millpond_broker.core.queues.outcomes import Outcomes
from millpond_broker.core.queues.pending_changes import PendingChanges
from millpond_broker.core.queues.placement.in_order import InOrder
from millpond_broker.queues import selections
from tests.sim import keys


async def _unordered(*_given):
    return None


def _resuming_nothing(pause):
    def paused(placement, keys):
        placement._paused = {key: it for key, it in placement._paused.items() if key in keys}
        return pause(placement, keys)

    return paused


def _skipping(fail):
    def failing(outcomes, *given, **options):
        outcomes.settings = replace(outcomes.settings, on_dead="skip")
        return fail(outcomes, *given, **options)

    return failing


def _oldest_first(*bounds):
    return reversed(range(*bounds)) if bounds[-1] < 0 else range(*bounds)


BUGS = {
    "a pause is ignored": ("paused-delivered", [(InOrder, "pause", lambda *_: ())]),
    "a resume wakes nothing": ("stalled", [(InOrder, "pause", _resuming_nothing(InOrder.pause))]),
    "a purge begins with the oldest, and leases meanwhile": (
        "purged-delivered",
        [(AvailableRecords, "suspended", lambda _: nullcontext()), (selections, "range", _oldest_first)],
    ),
    "a purge frees a running key": ("overlap", [(administration, "_cancel_held", lambda *_: 0)]),
    "a redrive takes no turn": ("overlap", [(QueueRedrive, "_ttl_if_ordered", _unordered)]),
    "a redrive leaves no mark": ("redriven-twice", [(PendingChanges, "mark_redriven", lambda *_: None)]),
    "a final failure is skipped": ("failure-passed", [(Outcomes, "fail", _skipping(Outcomes.fail))]),
    "a letter borrows no key": ("overlap", [(available_records, "held_keys", lambda paused, _: paused)]),
    "a replay runs what was cancelled": (
        "cancelled-delivered",
        [(PendingChanges, "exclude_from_replays", lambda *_: None)],
    ),
    "a replay finds nothing": ("replay-missed", [(selection, "_may_run_again", lambda *_: False)]),
}


@pytest.mark.parametrize("seed", [*range(5), 1002])  # that cluster begins at the previous feature level
def test_an_operators_work_on_keys_breaks_no_promise(seed):
    assert keys.run(seed)["purge"] > 0


@pytest.mark.planted
@pytest.mark.parametrize("bug", BUGS)
def test_a_planted_bug_is_found(monkeypatch, begin_search, bug):
    promise, changes = BUGS[bug]
    for owner, name, wrong in changes:
        monkeypatch.setattr(owner, name, wrong, raising=name != "range")
    begin_search(*changes)
    assert any(keys.report_of(seed).anomaly == promise for seed in (1, 2, 4, 5, 7, 8, 10, 11, 13, 14, 16))
