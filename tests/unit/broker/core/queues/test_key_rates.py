"""Rates by key (rule Q20), in virtual time."""

from __future__ import annotations

from collections import Counter

import pytest

from millpond.wire.key_rates import slot_name
from millpond_broker.core.queues import key_rates, slots
from millpond_broker.core.queues.administration import State
from millpond_broker.core.queues.cancelling import cancel
from millpond_broker.core.queues.key_rates import KeyRates
from millpond_broker.core.queues.leases import Verdict
from millpond_broker.core.queues.progress import Limit
from millpond_broker.core.queues.settings import QueueSettings
from tests.support.small_bounds import SMALL_BOUNDS
from tests.unit.broker.core.queues.placing import ACK, HOUR, Queue
from tests.unit.broker.core.queues.slots import Group, Leader

UNSTARTED = {"verdict": Verdict.RELEASE, "is_unstarted": True}


@pytest.fixture(autouse=True)
def small_bounds(monkeypatch):
    for each in (*SMALL_BOUNDS, (slots, "UNUSED_MAX", 3)):
        monkeypatch.setattr(*each)


def at_rate(queue, rate, outcome=ACK, limit=1000):
    """A handler for which the keys that are numbers have a rate."""

    def handle(offset, lease):
        if not queue.keys[offset].isdigit():
            return ACK
        return (
            UNSTARTED | {"limit": Limit(int(queue.keys[offset]), limit, rate)}
            if lease.slot is None
            else outcome
        )

    return handle


@pytest.mark.parametrize("terms", [{}, {"fair": "key"}], ids=str)
def test_a_key_keeps_its_rate_and_its_order_and_holds_up_nobody(terms):
    queue = Queue("1" * 150 + "x" * 10, **terms)
    queue.run(at_rate(queue, 5), steps=400)
    slow = [offset for offset in queue.done if offset < 150]
    assert 92 <= len(slow) <= 102
    assert (slow, len(queue.done) - len(slow)) == ([*range(len(slow))], 10)


def test_keys_that_wait_for_an_hour_are_deferred_cost_no_step_and_outlast_a_fail_over():
    queue = Queue([str(number % 60) for number in range(240)])
    handle = at_rate(queue, 1 / HOUR)
    queue.run(handle)
    assert (len(queue.done), queue.deferred.count, queue.counts()) == (60, 180, (120, 0, 60))
    assert cancel(queue.table, 60, queue.now_ms)
    queue.run(handle, steps=20)
    queue.take_over()
    queue.run(handle, steps=100)
    assert (queue.step <= 1, queue.listed(State.WAITING)) == (True, [*range(61, 121)])
    queue.now += 5 * HOUR
    queue.run(handle, credit=0, steps=100)
    assert (len(queue.table._waiting), queue.table.parked.count <= 16) == (3, True)
    queue.run(handle)
    assert sorted(queue.done[60:]) == [*range(61, 121)]
    queue.terms = queue.terms._replace(order="key")
    queue.connect()
    queue.run(credit=0)
    assert queue.counts()[2] == len(queue.listed(State.WAITING)) == 119, (
        "all wait behind the first of their key"
    )


@pytest.mark.parametrize("obstacle", ["busy", "given back", "fail-over"])
def test_tokens_do_not_pile_up(obstacle):
    queue = Queue("1" * 100)
    queue.run(at_rate(queue, 2, None), steps=40)
    queue.run(at_rate(queue, 2, ACK if obstacle == "busy" else None), steps=200, credit=obstacle != "busy")
    if obstacle == "fail-over":
        queue.take_over()
    queue.run(lambda *_: UNSTARTED, steps=20, credit=0)
    queue.done.clear()
    queue.run(at_rate(queue, 2), steps=20)
    assert 2 <= len(queue.done) <= 3


def test_a_message_that_is_given_back_unstarted_keeps_its_token():
    queue = Queue("11")
    queue.run(at_rate(queue, 1 / HOUR, UNSTARTED), steps=20)
    queue.run(at_rate(queue, 1 / HOUR), steps=20)
    assert queue.done == [0]


def test_a_limit_holds_beside_a_rate():
    queue = Queue("1" * 20)
    queue.run(at_rate(queue, 100, None, limit=3), steps=40)
    assert [*queue.held] == [0, 1, 2]


def test_a_rate_above_that_of_the_workers_starves_nobody():
    queue = Queue("1" * 200)
    queue.run(handle := at_rate(queue, 3), steps=100)
    queue.keys.append(b"x")
    for _ in range(5):
        queue.run(handle, steps=20, credit=0)
        queue.run(handle, steps=1, credit=1)
    assert 200 in queue.done


def test_a_flood_of_new_keys_starves_no_deferred_line():
    queue = Queue("11")
    queue.run(handle := at_rate(queue, 1 / HOUR), steps=20)
    queue.keys += [b"%d" % number for number in range(2, 600)]
    queue.run(handle, steps=20, credit=30)
    assert queue.table.parked.unasked > 8
    queue.now += HOUR
    queue.run(handle, steps=200, credit=30)
    assert (1 in queue.done, queue.table.next_offset < 600) == (True, True)


def test_partitions_share_a_rate_also_while_no_worker_takes_anything():
    group, done = Group(), Counter()
    leaders = [Leader(group, topic, 15, limit=Limit(7, 99, 1.0)) for topic in "abc"]
    group.run(5, *leaders)
    for tenth in range(100):
        group.run(0.1, *leaders[tenth % 3 :], *leaders[: tenth % 3])
        for leader in leaders:
            for lease in leader.take():
                leader.settle(lease)
                done[leader] += 1
        assert done.total() <= 1 + (tenth + 2) // 10
    assert done.total() >= 9


def test_partitions_come_first_by_their_weights():
    rates, limit, wins = KeyRates(), Limit(7, 1, 1.0), Counter()
    for now_ms in range(0, 1_000_000, 1000):
        rates.take("g", limit, now_ms)
        wins[min((rates.wait_ms(("g", "t", it), limit, it, now_ms), it) for it in (7, 25))[1]] += 1
    assert wins[7] == pytest.approx(1000 * 7 / 32, rel=0.2)


def test_buckets_are_bounded_cleared_up_and_follow_a_clock_that_is_set_back(monkeypatch):
    monkeypatch.setattr(key_rates, "KEYS_MAX", 20)
    rates = KeyRates()
    for key in range(50):
        rates.take("g", Limit(key, 1, 1.0), 50_000)
    assert len(rates) == 20
    assert [rates.room("g", Limit(49, 1, 1.0), now_ms) for now_ms in (0, 1000)] == [0, 1]
    for key in range(50, 60):
        rates.take("g", Limit(key, 1, 1.0), 60_000)
    assert len(rates) == 10


def test_a_step_looks_at_no_key_whose_slots_are_taken(monkeypatch):
    queue, looks, first_of = Queue([str(number % 20) for number in range(40)]), [], slots.Parked._first_of
    queue.run(handle := at_rate(queue, 0.0, None, limit=1), steps=50)
    monkeypatch.setattr(slots.Parked, "_first_of", lambda *given: looks.append(given) or first_of(*given))
    queue.keys += [b"x"] * 10
    queue.run(handle, steps=20)
    assert (len(queue.done), queue.table.parked.count, looks) == (10, 20, [])


@pytest.mark.parametrize("rate", [0.5, 1 / HOUR])
def test_expired_messages_use_no_token(rate):
    queue = Queue("1" * 30)
    expire, run = at_rate(queue, rate, {"verdict": Verdict.EXPIRE}), at_rate(queue, rate)
    queue.run(lambda offset, lease: (expire if offset < 29 else run)(offset, lease))
    assert queue.done == [29]


@pytest.mark.parametrize(("before", "after", "done"), [(1 / HOUR, 100, 20), (0, 1 / HOUR, 1)])
def test_a_new_rate_applies_to_the_parked_messages(before, after, done):
    def handle(_offset, lease):
        return ACK if lease.slot == slot_name(1, after) else UNSTARTED | {"limit": Limit(1, 1, after)}

    queue = Queue("1" * 20)
    queue.run(at_rate(queue, before, None, limit=1), steps=30)
    queue.run(handle)
    assert len(queue.done) == done


def test_a_token_that_no_worker_takes_does_not_stop_other_priorities():
    group, limit = Group(), Limit(7, 99, 2.0)
    low, high = Leader(group, "a", weight=7, limit=limit), Leader(group, "b", weight=25, limit=limit)
    for _ in range(40):
        group.run(0.1, low, high)
        for lease in high.take():
            high.settle(lease)
    assert high.table.progress.head == 5


def test_old_tokens_do_not_fill_the_bucket_of_a_lowered_rate():
    def handle(_offset, lease):
        return (
            ACK if lease.slot == slot_name(1, 1 / HOUR) else UNSTARTED | {"limit": Limit(1, 1000, 1 / HOUR)}
        )

    queue = Queue("1" * 40)
    queue.run(at_rate(queue, 5, None), steps=15)
    queue.run(handle)
    assert len(queue.done) == 1


def test_a_paused_queue_stores_no_steps_for_its_tokens():
    queue = Queue("1" * 20)
    queue.run(at_rate(queue, 5), steps=10)
    queue.table.follow(QueueSettings(is_paused=True))
    queue.run(at_rate(queue, 5), steps=20)
    step = queue.step
    queue.run(steps=100)
    assert queue.step == step
    queue.table.follow(QueueSettings())
    queue.run(at_rate(queue, 5))
    assert len(queue.done) == 20
