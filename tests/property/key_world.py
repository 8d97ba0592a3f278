"""Several workers share one partition of an ordered queue, while leaders change and workers die (rule Q7).

Workers do what the SDK does. Some take recalls, some are interrupted instead, some know no order, and one
caller has only receipts. The judge goes by what their handlers begin.
"""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import dataclass, field

from millpond.wire.ranges import Range
from millpond_broker.core.queues import receiving
from millpond_broker.core.queues.administration import retry_now
from millpond_broker.core.queues.lease_table import LeaseTable
from millpond_broker.core.queues.leases import Received, Settlement, Terms, Verdict
from millpond_broker.core.queues.machine import LoadProgress, QueueMachine, StoreProgress
from millpond_broker.core.queues.placement.record_keys import hashed
from millpond_broker.core.queues.progress import Limit
from millpond_broker.core.queues.settings import QueueSettings

KEY = "g", "t", 0
RECORDS = 150
KINDS = (
    Terms(follows_order=True, takes_recalls=True),
    Terms(follows_order=True, takes_recalls=True),
    Terms(follows_order=True),
    Terms(),
)


class Violation(Exception):
    """A promise was broken."""


@dataclass(eq=False)
class Worker:
    name: str
    terms: Terms
    leases: dict = field(default_factory=dict)
    """The lease of each record that it holds."""
    running: set = field(default_factory=set)
    sent: dict = field(default_factory=dict)
    """The outcomes that have no answer yet."""
    again: dict = field(default_factory=dict)
    """The new lease of each record that was redelivered before the answer to its outcome."""
    awaited: set = field(default_factory=set)
    """Records that have failed, and that its other records wait for."""


class World:
    def __init__(self, seed):
        self.random = draw = random.Random(seed)
        order = draw.choice(["key"] * 4 + ["strict"])
        fair = draw.choice(["", "key"]) if order == "key" else ""
        self.settings = QueueSettings(order=order, fair=fair, retries_ms=(1000,) * 99, lease_ms=60_000)
        names = draw.choice([1, 3, 10, 60])
        self.keys = [b"%d" % draw.randrange(names) for _ in range(RECORDS)]
        self.lines = self.keys if order == "key" else [b""] * RECORDS
        self.fails, self.has_tokens = draw.choice([0, 0.03, 0.3]), draw.random() < 0.2
        self.finishes = draw.choice([0.4, 0.9])
        self.now, self.end, self.machine = 100.0, 0, QueueMachine()
        self.workers, self.receipts = [], {}
        self.done = set()
        """The records whose handlers have succeeded."""
        self.last_stored = {}
        """By key, the last record whose acknowledgement a worker knows to be stored."""
        self.counts = Counter()
        self.elect()
        for _ in range(draw.choice([1, 2, 4])):
            self.hire()

    @property
    def now_ms(self):
        return round(1000 * self.now)

    def ask(self, request):
        decision = self.machine.decide(request, self.now_ms)
        for event in decision.events:
            self.machine.apply(event)
        return decision.reply

    # --- the leader -----------------------------------------------------------------------------------

    def elect(self):
        loaded = self.ask(LoadProgress(KEY, ((0, 0),), self.end))
        self.load, self.step, self.change = loaded.load, 0, None
        times = {"epoch_began": self.now, "now": self.now, "now_ms": self.now_ms}
        self.table = LeaseTable(loaded.progress, load=self.load, epoch_start=self.end, jitter=float, **times)
        self.table.follow(self.settings)
        self.table.allow_deferring()
        self.counts["leaders"] += 1
        for worker in self.workers:
            self.connect(worker)

    def lead(self):
        table, span = self.table, range(self.end)
        table.advance(0, self.end)
        table.admit(redriven_only=False)
        table.tick(self.now, self.now_ms)
        while table.records.wanted_key is not None:
            source = table.records.key_source
            keys = self.keys[: self.end] if source == "key" else [None] * self.end
            table.records.take_keys(hashed(span, span, keys, source), self.now, self.now_ms)
        interrupted = table.take_interrupted()
        for worker in self.workers:
            if worker.name in interrupted:
                self.counts["interruptions"] += 1
                self.connect(worker)
        if self.change is None:
            self.change = table.next_change()
        if self.change is not None and self.random.random() < 0.7:
            self.step += 1
            reply = self.ask(StoreProgress(KEY, self.load, self.step, self.change))
            self.change = None
            table.stored(self.now, self.now_ms, *(reply or ()))
            for answer in table.changes.pop_answers():
                answer.caller(answer)

    # --- workers --------------------------------------------------------------------------------------

    def hire(self):
        self.counts["workers"] += 1
        terms = self.random.choice(KINDS)._replace(concurrency=self.random.choice([1, 4]))
        self.workers.append(Worker(f"w{self.counts['workers']}", terms))
        self.connect(self.workers[-1])

    def connect(self, worker):
        """It drops what it has not begun, names the rest, and repeats its outcomes."""
        worker.awaited.clear()
        worker.again.clear()
        worker.leases = {
            at: it for at, it in worker.leases.items() if at in worker.running | worker.sent.keys()
        }
        holds = [(lease.ticket, Range(at, at + 1)) for at, lease in worker.leases.items()]
        self.table.connect(worker.name, holds, self.now, worker.terms)
        for offset, outcome in list(worker.sent.items()):
            self.send(worker, offset, dict(outcome))

    def send(self, worker, offset, outcome):
        worker.sent[offset] = outcome

        def answered(answer):
            if worker.sent.get(offset) is not outcome or worker not in self.workers:
                return
            del worker.sent[offset], worker.leases[offset]
            for recalled in (at for part in answer.recalled for at in range(*part)):
                self.counts["recalls"] += 1
                if recalled in worker.running or recalled in worker.sent:
                    raise Violation(f"record {recalled} is recalled, but has begun")
                worker.leases.pop(recalled, None)
            if outcome["verdict"] is Verdict.ACK:
                self.note_stored(offset, answer)
            elif any(self.lines[at] == self.lines[offset] for at in worker.leases):
                worker.awaited.add(offset)
            if offset in worker.again:
                worker.leases[offset] = worker.again.pop(offset)
                worker.awaited.discard(offset)

        settlement = Settlement(answered, worker.leases[offset].ticket, Range(offset, offset + 1), **outcome)
        self.table.settle(worker.name, settlement, self.now_ms)

    def note_stored(self, offset, answer):
        if not answer.lost:
            self.last_stored[self.lines[offset]] = max(offset, self.last_stored.get(self.lines[offset], 0))

    def outcome_of(self, offset, lease):
        if self.has_tokens and lease.slot is None and offset % 3 == 0:
            return {"verdict": Verdict.RELEASE, "limit": Limit(offset % 2, 100, 50.0), "is_unstarted": True}
        if self.random.random() < self.fails:
            verdict = self.random.choice([Verdict.NACK, Verdict.RELEASE])
            return {"verdict": verdict, "delay_s": self.random.choice([0, 0, 0.5, 4])}
        self.done.add(offset)
        return {"verdict": Verdict.ACK}

    def work(self, worker):
        self.table.renew(worker.name, self.now)
        for lease in self.table.take(worker.name, self.random.randrange(8), self.now):
            for offset in range(*lease.records):
                if offset in worker.leases:
                    worker.again[offset] = lease
                    continue
                worker.leases[offset] = lease
                worker.awaited.discard(offset)
        blocked = set()
        for offset in sorted({*worker.leases, *worker.awaited}):
            if worker.sent.get(offset, {}).get("verdict") is Verdict.ACK:
                continue
            is_waiting = offset in worker.leases and offset not in worker.running | worker.sent.keys()
            if is_waiting and not (worker.terms.follows_order and self.lines[offset] in blocked):
                self.counts["successors"] += any(self.lines[at] == self.lines[offset] for at in worker.sent)
                self.begin(offset)
                worker.running.add(offset)
            if offset in worker.running and self.random.random() < self.finishes:
                worker.running.remove(offset)
                self.send(worker, offset, outcome := self.outcome_of(offset, worker.leases[offset]))
                if outcome["verdict"] is Verdict.ACK:
                    continue
            blocked.add(self.lines[offset])

    def receive(self):
        """A caller without a stream takes some records, and settles those that it has."""

        def take(answer):
            assert isinstance(answer, Received)
            for lease in answer.leases:
                for offset in range(*lease.records):
                    self.counts["receipts"] += 1
                    self.begin(offset)
                    self.receipts[offset] = lease

        for offset, lease in list(self.receipts.items()):
            del self.receipts[offset]
            self.done.add(offset)
            told = lambda answer, offset=offset: self.note_stored(offset, answer)  # noqa: E731 - it is short
            settlement = Settlement(told, lease.ticket, Range(offset, offset + 1), Verdict.ACK)
            receiving.settle(self.table, [settlement], self.now_ms)
        receiving.receive(self.table, take, 3, 30.0, now=self.now, now_ms=self.now_ms, end=self.end)

    # --- the judge ------------------------------------------------------------------------------------

    def begin(self, offset):
        line = self.lines[offset]
        for earlier in range(offset):
            if self.lines[earlier] == line and earlier not in self.done:
                raise Violation(f"record {offset} is begun before {earlier}")
        if self.last_stored.get(line, -1) >= offset:
            raise Violation(f"record {offset} is begun after {self.last_stored[line]} was stored")
        for running in (*self.receipts, *(at for worker in self.workers for at in worker.running)):
            if self.lines[running] == line:
                raise Violation(f"record {offset} is begun beside {running}")

    def fault(self):
        worker = self.random.choice(self.workers)
        match self.random.randrange(60):
            case 0:
                self.elect()
            case 1:
                self.table.disconnect(worker.name, self.now)
                self.workers.remove(worker)
                self.hire()
            case 2 | 4 | 5 | 6:
                self.connect(worker)
            case 3:
                retry_now(self.table, range(self.end), self.now_ms)

    def play(self):
        for step in range(6000):
            self.now += self.random.choice([0.01, 0.05]) if step % 10 or step < 100 else 1.0
            self.end = min(RECORDS, self.end + self.random.choice([0, 0, 1, 20]))
            if step < 200:
                self.fault()
            self.lead()
            for worker in self.random.sample(self.workers, len(self.workers)):
                self.work(worker)
            if self.random.random() < 0.05:
                self.receive()
            if self.table.progress.head == RECORDS:
                if len(self.done) < RECORDS:
                    raise Violation(f"only {len(self.done)} records were handled, and all are settled")
                return self.counts
        raise Violation(f"record {self.table.progress.head} is never settled")
