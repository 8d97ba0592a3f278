"""A lease table whose changes are stored at once."""

from __future__ import annotations

from millpond_broker.core.queues.lease_table import LeaseTable
from millpond_broker.core.queues.leases import Settlement, Terms, Verdict
from millpond_broker.core.queues.progress import Progress

MS = 1_700_000_000_000


class Queue:
    """A delivery whose changes are stored at once."""

    def __init__(self, messages: int = 100, **options) -> None:
        self.table = LeaseTable(
            Progress(), load=1, epoch_start=0, epoch_began=0.0, now=0.0, jitter=lambda: 0.5, **options
        )
        self.table.advance(0, messages)
        self.now = 0.0
        self.progress = self.table.progress

    def connect(self, worker="a", holds=(), begin=None, redriven_only=False, **terms):
        terms = Terms(**terms)
        self.table.connect(worker, holds, self.now, terms, begin=begin, redriven_only=redriven_only)
        self.store()

    def store(self):
        self.table.tick(self.now, MS + round(self.now * 1000))
        while self.table.next_change() is not None:
            self.table.stored(self.now, MS + round(self.now * 1000))
        answers = list(self.table.changes.answers)
        self.table.changes.answers.clear()
        return answers

    def take(self, worker="a", messages=1):
        return self.table.take(worker, messages, self.now)

    def settle(self, lease, verdict=Verdict.ACK, worker="a", **facts):
        settlement = Settlement(None, lease.ticket, lease.records, verdict, **facts)
        self.table.settle(worker, settlement, MS + round(self.now * 1000))
        return self.store()
