"""What a chaos run does to its containers, and what it makes of an engine that does not do it."""

from __future__ import annotations

from itertools import islice
from random import Random

import pytest
from docker.errors import APIError

from tests.chaos import nemesis as nemesis_module
from tests.chaos.containers import Containers, _faults, _is_fault
from tests.chaos.judge import Pause
from tests.chaos.nemesis import FAULTS, NAMES, Fault, Nemesis, deal
from tests.chaos.observer import Observer
from tests.chaos.report import Report
from tests.chaos.timeline import Timeline


class Balky(Containers):
    """Of an engine that freezes nothing, and takes note."""

    def __init__(self) -> None:
        self.told: list[str] = []

    def pause(self, broker: int) -> None:
        raise APIError(f"cannot freeze {broker}")

    def unpause(self, broker: int) -> None:
        raise APIError(f"{broker} is not paused")

    def heal(self) -> None:
        self.told.append("healed")


async def test_a_fault_that_the_container_engine_lacks_is_reported_and_the_run_continues(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    fault = Fault(
        lambda made, broker: made.pause(broker),
        lambda made, broker: made.unpause(broker),
        (0.0, 0.0),
        "pause {}",
    )
    monkeypatch.setitem(FAULTS, "pause", fault)
    containers, told = Balky(), list[str]()

    async def crash_client() -> None:
        raise AssertionError("not asked for")

    nemesis = Nemesis(
        containers,
        Observer(containers, "t"),
        ["pause"],
        seed=1,
        crash_client=crash_client,
        tell=told.append,
    )
    strike = await nemesis._strike("pause")
    assert not strike.is_whole
    assert containers.told == ["healed"]
    assert sum("Docker returned an error" in line for line in told) == 2 * len(strike.brokers)
    timeline = Timeline("t", min_insync=2)
    report = Report([strike], [Pause("t-0", 6.0, 6.7)], timeline)
    assert "one broker down, enough replicas in sync: none" in report.lines(), (
        "it says nothing of the brokers"
    )


def test_kill_is_dealt_first_and_no_kind_twice_in_a_round() -> None:
    orders = set()
    for seed in range(20):
        dealt = list(islice(deal(NAMES, Random(seed)), 2 * len(NAMES)))
        assert dealt[0] == "kill"
        assert sorted(dealt[: len(NAMES)]) == sorted(dealt[len(NAMES) :]) == sorted(NAMES)
        orders.add(tuple(dealt))
    assert len(orders) == 20
    assert set(islice(deal(["pause", "cut"], Random(1)), 6)) == {"pause", "cut"}


class FailingOver(Observer):
    """A cluster whose controller is broker 2 until that is killed, and again once it has restarted."""

    controller = 2
    leader_epochs = 10

    async def becomes_whole(self) -> None:
        pass

    def kill(self, _: Containers, broker: int) -> None:
        assert broker == self.controller
        self.controller, self.leader_epochs = 3, 14

    def start(self, _: Containers, broker: int) -> None:
        self.controller, self.leader_epochs = broker, 15


@pytest.mark.parametrize("seed", range(5))
async def test_even_the_shortest_run_kills_the_controller(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    containers = Balky()
    cluster = FailingOver(containers, "t")
    monkeypatch.setitem(FAULTS, "kill", FAULTS["kill"]._replace(begin=cluster.kill, end=cluster.start))
    monkeypatch.setattr(nemesis_module, "QUIET_SECONDS", (0.0, 0.0))
    monkeypatch.setattr(nemesis_module, "FIRST_KILL_SECONDS", 0.0)

    async def crash_client() -> None:
        raise AssertionError("the controller comes first")

    nemesis = Nemesis(containers, cluster, NAMES, seed, crash_client=crash_client, tell=lambda _: None)
    await nemesis.run(until=0.0)
    (strike,) = nemesis.strikes
    assert (strike.names, strike.brokers, nemesis.failures) == (("kill",), (2,), [])
    assert (strike.leader_changes, strike.controller_changes) == (5, 2)


def test_a_broker_may_report_what_a_strike_explains():
    line = '{"level": "error", "event": "trouble", "kind": "%s"}'
    assert not _is_fault(line % "too_few_in_sync")
    assert _is_fault(line % "records_lost")
    assert _is_fault('{"level": "error", "event": "coordinator_failed"}')
    assert not _is_fault('{"level": "info", "event": "ready"}')


def test_calls_that_were_cut_off_before_they_began_are_no_fault():
    trace = ["Traceback (most recent call last):", '  File "server.pyx.pxi", line 812, in _schedule_rpc_coro']
    cut_off = [*trace, "asyncio.exceptions.CancelledError"]
    assert _faults([*cut_off, '{"level": "error", "trace": "…asyncio.exceptions.CancelledError"}']) == []
    assert _faults([*trace, "ValueError: no", *cut_off]) == trace[:1]
