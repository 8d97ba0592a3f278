"""Calls to leaders and coordinators: time limits of attempts, what is raised, and its `outcome`."""

from __future__ import annotations

import pickle
from types import SimpleNamespace

import pytest

from millpond._core.backoff import Deadline
from millpond._core.cluster_view import ClusterView, PartitionView, TopicView, Unreached
from millpond._core.producer.batch import copy_of
from millpond._transport.connection.retry import ATTEMPT_SECONDS, Retry
from millpond.wire.errors import (
    BrokerNotReady,
    ClientClosed,
    ClusterUnavailable,
    GroupNotEmpty,
    InvalidRequest,
    MillpondError,
    NotLeader,
    OperationTimeout,
    Outcome,
    TransactionAborted,
    UnknownTopic,
)
from millpond.wire.records.record import TopicPartition

TOPIC = TopicView(
    "t", b"t" * 16, tuple(PartitionView(n, n + 1, n + 1, 0, (1, 2), (1, 2), ()) for n in (0, 1)), 2, 1, {}
)


def late():
    return OperationTimeout(what="it", timeout=1.0)


def moved():
    return NotLeader(topic="t", partition=0)


def unreached():
    return ClusterUnavailable(tried={"a:1": "connection broken"})


def invalid():
    return InvalidRequest(reason="no")


class Scripted:
    """A connection whose calls end as `script` says. The deadline passes when the script is used up."""

    def __init__(self, *script):
        self.script = list(script)
        self.limits = []
        self.view = ClusterView(brokers={n: SimpleNamespace(id=n) for n in (1, 2)}, topics={"t": TOPIC})

    def left_s(self, deadline):
        return deadline.left_s(0.0)

    async def pause(self, _failures, deadline, what):
        if not self.script:
            raise OperationTimeout(what=what, timeout=deadline.timeout)

    def link(self, _broker):
        return self

    async def call(self, _service, _method, _request, seconds):
        self.limits.append(seconds)
        if isinstance(result := self.script.pop(0), Exception):
            raise result
        return result

    async def run(self, timeout=1000.0, **options):
        return await Retry(self, Deadline.after(0.0, timeout), **options).call_routed(
            lambda _: 1, None, "M", None
        )


@pytest.mark.parametrize(
    ("left_s", "limits"),
    [
        (1000.0, [ATTEMPT_SECONDS, 2 * ATTEMPT_SECONDS, 4 * ATTEMPT_SECONDS]),
        (ATTEMPT_SECONDS + 1, [ATTEMPT_SECONDS, ATTEMPT_SECONDS + 1, ATTEMPT_SECONDS + 1]),
    ],
)
async def test_a_slow_broker_gets_more_time_with_each_attempt_but_not_more_than_is_left(left_s, limits):
    connection = Scripted(*(late() for _ in range(100)), "answer")
    assert await connection.run(left_s) == "answer"
    assert connection.limits[:3] == limits
    assert max(connection.limits) < 60, "however many there were"


async def test_after_quick_refusals_a_broker_that_hangs_costs_no_more_time_than_at_first():
    connection = Scripted(*(moved() for _ in range(5)), "answer")
    await connection.run()
    assert set(connection.limits) == {ATTEMPT_SECONDS}


async def test_a_long_poll_may_outlast_the_deadline():
    connection = Scripted("answer")
    await connection.run(1.0, extra_s=20.0)
    assert connection.limits == [21.0]


@pytest.mark.parametrize(
    ("script", "outcome"),
    [
        ([invalid()], Outcome.NOT_WRITTEN),
        ([moved(), BrokerNotReady(reason="starting")], Outcome.NOT_WRITTEN),
        ([moved(), invalid()], Outcome.NOT_WRITTEN),
        ([ClusterUnavailable(tried={"a:1": Unreached.REFUSED}), invalid()], Outcome.NOT_WRITTEN),
        ([late(), moved()], Outcome.UNKNOWN),
        ([unreached(), moved(), invalid()], Outcome.UNKNOWN),
        ([late(), GroupNotEmpty(group="g", members=1)], Outcome.UNKNOWN),
        ([ClientClosed(what="client")], Outcome.UNKNOWN),
        ([late(), TransactionAborted(transactional_id="x", reason="too late")], Outcome.NOT_WRITTEN),
    ],
)
async def test_the_last_error_is_raised_with_the_outcome_of_all_attempts(script, outcome):
    with pytest.raises(MillpondError) as raised:
        await Scripted(*script).run()
    assert raised.value is script[-1]
    for error in raised.value, copy_of(raised.value), pickle.loads(pickle.dumps(raised.value)):
        assert error.outcome is outcome


async def test_an_error_that_is_not_retriable_ends_the_call_at_once():
    with pytest.raises(InvalidRequest):
        await Scripted(invalid(), "answer").run()


@pytest.mark.parametrize(("first", "outcome"), [(moved, Outcome.NOT_WRITTEN), (unreached, Outcome.UNKNOWN)])
async def test_a_call_that_promises_a_timeout_gives_the_last_error_as_its_cause(first, outcome):
    last = moved()
    with pytest.raises(OperationTimeout, match="committing did not end within 5 s: ") as raised:
        await Scripted(first(), last).run(5.0, timeout_of="committing")
    assert (raised.value.__cause__, raised.value.outcome) == (last, outcome)


async def test_a_broker_may_not_know_a_topic_yet_but_a_deleted_topic_ends_the_call():
    assert await Scripted(UnknownTopic(topic="t"), "answer").run(topics=[TOPIC]) == "answer"
    connection = Scripted(moved(), "answer")
    connection.view = ClusterView()
    with pytest.raises(UnknownTopic):
        await connection.run(topics=[TOPIC])


async def test_only_unanswered_partitions_are_asked_again_and_a_partial_change_is_not_denied():
    asked = []

    async def ask(broker, items):
        asked.append(broker)
        if broker == 1:
            return items, None
        raise moved() if asked.count(2) == 1 else invalid()

    retry = Retry(Scripted("time is left"), Deadline.after(0.0, 10.0))
    with pytest.raises(InvalidRequest) as raised:
        await retry.call_leaders({TopicPartition("t", n): n for n in (0, 1)}, ask)
    assert (asked, raised.value.outcome) == ([1, 2, 2], Outcome.UNKNOWN)
