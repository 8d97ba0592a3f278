"""A work queue in a world where leaders change, streams break, workers die and answers are lost.

One partition, its leaders (the one before may go on for a while), the coordinator that stores what they say,
and workers that do what the SDK does: they come back and name what they hold, and repeat outcomes that were
not answered. The judge goes by what workers get and are told.
"""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import dataclass, field

from millpond.wire.errors import MillpondError
from millpond.wire.ranges import Range
from millpond_broker.core.coordination import load, slices
from millpond_broker.core.queues import receiving
from millpond_broker.core.queues.administration import change
from millpond_broker.core.queues.lease_table import AWAY_SECONDS, LEADER_LEASE_SECONDS, LeaseTable
from millpond_broker.core.queues.leases import Changed, Settlement, Terms, Verdict
from millpond_broker.core.queues.machine import LoadProgress, QueueMachine, StoreProgress

KEY = ("emails", "ab" * 16, 0)
STEP_SECONDS = 0.5
RECORDS = 120
RECEIPT_SECONDS = 8.0
QUIET_STEPS_MAX = 4000
MS = 1_700_000_000_000


class Violation(Exception):
    """A promise was broken."""


@dataclass(eq=False)
class Work:
    """A record in the hands of a worker."""

    ticket: int
    until: float
    outcome: Verdict | None = None
    """It was sent, and is sent again until it is answered."""


@dataclass(eq=False)
class Worker:
    name: str
    leader: Leader | None = None
    in_touch_at: float = 0.0
    work: dict[int, Work] = field(default_factory=dict)
    is_cut: bool = False


@dataclass(eq=False)
class Leader:
    epoch: int
    load: int
    table: LeaseTable
    serves_until: float = float("inf")
    step: int = 0
    change: object = None


@dataclass(eq=False)
class Receipt:
    """A record in the hands of somebody without a stream."""

    ticket: int
    decides_at: float
    deadline: float
    outcome: Verdict | None = None


class World:
    """`calm`: no worker is lost, and streams come back at once."""

    def __init__(self, seed: int, *, calm: bool = False) -> None:
        self.random = random.Random(seed)
        self.out = {}
        """Records that were handed out with a receipt."""
        self.received = 0
        self.calm = calm
        self.now = 100.0
        self.end = 0
        self.epochs = []
        self.machine, self.events = QueueMachine(), []
        self.leader = None
        self.before = None
        self.workers = [Worker(f"w{number}") for number in range(3)]
        self.done = set()
        """Acknowledged, and the worker knows it."""
        self.handled = set()
        """A worker has said that it is done with these."""
        self.letters, self.sequences = Counter(), {}
        """Dead letters in their topic, and the next sequence of each producer id."""
        self.batches = set()
        """Producer id, first and last sequence."""
        self.purged, self.maybe_purged, self.reopened, self.owed = set(), set(), set(), set()
        """By administrators, and what they have opened again and nobody has done since."""
        self.leased = Counter()
        self.failures = Counter()

    # --- the coordinator ------------------------------------------------------------------------------

    def ask(self, request):
        decision = self.machine.decide(request, 0)
        codec = self.machine.codec
        for event in decision.events:
            self.events.append(codec.encode(event))
            self.machine.apply(codec.decode(self.events[-1]))
        if self.random.random() < 0.05:  # another broker coordinates
            if self.random.random() < 0.5:
                self.events = [record for part in slices(self.machine, 100) for record in part]
            self.machine = QueueMachine()
            load(self.machine, self.events)
        if isinstance(decision.reply, MillpondError):
            raise decision.reply
        return decision.reply

    def head(self):
        return self.machine._stored[KEY].progress.head

    # --- leaders --------------------------------------------------------------------------------------

    def elect(self):
        if self.leader is not None:
            self.before = self.leader
            self.before.serves_until = self.now + self.random.uniform(0, LEADER_LEASE_SECONDS - STEP_SECONDS)
        epoch = len(self.epochs) + 1
        self.epochs.append((epoch, self.end))
        loaded = self.ask(LoadProgress(KEY, tuple(self.epochs), self.end))
        table = LeaseTable(
            loaded.progress,
            load=loaded.load,
            epoch_start=self.end,
            epoch_began=self.now,
            now=self.now,
            jitter=lambda: 0.5,
            now_ms=self.now_ms,
        )
        self.leader = Leader(epoch, loaded.load, table)

    @property
    def now_ms(self):
        return MS + round(self.now * 1000)

    def serving(self):
        return [leader for leader in (self.before, self.leader) if leader and leader.serves_until > self.now]

    def lead(self, leader):
        table, now_ms = leader.table, MS + round(self.now * 1000)
        table.advance(0, self.end if leader is self.leader else self.epochs[leader.epoch][1])
        table.tick(self.now, now_ms)
        self.produce(table)
        if leader.change is None:
            leader.change = table.next_change()
            leader.step += leader.change is not None
        if leader.change is None or self.random.random() < 0.2:
            return  # nothing to store, or the coordinator cannot be reached
        try:
            self.ask(StoreProgress(KEY, leader.load, leader.step, leader.change))
        except MillpondError:
            return  # another leader has loaded
        if self.random.random() < 0.2:
            return  # the answer was lost
        leader.change = None
        table.stored(self.now, now_ms)
        while table.changes.answers:
            self.settled(table.changes.answers.popleft())

    def produce(self, table):
        """Produce a dead letter, as an idempotent producer does."""
        letters = table.letters
        found = letters.next()
        if not found or self.random.random() < 0.2:
            return
        if letters.producer is None:
            letters.set_producer_id(len(self.sequences))
            self.sequences[len(self.sequences)] = 0
            return
        producer_id, first, _ = letters.producer
        batch = first, first + len(found) - 1
        if first == self.sequences.setdefault(producer_id, 0):
            self.sequences[producer_id] += len(found)
            self.batches.add((producer_id, *batch))
            self.letters.update(offset for offset, _ in found)
        elif (producer_id, *batch) not in self.batches:
            raise Violation(f"letters {found} would be taken for others")
        if self.random.random() < 0.8:  # or the answer was lost
            letters.produced(found, len(letters.after(found, self.random.randrange(4))))

    # --- workers --------------------------------------------------------------------------------------

    def administrate(self):
        """Settle some records, or open them again. One change is awaited before the next one."""
        changes = self.leader.table.changes
        if any(isinstance(answer, Changed) for step in changes.unstored_steps() for answer in step.answers):
            return
        start = self.random.randrange(RECORDS)
        end = min(self.leader.table.high_watermark, start + self.random.randrange(1, 20))
        records = Range(start, max(start, end))
        if self.random.random() < 0.5:
            self.maybe_purged |= set(range(*records))
            self.out = {offset: receipt for offset, receipt in self.out.items() if offset not in records}
            self.owed -= self.maybe_purged
            purged = set(range(*records))
            caller = lambda _answer: self.purged.update(purged)  # noqa: E731 - it is short
            change(self.leader.table, caller, [records], [], self.now)
        else:
            done = self.done & set(range(*records))
            self.done -= done
            self.reopened |= set(range(*records))
            self.purged -= set(range(*records))
            self.maybe_purged -= done

            def opened(_answer):
                self.owed |= done - self.maybe_purged

            change(self.leader.table, opened, [], [records], self.now)

    def is_done(self, offset, answer):
        """An acknowledgement is durable. It may be one from before the record was opened again."""
        if not answer.unknown or offset not in self.reopened:
            self.done.add(offset)

    # --- receipts -------------------------------------------------------------------------------------

    def receive(self):
        """Somebody without a stream takes some records, or settles those that it has."""
        leader = self.random.choice(self.serving())
        deadline = self.now + RECEIPT_SECONDS

        def take(answer):
            for lease in answer.leases:
                for offset in range(*lease.records):
                    self.received += 1
                    self.check(offset, leader)
                    self.out[offset] = Receipt(lease.ticket, self.now + self.random.uniform(0, 6), deadline)

        if self.random.random() < 0.3:
            times = {"now": self.now, "now_ms": self.now_ms}
            receiving.receive(
                leader.table, take, self.random.randrange(1, 4), RECEIPT_SECONDS, end=RECORDS, **times
            )
        for offset, receipt in list(self.out.items()):
            if receipt.outcome is None and self.now >= receipt.deadline:
                del self.out[offset]
            elif self.now >= receipt.decides_at:
                self.tell(leader.table, offset, receipt)

    def tell(self, table, offset, receipt):
        if receipt.outcome is None:
            receipt.outcome = self.random.choice([Verdict.ACK, Verdict.ACK, Verdict.NACK])
            if receipt.outcome is Verdict.ACK:
                self.handled.add(offset)

        def told(answer):
            if self.out.get(offset) is not receipt:
                return
            del self.out[offset]
            if receipt.outcome is Verdict.ACK and not answer.lost:
                self.is_done(offset, answer)
            elif receipt.outcome is Verdict.ACK and self.now < receipt.deadline:
                raise Violation(f"the receipt of record {offset} was void before its time")

        settlement = Settlement(told, receipt.ticket, Range(offset, offset + 1), receipt.outcome)
        receiving.settle(table, [settlement], self.now_ms)

    # --- workers --------------------------------------------------------------------------------------

    def settled(self, answer):
        if callable(answer.caller):
            answer.caller(answer)
            return
        worker, offset, sent = answer.caller
        if worker.work.get(offset) is sent:  # and not another lease of the record
            del worker.work[offset]
            if sent.outcome is Verdict.ACK and not answer.lost:
                self.is_done(offset, answer)

    def act(self, worker):
        if worker.is_cut:
            return
        serving = self.serving()
        if worker.leader not in serving:
            worker.leader = self.random.choice(serving)
            terms = Terms(retries_s=(1.0, 5.0))
            holds = [(work.ticket, Range(offset, offset + 1)) for offset, work in worker.work.items()]
            worker.leader.table.connect(worker.name, holds, self.now, terms)
            for work in worker.work.values():
                work.until = min(work.until, self.now)  # what was sent without an answer is sent again
        worker.in_touch_at = self.now
        table = worker.leader.table
        table.renew(worker.name, self.now)
        for offset, work in list(worker.work.items()):
            if work.until > self.now:
                continue
            if work.outcome is None:
                fails = not self.calm and self.random.random() < 0.2
                work.outcome = Verdict.NACK if fails else Verdict.ACK
                self.failures[offset] += fails
                if not fails:
                    self.handled.add(offset)
            work.until = float("inf")
            caller = (worker, offset, work)
            settlement = Settlement(caller, work.ticket, Range(offset, offset + 1), work.outcome)
            table.settle(worker.name, settlement, MS + round(self.now * 1000))
        for lease in table.take(worker.name, self.random.randrange(0, 6), self.now):
            for offset in range(*lease.records):
                self.got(worker, offset, lease)

    def got(self, worker, offset, lease):
        self.leased[offset] += 1
        self.check(offset, worker.leader, worker)
        until = self.now + self.random.uniform(0, 3)
        worker.work[offset] = Work(lease.ticket, until)

    def check(self, offset, leader, worker=None):
        """Somebody gets this record."""
        if offset in self.done:
            raise Violation(f"record {offset} was acknowledged and came again")
        if offset in self.purged and leader is self.leader:  # the one before knows nothing of it
            raise Violation(f"record {offset} was purged and came again")
        self.owed.discard(offset)
        for other in self.workers:
            if offset in other.work and other is not worker and other.work[offset].outcome is None:
                away = self.now - other.in_touch_at
                if away < AWAY_SECONDS:
                    raise Violation(f"record {offset} is in work by two, one away for {away} s")
        receipt = self.out.get(offset)
        if receipt is not None and receipt.outcome is None and self.now < receipt.deadline:
            raise Violation(f"record {offset} is in work by two, one with a receipt")

    # --- faults ---------------------------------------------------------------------------------------

    def fault(self):
        if self.random.random() < 0.02:
            self.elect()
        if self.calm:
            return
        if self.random.random() < 0.05:
            self.administrate()
        worker = self.random.choice(self.workers)
        match self.random.randrange(40):
            case 0:  # it dies; another one starts
                if worker.leader is not None:
                    worker.leader.table.disconnect(worker.name, self.now)
                self.workers[self.workers.index(worker)] = Worker(f"{worker.name}+")
            case 1 | 2:
                worker.is_cut = not worker.is_cut
                if worker.leader is not None:
                    worker.leader.table.disconnect(worker.name, self.now)
                    worker.leader = None

    def step(self, *, with_faults):
        self.now += STEP_SECONDS
        if with_faults:
            self.fault()
            self.end = min(RECORDS, self.end + self.random.randrange(0, 4))
        for leader in self.serving():
            self.lead(leader)
        for worker in self.workers:
            self.act(worker)
        if not self.calm:
            self.receive()


def run(seed, **kind):
    """A run of the world. Raises Violation."""
    world = World(seed, **kind)
    world.elect()
    for _ in range(200):
        world.step(with_faults=True)
    for worker in world.workers:
        worker.is_cut = False
    world.end = RECORDS
    for _ in range(QUIET_STEPS_MAX):
        world.step(with_faults=False)
        if world.head() == RECORDS:
            if len(world.handled | set(world.letters) | world.maybe_purged) < RECORDS:
                raise Violation(f"only {len(world.handled)} records were handled, and all are settled")
            if world.owed:
                raise Violation(f"records were opened again and never came: {world.owed}")
            twice = {offset for offset, times in world.letters.items() if times > 1} - world.reopened
            if twice:
                raise Violation(f"dead letters were produced twice: {twice}")
            return world
    raise Violation(f"record {world.head()} is never settled")
