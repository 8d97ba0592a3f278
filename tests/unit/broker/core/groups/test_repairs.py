"""What a pause, a reset, a skip and a failure store survives a load (rules G12 to G15, H2 and H7)."""

from __future__ import annotations

import pytest

from millpond_broker.core.groups import requests as r
from millpond_broker.core.groups.state import Position
from millpond_broker.core.transactions.log import Transaction
from tests.support.fakes.group_host import Host, topics

FIRST, SECOND = ("t-id", 0), ("t-id", 1)
METADATA = topics(t=2)
TRANSACTION = Transaction(16, 3)
STEPS = {
    "pause": lambda _: r.Pause("g", is_paused=True),
    "resume": lambda _: r.Pause("g", is_paused=False),
    "reset": lambda _: r.ResetPositions("g", {FIRST: Position(2)}, METADATA, reset_id=7),
    "skip": lambda _: r.Skip("g", SECOND, 4, 1234, METADATA),
    "unskip": lambda _: r.Skip("g", SECOND, 4, None, METADATA),
    "fail": lambda epoch: r.ReportFailure("g", "a", epoch, SECOND, 6, "KeyError", "currency"),
    "stage": lambda epoch: r.Stage("g", "a", epoch, {FIRST: Position(9)}, TRANSACTION),
    "end": lambda _: r.EndStaged("g", TRANSACTION, is_committed=True),
    "confirm": lambda epoch: r.Confirm("g", "a", epoch, [FIRST, SECOND]),
    "leave": lambda _: r.Leave("g", ["a"]),
}


@pytest.mark.parametrize(
    "story",
    [
        "pause reset confirm resume",
        "fail skip reset confirm leave unskip",
        "stage reset end confirm",
        "skip fail pause resume leave reset",
    ],
)
def test_a_load_from_the_log_or_a_snapshot_has_the_same_state_after_each_step(story: str) -> None:
    host = Host()
    host.join("a", follows_skips=True)
    host.settle(METADATA)
    host.ask(r.Commit("g", "a", host.groups["g"].epoch, {FIRST: Position(5), SECOND: Position(3)}))
    for step in story.split():
        stored = len(host.records)
        host.ask(STEPS[step](host.groups["g"].epoch))
        assert len(host.records) > stored, step
        if step == "leave":
            host.rebalance(METADATA)  # a snapshot does not say that an empty group is unbalanced
        for loaded in (host.reloaded(), host.from_snapshot()):
            assert loaded.state.groups == host.groups, step
            assert set(loaded.unbalanced()) == set(host.machine.unbalanced()), step
