"""A new leader waits for the workers of the last one, and for nobody else (rule Q3)."""

from __future__ import annotations

import random

from millpond_broker.core.queues import messages
from millpond_broker.core.queues.holders import ANYBODY, HOLDERS_MAX, Holders
from millpond_broker.core.queues.lease_table import AWAY_SECONDS, LEADER_LEASE_SECONDS, LeaseTable
from millpond_broker.core.queues.machine import LoadProgress, QueueMachine, StoreProgress

KEY = ("g", "id", 0)


class Queue:
    """Ten messages, their leader, and a coordinator that starts from a snapshot for each request."""

    def __init__(self, *workers):
        self.machine = QueueMachine()
        self.fail_over()
        for worker in workers:
            self.table.connect(worker, (), 0.0)
        self.store()

    def ask(self, request):
        events, self.machine = self.machine.snapshot(), QueueMachine()
        for event in events:
            self.machine.apply(self.machine.codec.decode(self.machine.codec.encode(event)))
        decision = self.machine.decide(messages.decode_request(messages.encode_request(request)), 0)
        for event in decision.events:
            self.machine.apply(event)
        return messages.decode_reply(messages.encode_reply(decision.reply))

    def fail_over(self):
        (self.load, progress, holders, *_), self.step = self.ask(LoadProgress(KEY, [(0, 0)], 10)), 0
        self.table = LeaseTable(
            progress, load=self.load, epoch_start=10, epoch_began=0.0, now=0.0, jitter=float, holders=holders
        )
        self.table.advance(0, 10)

    def store(self, now=0.0):
        table = self.table
        table.tick(now, 0)
        table.plan_holders()
        if (change := table.next_change()) is not None:
            self.step += 1
            self.last = StoreProgress(KEY, self.load, self.step, change, holders=table.next_holders_change())
            self.ask(self.last)
            table.stored(now, 0)

    def come(self, worker, *leases, now=0.0):
        """Return the offsets that a worker gets which connects with these leases."""
        self.table.connect(worker, [lease[:2] for lease in leases], now)
        self.store(now)
        return [offset for lease in self.table.take(worker, 10, now) for offset in range(*lease.records)]


def test_the_rest_is_free_once_all_workers_have_named_theirs_also_after_two_fail_overs():
    queue = Queue("a", "b", "gone")
    held = queue.table.take("b", 7, 0.0)
    queue.table.leave("gone", 0)
    queue.store()
    for _ in range(2):
        queue.fail_over()
        assert queue.come("a") == queue.come("new") == []
    assert queue.come("b", *held) == [7, 8, 9]


def test_a_worker_gets_nothing_before_it_is_stored():
    queue = Queue("a")
    queue.table.connect("b", (), 0.0)
    assert queue.table.take("b", 1, 0.0) == []
    assert queue.table.is_urgent
    assert len(queue.come("b")) == 10


def test_thousands_of_workers_are_awaited_by_name_and_a_step_has_only_the_changes():
    workers = [str(number) for number in range(9_999)]
    queue = Queue(*workers)
    assert len(messages.encode_request(queue.last)) < 200_000
    assert queue.come("last")
    assert len(messages.encode_request(queue.last)) < 500
    queue.fail_over()
    for worker in workers:
        queue.table.connect(worker, (), 0.0)
    assert not queue.come("0")
    assert len(queue.come("last")) == 10


def test_without_a_list_the_whole_time_is_waited():
    workers = [str(number) for number in range(HOLDERS_MAX + 1)]
    queue = Queue(*workers)
    assert queue.table.take("0", 1, 0.0)
    queue.fail_over()
    for worker in workers:
        queue.table.connect(worker, (), 0.0)
    assert not queue.come("0")
    assert len(queue.come("0", now=LEADER_LEASE_SECONDS + AWAY_SECONDS)) == 10


def test_the_list_follows_any_coming_and_going_also_across_its_bound(monkeypatch):
    monkeypatch.setattr("millpond_broker.core.queues.holders.HOLDERS_MAX", 4)
    monkeypatch.setattr("millpond_broker.core.queues.holders._number_of", int)
    draw = random.Random(1)
    for first in [{ANYBODY}, {1, 2}, set()] * 30:
        holders, workers, stored, storing = Holders(first), set(), first, None
        for _ in range(80):
            if (worker := str(draw.randint(1, 8))) not in workers:
                holders.join(worker)
            workers ^= {worker}
            if draw.random() < 0.1:
                holders.stop_waiting()
            wanted = holders.awaited | set(map(int, workers))
            wanted = {ANYBODY} if ANYBODY in wanted or len(wanted) > 4 else wanted
            assert holders.plan(workers) == (wanted != (stored if storing is None else storing))
            if storing is None and draw.random() < 0.5:
                came, gone = holders.next_change() or ((), ())
                storing = stored.difference(gone).union(came)
                assert storing == wanted
            elif storing is not None and draw.random() < 0.5:
                holders.stored()
                stored, storing = storing, None
            lists = [each for each in (stored, storing) if each is not None and ANYBODY not in each]
            assert holders.unlisted == {name for name in workers for each in lists if int(name) not in each}
