"""A partition with keyed messages, its coordinator, and one worker."""

from __future__ import annotations

from millpond.wire.ranges import Range
from millpond_broker.core.coordination import load, slices
from millpond_broker.core.queues import messages
from millpond_broker.core.queues.administration import describe, list_records
from millpond_broker.core.queues.lease_table import LeaseTable
from millpond_broker.core.queues.leases import Settlement, Terms, Verdict
from millpond_broker.core.queues.machine import LoadProgress, QueueMachine, StoreProgress
from millpond_broker.core.queues.placement.record_keys import ONE_KEY, hashed

KEY = "g", "t", 0
HOUR = 3600.0
ACK = {"verdict": Verdict.ACK}


class Queue:
    """A partition with these keys, its coordinator, and one worker that keeps the order of what it has."""

    def __init__(self, keys, size_bytes=0, **terms):
        self.keys, self.size_bytes = [key.encode() for key in keys], size_bytes
        self.terms = Terms(retries_s=[1.0] * 99, follows_order=True, takes_recalls=True)._replace(**terms)
        self.now, self.machine, self.begun, self.done = 100.0, QueueMachine(), [], []
        self.take_over()

    @property
    def now_ms(self):
        return round(1000 * self.now)

    def ask(self, request):
        decision = self.machine.decide(messages.decode_request(messages.encode_request(request)), self.now_ms)
        for event in decision.events:
            self.machine.apply(event)
        return messages.decode_reply(messages.encode_reply(decision.reply))

    def take_over(self):
        """Replace the coordinator and the leader."""
        records, self.machine = [it for part in slices(self.machine) for it in part], QueueMachine()
        load(self.machine, records)
        loaded, now = self.ask(LoadProgress(KEY, ((0, 0),), len(self.keys))), self.now
        self.load, self.step = loaded.load, 0
        self.table = LeaseTable(
            loaded.progress,
            load=self.load,
            epoch_start=len(self.keys),
            epoch_began=now,
            now=now,
            jitter=float,
            is_quiet=True,
        )
        self.table.allow_deferring()
        self.deferred = loaded.progress.deferred
        self.connect()

    def connect(self):
        self.held, self.failed = {}, set()
        self.table.take_interrupted()
        self.table.connect("w", (), self.now, self.terms)

    def lead(self):
        table, span = self.table, range(len(self.keys))
        table.advance(0, len(span))
        table.renew("w", self.now)
        table.tick(self.now, self.now_ms)
        while table.records.wanted_key is not None:
            source = table.records.key_source
            keys = hashed(
                span, span, [None] * len(span) if source == ONE_KEY else self.keys, source, self.size_bytes
            )
            table.records.take_keys(keys, self.now, self.now_ms)
        if table._interrupted:
            self.connect()

    def store(self):
        if (step := self.table.next_change()) is not None:
            self.step += 1
            reply = self.ask(StoreProgress(KEY, self.load, self.step, step))
            self.table.stored(self.now, self.now_ms, *(reply or ()))
        for answer in self.table.changes.pop_answers():
            for part in getattr(answer, "recalled", ()):
                for offset in range(*part):
                    self.held.pop(offset, None)
            if isinstance(answer.caller, int) and (
                self.terms.takes_recalls or not self._has_behind(answer.caller)
            ):
                self.failed.discard(answer.caller)

    def _has_behind(self, offset):
        """A worker that takes no recalls lets these wait for the failed message."""
        return any(self.line(it) == self.line(offset) for it in self.held)

    def line(self, offset):
        if self.terms.is_keyless_free and self.keys[offset] is None:
            return offset
        return {"none": offset, "key": self.keys[offset], "strict": 0}[self.terms.order]

    def work(self, handle, credit):
        for lease in self.table.take("w", credit, self.now):
            for offset in range(*lease.records):
                assert offset not in self.held
                self.held[offset] = lease
                self.failed.discard(offset)
        busy = set()
        for offset in sorted({*self.held, *self.failed}):
            lease = self.held.get(offset)
            if self.line(offset) not in busy and lease and (outcome := handle(offset, lease)):
                del self.held[offset]
                self.begun.append(offset)
                (self.done.append if outcome is ACK else self.failed.add)(offset)
                self.table.settle(
                    "w", Settlement(offset, lease.ticket, Range(offset, offset + 1), **outcome), self.now_ms
                )
            busy.add(self.line(offset))

    def run(self, handle=lambda *_: ACK, steps=400, credit=5):
        for _ in range(steps):
            self.now += 0.05
            self.lead()
            self.work(handle, credit)
            self.store()

    def counts(self):
        return describe(self.table, self.now_ms)[:3]

    def listed(self, state, **more):
        return [each.offset for each in list_records(self.table, state, self.now_ms, 0, 1000, **more)]
