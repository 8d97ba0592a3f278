"""When a broker lets an upgrade or a drain go on, and that clients always find one that is ready."""

from __future__ import annotations

from dataclasses import replace
from itertools import product

import pytest

from millpond_broker.core.cluster.rollout import Rollout
from millpond_broker.core.metadata.image import (
    BrokerImage,
    BrokerState,
    MetadataImage,
    PartitionImage,
    TopicImage,
)
from millpond_broker.core.metadata.topic_config import TopicConfig


def image_of(states: str, **changed) -> MetadataImage:
    """One letter for each broker from 1 on: in (s)ync, (b)ehind, or (d)own. Each broker leads one partition
    unless it is down, and has a replica of all.
    """
    ids = dict(enumerate(states, 1))
    brokers = {
        each: BrokerImage(
            each, 1, b"", "", "", "", "", "", BrokerState.FENCED if state == "d" else BrokerState.RUNNING
        )
        for each, state in ids.items()
    }
    in_sync = {each for each, state in ids.items() if state == "s"}
    partitions = tuple(
        replace(PartitionImage(each, 1, 1, tuple(ids), tuple({*in_sync, each})), **changed)
        for each, state in ids.items()
        if state != "d"
    )
    return MetadataImage(
        brokers=brokers, topics={b"t": TopicImage(b"t", "t", 3, 2, TopicConfig(), (), partitions)}
    )


def ready(states: str, *, is_new: bool) -> set[int]:
    found = set()
    for each, state in enumerate(states, 1):
        rollout = Rollout(each)
        if not is_new:
            assert rollout.why_wait(image_of("s" * len(states))) is None
        if state != "d" and rollout.why_wait(image_of(states)) is None:
            found.add(each)
    return found


STATES = ["".join(each) for count in (3, 5) for each in product("sbd", repeat=count)]


def test_a_broker_says_whom_it_waits_for():
    assert (
        Rollout(3).why_wait(image_of("ssb"))
        == "waiting for broker 3, which has 2 of its replicas out of sync"
    )
    assert Rollout(3).why_wait(image_of("dss")) == "waiting for broker 1, which is down"


@pytest.mark.parametrize("changed", [{"adding": (3,)}, {"leader": None}])
def test_replicas_that_are_being_added_or_have_no_leader_hold_up_nothing(changed):
    assert Rollout(3).why_wait(image_of("ssb", **changed)) is None


@pytest.mark.parametrize("is_new", [True, False])
def test_some_broker_is_ready_as_long_as_one_runs(is_new):
    assert [states for states in STATES if states.strip("d") and not ready(states, is_new=is_new)] == []


def test_a_broker_in_sync_stays_ready_whatever_becomes_of_the_others():
    for states in STATES:
        assert ready(states, is_new=False) >= {each for each, state in enumerate(states, 1) if state == "s"}


def test_an_upgrade_stops_a_running_broker_only_if_all_others_are_in_sync():
    for states in STATES:
        passed = ready(states, is_new=True)
        for stopped in range(1, len(states)):
            if states[stopped - 1] != "d" and passed.issuperset(range(stopped + 1, len(states) + 1)):
                assert set(states[: stopped - 1] + states[stopped:]) == {"s"}, (states, stopped)


@pytest.mark.parametrize("is_new", [True, False])
def test_all_brokers_are_ready_only_if_all_are_in_sync(is_new):
    """That is when a drain may stop one."""
    whole = [states for states in STATES if len(ready(states, is_new=is_new)) == len(states)]
    assert whole == ["sss", "sssss"]
