"""A machine that counts for each key: the second one that runs on the host, which knows nothing of groups."""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

from millpond.wire.errors import InvalidRequest
from millpond_broker.core.coordination import Decision, EventCodec


class Added(NamedTuple):
    key: str
    amount: int


class Add(NamedTuple):
    key: str
    amount: int = 1


class Read(NamedTuple):
    key: str


class CounterMachine:
    codec = EventCodec({"added": Added})

    def __init__(self):
        self.counts = Counter()

    def decide(self, request, now_ms):
        if isinstance(request, Read):
            return Decision(reply=self.counts[request.key])
        if not request.amount:
            return Decision(reply=InvalidRequest(reason="0 changes nothing"))
        total = self.counts[request.key] + request.amount
        return Decision([Added(*request)], reply=total, effects=[total])

    def apply(self, event):
        self.counts[event.key] += event.amount

    def snapshot(self):
        return iter([Added(*item) for item in self.counts.items()])


class Forget(NamedTuple):
    key: str


class Forgotten(NamedTuple):
    key: str


class NewerCounter(CounterMachine):
    """Of a later version, with another kind of event."""

    codec = EventCodec({"added": Added, "forgotten": Forgotten}, levels={"forgotten": 2})

    def decide(self, request, now_ms):
        if isinstance(request, Forget):
            return Decision([Forgotten(request.key)])
        return super().decide(request, now_ms)

    def apply(self, event):
        if isinstance(event, Forgotten):
            del self.counts[event.key]
        else:
            super().apply(event)
