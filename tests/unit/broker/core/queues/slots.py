"""A coordinator of slots, and the leaders that ask it."""

from __future__ import annotations

from millpond_broker.core.coordination import load, slices
from millpond_broker.core.queues import messages
from millpond_broker.core.queues.lease_table import LeaseTable
from millpond_broker.core.queues.leases import Settlement, Verdict
from millpond_broker.core.queues.machine import LoadProgress, QueueMachine, StoreProgress
from millpond_broker.core.queues.progress import Limit
from millpond_broker.core.queues.slots import ASK_SECONDS

ONE = Limit(key=7, slots=1)


class Group:
    """A coordinator, which gets each request twice, and whose snapshots are checked."""

    def __init__(self):
        self.now, self.deleted = 100.0, set()
        self.machine = QueueMachine(lambda topic_id: topic_id not in self.deleted)

    def ask(self, request):
        decision = self.machine.decide(messages.decode_request(messages.encode_request(request)), self.now_ms)
        for event in decision.events:
            self.machine.apply(event)
        copy = QueueMachine()
        load(copy, [record for part in slices(self.machine) for record in part])
        assert copy._stored == self.machine._stored
        return messages.decode_reply(messages.encode_reply(decision.reply))

    @property
    def now_ms(self):
        return round(1000 * self.now)

    def run(self, seconds, *leaders):
        for _ in range(round(seconds / ASK_SECONDS)):
            self.now += ASK_SECONDS + 0.001
            for leader in leaders:
                leader.store()


class Leader:
    """A partition whose worker has parked all its messages."""

    def __init__(self, group, topic, count=5, weight=15, limit=ONE):
        self.group, self.key, self.count, self.weight = group, ("g", topic, 0), count, weight
        self.take_over()
        for lease in self.take():
            self.settle(lease, Verdict.RELEASE, is_unstarted=True, limit=limit)

    def take_over(self):
        now, loaded = self.group.now, self.group.ask(LoadProgress(self.key, ((0, 0),), self.count))
        self.load, self.step = loaded.load, 0
        self.table = LeaseTable(
            loaded.progress, load=loaded.load, epoch_start=self.count, epoch_began=now, now=now, jitter=float
        )
        self.table.advance(0, self.count)
        self.table.connect("w", (), now)
        self.store()

    def store(self):
        group, table = self.group, self.table
        table.tick(group.now, group.now_ms)
        while (change := table.next_change()) is not None:
            self.step += 1
            request = StoreProgress(self.key, self.load, self.step, change, self.weight)
            reply = group.ask(request)
            assert group.ask(request) == reply
            table.stored(group.now, group.now_ms, *(reply or ()))
            table.tick(group.now, group.now_ms)

    def take(self):
        return self.table.take("w", 100, self.group.now)

    def settle(self, lease, verdict=Verdict.ACK, **facts):
        self.table.settle(
            "w", Settlement(None, lease.ticket, lease.records, verdict, **facts), self.group.now_ms
        )
        self.store()
