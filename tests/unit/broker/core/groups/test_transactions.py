"""Offsets that a transaction commits for a group (rule 23)."""

from __future__ import annotations

import pytest

from millpond.wire.errors import BrokerNotReady, OperationTimeout, UnknownMember
from millpond_broker.core.groups.requests import (
    Commit,
    EndStaged,
    FetchPositions,
    Leave,
    ResetPositions,
    Stage,
)
from millpond_broker.core.groups.state import Position
from millpond_broker.core.transactions.log import Transaction
from tests.support.fakes.group_host import Host, topics

FIRST = Transaction(16, 3)
PARTITION = ("t-id", 1)


@pytest.fixture
def host() -> Host:
    host = Host()
    host.join("a")
    host.settle(topics(t=2))
    epoch = host.groups["g"].epoch
    assert host.ask(Commit("g", "a", epoch, {PARTITION: Position(5, 1)})) == ()
    assert host.ask(Stage("g", "a", epoch, {PARTITION: Position(9, 1)}, FIRST)) == ()
    return host


def position(host: Host) -> Position:
    return host.ask(FetchPositions("g", (PARTITION,))).positions[PARTITION]


def test_nobody_goes_on_before_it_is_decided(host: Host) -> None:
    with pytest.raises(OperationTimeout):
        position(host)
    assert host.ask(FetchPositions("g", (("t-id", 0),))).positions == {}


@pytest.mark.parametrize(("is_committed", "offset"), [(True, 9), (False, 5)])
def test_the_end_of_the_transaction_decides(host: Host, is_committed: bool, offset: int) -> None:
    for _ in range(2):  # told twice
        host.ask(EndStaged("g", FIRST, is_committed))
        assert position(host) == Position(offset, 1)


def test_what_the_member_does_not_hold_is_refused_whole(host: Host) -> None:
    epoch = host.groups["g"].epoch
    positions = {("t-id", 0): Position(1, 1), ("gone", 0): Position(1, 1)}
    assert host.ask(Stage("g", "a", epoch, positions, FIRST)) == (("gone", 0),)
    assert host.ask(FetchPositions("g", (("t-id", 0),))).positions == {}, "nothing was staged"
    with pytest.raises(UnknownMember):
        host.ask(Stage("g", "b", epoch, positions, FIRST))


def test_an_administrator_waits_for_the_end(host: Host) -> None:
    host.ask(Leave("g", ["a"]))
    request = ResetPositions("g", {PARTITION: Position(0, 0)}, topics(t=2))
    with pytest.raises(BrokerNotReady):
        host.ask(request)
    host.ask(EndStaged("g", FIRST, is_committed=False))
    host.ask(request)


def test_a_load_and_a_snapshot_restore_it(host: Host) -> None:
    for machine in (host.reloaded(), host.from_snapshot()):
        assert machine.state.groups["g"].staged == host.groups["g"].staged


def test_offsets_are_not_staged_for_another_members_partition() -> None:
    host = Host()
    host.join("a", "b")
    host.settle(topics(t=2))
    group = host.groups["g"]
    partition_of = {holding.member: partition for partition, holding in group.held.items()}
    positions = dict.fromkeys(partition_of.values(), Position(9, 1))
    assert host.ask(Stage("g", "a", group.epoch, positions, FIRST)) == (partition_of["b"],)
    assert not host.groups["g"].staged
