"""What only waits holds up nothing else (rules Q17 to Q19). All bounds are small, and are crossed."""

from __future__ import annotations

import random
from collections import Counter

import pytest

from millpond.wire.ranges import Range
from millpond_broker.core.queues.administration import State, change, describe, locate, retry_now
from millpond_broker.core.queues.cancelling import cancel
from millpond_broker.core.queues.leases import Terms, Verdict
from millpond_broker.core.queues.machine import (
    Loaded,
    LoadProgress,
    QueueMachine,
    ReadProgress,
    StoreProgress,
)
from millpond_broker.core.queues.progress import Limit
from millpond_broker.core.queues.restoring import RestoreSteps
from tests.support.seeds import seeds
from tests.support.small_bounds import SMALL_BOUNDS
from tests.unit.broker.core.queues.placing import ACK, HOUR, KEY, Queue


@pytest.fixture(autouse=True)
def small_bounds(monkeypatch):
    for each in SMALL_BOUNDS:
        monkeypatch.setattr(*each)


def fail(delay_s=HOUR):
    return {"verdict": Verdict.NACK, "delay_s": delay_s, "reason": "down"}


def in_an_outage(**terms):
    """Every other of 300 messages waits for an hour."""
    queue = Queue(map(str, range(300)), **terms)
    queue.run(lambda offset, _: fail() if offset % 2 else ACK)
    return queue


@pytest.mark.parametrize("terms", [{}, {"order": "key"}, {"fair": "key"}], ids=str)
def test_retries_hold_up_nobody_and_keep_their_attempts_through_a_fail_over(terms):
    queue = in_an_outage(**terms)
    assert (sorted(queue.done), queue.counts()) == ([*range(0, 300, 2)], (0, 0, 150))
    queue.take_over()
    assert queue.table.doubtful.count <= 2
    queue.run(steps=50)
    assert queue.listed(State.WAITING, reason="dow") == [*range(1, 300, 2)]
    assert describe(queue.table, queue.now_ms).reasons == {"down": 150}
    queue.now += HOUR
    assert queue.counts()[2] == 0
    queue.run(lambda _, lease: ACK if lease.failures == 1 else None)
    assert (sorted(queue.done), queue.table.progress.head) == ([*range(300)], 300)


def test_deferred_messages_can_be_found_cancelled_purged_and_removed_by_retention():
    queue = in_an_outage()
    assert locate(queue.table, 201, queue.now_ms).state is State.WAITING
    assert cancel(queue.table, 201, queue.now_ms)
    change(queue.table, None, [Range(100, 200)], [Range(250, 254)], queue.now)
    assert queue.table.changes.pending.answers[-1][1:] == (50, 2)
    queue.table.advance(50, 300)
    queue.store()
    assert describe(queue.table, queue.now_ms).oldest_offset == 51
    queue.take_over()
    queue.now += HOUR
    queue.run()
    assert sorted(queue.done[150:]) == sorted([*range(51, 100, 2), *range(203, 300, 2), 250, 252])


def test_a_restore_brings_the_deferred_messages_that_the_log_has():
    queue = in_an_outage()
    saved, queue.machine = queue.ask(ReadProgress(KEY)).progress, QueueMachine()
    del queue.keys[200:]
    for _ in range(2):  # a restore may be repeated
        number = queue.ask(LoadProgress(KEY, ((0, 0),), 200)).load
        steps = RestoreSteps(Loaded(0, saved.copy()), 200, 0)
        pages = [each for piece in saved.deferred.pieces() for each in steps.of_piece(piece)]
        for step, each in enumerate([*steps.first(), *pages, steps.last()], 1):
            queue.ask(StoreProgress(KEY, number, step, each))
    queue.take_over()
    queue.run(steps=5)
    assert (queue.listed(State.WAITING), queue.counts()) == ([*range(1, 200, 2)], (0, 0, 100))


@pytest.mark.parametrize("terms", [{}, {"order": "key"}, {"fair": "key"}], ids=str)
def test_retries_that_come_due_together_share_the_workers_with_new_messages(terms):
    queue = in_an_outage(**terms)
    queue.now += HOUR
    queue.keys += [b"new %d" % number for number in range(150)]
    queue.run(credit=1, steps=150)
    assert 25 <= sum(offset >= 300 for offset in queue.done[150:250]) <= 75


@pytest.mark.parametrize(("outcome", "waiting"), [(None, 0), (fail(), 200)])
def test_the_backlog_of_a_blocked_key_stays_in_the_broker(outcome, waiting):
    queue = Queue(["big"] * 200 + [*"abc"] * 10, order="key")
    queue.run(lambda offset, _: outcome if offset < 200 else ACK, steps=100)
    assert (len(queue.done), len(queue.held) <= 4) == (30, True)
    assert queue.counts()[2] == len(queue.listed(State.WAITING)) == waiting
    assert cancel(queue.table, 150, queue.now_ms)
    assert 150 in queue.table.changes.never_ran
    queue.store()
    queue.take_over()
    queue.now += HOUR
    queue.run(steps=600)
    assert queue.done[30:] == [*range(150), *range(151, 200)]


@pytest.mark.parametrize("order", ["key", "strict"])
def test_only_one_large_message_waits_in_a_worker_behind_another(order):
    queue = Queue(["big"] * 40, size_bytes=1 << 20, order=order)
    queue.run(lambda offset, _: ACK if offset < 10 else None, steps=40)
    assert [*queue.held] == [10, 11]


def test_messages_without_a_key_can_be_free_of_the_order_also_when_they_come_again():
    queue = Queue([], order="key", is_keyless_free=True)
    queue.keys += [None] * 100
    queue.run(lambda *_: None, steps=5)
    assert queue.table.records.count_ordered_keys() == 100
    queue.run(lambda offset, _: fail() if offset % 2 else ACK)
    assert (sorted(queue.done), queue.table.records.count_ordered_keys()) == ([*range(0, 100, 2)], 50)
    queue.take_over()
    queue.now += HOUR
    queue.run()
    assert (sorted(queue.done), queue.table.records.count_ordered_keys()) == ([*range(100)], 0)


@pytest.mark.parametrize("order", ["key", "strict"])
def test_an_order_that_is_asked_for_later_covers_what_is_deferred(order):
    queue = Queue(["a", "b"] * 50)
    queue.run(lambda offset, _: fail(HOUR - offset))
    queue.keys += [b"a", b"c"]
    queue.terms = queue.terms._replace(order=order)
    queue.connect()
    queue.run()
    assert queue.done == ([101] if order == "key" else [])
    queue.now += HOUR
    queue.run()
    assert [offset for offset in queue.done if offset % 2 == 0] == [*range(0, 101, 2)]


def test_a_long_line_for_a_slot_holds_up_nobody_and_keeps_its_order():
    def handle(offset, lease):
        if offset < 150 and lease.slot is None:
            return {"verdict": Verdict.RELEASE, "limit": Limit(7, 1), "is_unstarted": True}
        return ACK if offset >= 150 or is_back else None

    queue, is_back = Queue("x" * 160), False
    queue.run(handle, steps=100)
    assert (len(queue.done), queue.counts(), queue.table.parked.count <= 4) == (10, (149, 1, 0), True)
    queue.take_over()
    is_back = True
    queue.run(handle, steps=600)
    assert queue.done[10:] == [*range(150)]


def test_keys_take_turns_and_a_lone_key_gets_all():
    queue = Queue(["big"] * 300 + ["small"] * 20, fair="key")
    queue.run(credit=1, steps=600)
    assert queue.done.index(300) < 3
    assert queue.done.index(319) < 50
    assert [offset for offset in queue.done if offset < 300] == [*range(300)]


def test_more_keys_than_there_is_room_for_get_even_turns():
    queue = Queue([str(number // 10) for number in range(300)], fair="key")
    queue.run(credit=1, steps=600)
    turns = Counter(offset // 10 for offset in queue.done[:120])
    assert (len(turns), max(turns.values()) <= 8, len(queue.done)) == (30, True, 300)


def test_outcomes_are_stored_while_a_flood_of_failures_fills_every_step():
    queue = Queue("x" * 1000)
    queue.run(lambda offset, _: fail() if offset else ACK, steps=12, credit=30)
    assert queue.ask(ReadProgress(KEY)).progress.head == 1


@pytest.mark.parametrize("order", ["key", "strict"])
def test_all_behind_a_failed_message_count_as_waiting_but_only_while_there_are_workers(order):
    queue = Queue("x" * 100, order=order)
    queue.run(lambda *_: fail(), steps=40)
    assert (queue.counts(), queue.listed(State.WAITING), queue.listed(State.READY)) == (
        (0, 0, 100),
        [*range(100)],
        [],
    )
    queue.table.leave("w", queue.now_ms)
    queue.store()
    assert (queue.counts(), queue.listed(State.WAITING)) == ((99, 0, 1), [0])


def test_the_next_leader_knows_that_a_deferred_message_was_never_begun():
    queue = Queue("x" * 20)
    queue.run(lambda *_: {"verdict": Verdict.RELEASE, "is_unstarted": True, "delay_s": HOUR}, steps=20)
    queue.take_over()
    assert cancel(queue.table, 19, queue.now_ms)
    assert 19 in queue.table.changes.never_ran


def test_messages_are_offered_after_cancellations_have_passed_what_may_be_leased():
    queue = Queue("x" * 500)
    queue.run(steps=3, credit=0)
    assert all(cancel(queue.table, offset, queue.now_ms) for offset in range(499))
    queue.run(steps=3, credit=0)
    assert queue.table.records.available(queue.now) == 1


@pytest.mark.simulations
@pytest.mark.search
@pytest.mark.parametrize("seed", seeds(20, in_search=300))
def test_all_is_done_once_and_in_order_whatever_changes(seed):
    draw, queue, gone = random.Random(seed), Queue([]), set()
    kinds = [Terms(), Terms(order="key"), Terms(order="key"), Terms(order="strict"), Terms(fair="key")]
    kinds.append(Terms(order="key", fair="key"))
    kinds = [each._replace(is_keyless_free=each.order == "key" and seed % 2 == 1) for each in kinds]
    names = draw.choice([2, 10, 100])

    def handle(offset, _lease):
        earlier = set(range(offset)) - gone - set(queue.done)
        assert not [at for at in earlier if queue.line(at) == queue.line(offset)]
        return draw.choice([ACK, ACK, None, fail(draw.choice([0, 1, 5, 20]))])

    for step in range(300):
        queue.now += draw.choice([0.01, 0.5])
        queue.keys += [b"%d" % draw.randrange(names)] * draw.choice([0, 0, 0, 0, 1, 3])
        queue.keys += [None] * draw.choice([0] * 18 + [1, 3])
        if step == 0 or draw.random() < 0.02:
            queue.terms = draw.choice(kinds)._replace(retries_s=[1.0] * 99, follows_order=draw.random() < 0.8)
            queue.terms = queue.terms._replace(takes_recalls=draw.random() < 0.7)
            queue.connect()
        if draw.random() < 0.03 and queue.table.high_watermark:
            gone.add(offset := draw.randrange(queue.table.high_watermark))
            change(queue.table, None, [Range(offset, offset + 1)], [], queue.now)
        if draw.random() < 0.03 and not any(step.settled for step in queue.table.changes.unstored_steps()):
            queue.take_over()
        queue.lead()
        queue.work(handle, draw.randrange(8))
        if draw.random() < 0.6:
            queue.store()
    queue.now += 30
    queue.run(lambda *given: [handle(*given), ACK][1], steps=700)
    assert sorted(at for at in queue.done if at not in gone) == sorted(set(range(len(queue.keys))) - gone)
    assert queue.ask(ReadProgress(KEY)).progress.head == len(queue.keys)


@pytest.mark.parametrize("terms", [{}, {"fair": "key"}, {"order": "key"}, {"order": "strict"}])
@pytest.mark.parametrize("failover", ["never", "before", "after"])
def test_an_early_retry_delivers_each_failed_message_once_with_its_failure_count(terms, failover):
    queue = Queue((str(number % 40) for number in range(120)), **terms)
    queue.run(lambda *_: fail(), steps=100)
    failed = set(queue.begun)
    if failover == "before":
        queue.take_over()
    total, offsets = 0, range(120)
    while offsets:
        retried, offsets = retry_now(queue.table, offsets, queue.now_ms)
        total += retried
        queue.lead()
        while queue.table.changes.has_changes:
            queue.store()
    assert total == len(failed) > 0
    (queue.take_over if failover == "after" else queue.connect)()

    def handle(offset, lease):
        assert lease.failures == (offset in failed)
        return ACK

    queue.run(handle)
    assert sorted(queue.done) == [*range(120)]
    if "order" in terms:
        assert sorted(queue.done, key=queue.line) == sorted(range(120), key=queue.line)
