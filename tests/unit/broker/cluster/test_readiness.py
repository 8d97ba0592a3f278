"""How old a broker's knowledge is, and when it is not ready any more: rule 39, as people are told of it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

from millpond_broker.cluster.heartbeats import SESSION_SECONDS, UNHEARD_SECONDS_MAX
from millpond_broker.cluster.readiness import CURRENT_SECONDS_MAX, UNREADY_SECONDS, Readiness
from millpond_broker.core.cluster.sessions import SessionOptions
from millpond_broker.core.metadata.apply import BrokerState
from tests.support.clock import FakeClock
from tests.support.fakes.members import Cluster, play
from tests.support.waiting import until

A_BEAT = 0.75
"""Between two answers to a broker that is well: half a second, and what it takes."""


def test_the_bounds_of_readiness_are_those_of_a_session() -> None:
    assert CURRENT_SECONDS_MAX == SESSION_SECONDS == SessionOptions().session_ms / 1000
    assert UNREADY_SECONDS >= SESSION_SECONDS + UNHEARD_SECONDS_MAX, "a fail-over is no reason to be unready"


def test_a_broker_alone_knows_all_that_there_is() -> None:
    time = FakeClock(100.0)
    touch = Readiness(time, is_alone=True)
    time.now += 1000.0
    assert (touch.unheard_seconds(), touch.why_not_ready()) == (0.0, None)


def test_a_broker_without_a_session_is_in_touch_but_not_ready() -> None:
    time = FakeClock(100.0)
    touch = Readiness(time, is_alone=False)
    touch.heard(time.now, in_session=True)
    for _ in range(6):
        assert touch.why_not_ready() is None
        time.now += 1.0
        touch.heard(time.now, in_session=False)
    assert touch.unheard_seconds() == 0.0
    assert touch.why_not_ready() == "fenced for 6 s: it has left the cluster or is catching up"
    touch.heard(time.now, in_session=True)
    assert touch.why_not_ready() is None


def test_a_slowly_admitted_broker_is_ready_as_soon_as_it_has_a_session() -> None:
    """Its first answer in a session is under way, and whoever asks meanwhile need not be told "fenced"."""
    time = FakeClock(100.0)
    touch = Readiness(time, is_alone=False)
    time.now += 60.0
    assert touch.why_not_ready() is not None
    touch.joined()
    assert touch.why_not_ready() is None


def test_an_answer_that_comes_late_tells_nothing_newer() -> None:
    time = FakeClock(100.0)
    touch = Readiness(time, is_alone=False)
    touch.heard(time.now - 0.5, in_session=True)
    touch.heard(time.now - 2.0, in_session=True)
    assert touch.unheard_seconds() <= 0.5


def is_well(cluster: Cluster, *ids: int) -> bool:
    return all(
        cluster.nodes[key].heartbeats.unheard_seconds() < A_BEAT + UNHEARD_SECONDS_MAX
        and cluster.nodes[key].heartbeats.readiness.why_not_ready() is None
        for key in ids
    )


def test_without_a_majority_every_broker_that_is_left_says_how_long_ago_it_knew() -> None:
    async def story(cluster: Cluster) -> None:
        assert is_well(cluster, 1, 2, 3)
        await cluster.kill(1)
        cluster.voters.leader = None
        await asyncio.sleep(2.0)
        assert cluster.nodes[2].heartbeats.unheard_seconds() < CURRENT_SECONDS_MAX, "not yet"
        await asyncio.sleep(28.0)
        for key in (2, 3):
            heartbeats = cluster.nodes[key].heartbeats
            assert heartbeats.unheard_seconds() == pytest.approx(30.0, abs=1.0)
            assert heartbeats.readiness.why_not_ready() == "out of touch: no controller has answered for 30 s"
        cluster.voters.elect(2)
        await until(lambda: is_well(cluster, 2, 3), seconds=2.0)

    play(story)


def test_a_failover_of_the_controller_makes_no_broker_unready() -> None:
    async def story(cluster: Cluster) -> None:
        await cluster.kill(1)
        cluster.voters.leader = None
        assert await never_in(3.0, lambda: not ready(cluster, 2, 3))
        cluster.voters.elect(3)
        assert await never_in(10.0, lambda: not ready(cluster, 2, 3))

    play(story)


def ready(cluster: Cluster, *ids: int) -> bool:
    return all(cluster.nodes[key].heartbeats.readiness.why_not_ready() is None for key in ids)


async def never_in(seconds: float, condition: Callable[[], bool]) -> bool:
    for _ in range(int(seconds * 100)):
        if condition():
            return False
        await asyncio.sleep(0.01)
    return True


def test_a_lagging_broker_knows_the_age_of_its_metadata() -> None:
    """Rule 44: the answers come, and say that there is something newer."""

    async def story(cluster: Cluster) -> None:
        cluster.voters.behind.add(3)
        await cluster.kill(2)
        known = cluster.nodes[1].metadata
        await until(lambda: known.image.brokers[2].state is BrokerState.FENCED, seconds=5.0)
        await asyncio.sleep(2.5)
        assert cluster.nodes[3].heartbeats.readiness.unheard_seconds() < A_BEAT, "it is answered"
        assert cluster.nodes[3].heartbeats.unheard_seconds() == pytest.approx(2.5, abs=A_BEAT)

    play(story)
