"""State machines and their host: rules H2 to H5 and H7, shown with a machine that counts for each key."""

from __future__ import annotations

from typing import NamedTuple

import pytest

from millpond.wire.errors import BrokerNotReady, InvalidRequest, NotLeader, UnsupportedFormat
from millpond.wire.feature_levels import FEATURE_LEVEL
from millpond_broker.core.coordination import (
    SNAPSHOT_AFTER_BYTES,
    Coordinator,
    CoordinatorCall,
    Decision,
    EventCodec,
    is_snapshot_due,
    load,
    slices,
)
from tests.unit.broker.coordinators import counter
from tests.unit.broker.coordinators.counter import Forget, Forgotten, NewerCounter


class Added(NamedTuple):
    key: str
    amount: int
    tags: tuple[str, ...] = ()


class Removed(NamedTuple):
    key: str


class Add(NamedTuple):
    key: str
    amount: int = 1


class Read(NamedTuple):
    key: str


class Counter:
    """The second machine that runs on the port."""

    codec = EventCodec({"added": Added, "removed": Removed})

    def __init__(self):
        self.counts = {}

    def decide(self, request, now_ms):
        match request:
            case Read(key):
                return Decision(reply=self.counts.get(key, 0))
            case Add(amount=0):
                return Decision(reply=InvalidRequest(reason="0 changes nothing"))
            case Add(key, amount):
                total = self.counts.get(key, 0) + amount
                events = [Added(key, amount)] if total else [Removed(key)]
                return Decision(events, reply=total, effects=[f"{key} changed at {now_ms}"])

    def apply(self, event):
        match event:
            case Added():
                self.counts[event.key] = self.counts.get(event.key, 0) + event.amount
            case Removed():
                del self.counts[event.key]

    def snapshot(self):
        return (Added(key, count) for key, count in list(self.counts.items()))


class Log:
    """The internal partition. Each append is one batch."""

    def __init__(self):
        self.batches = []
        self.refusal = None

    @property
    def end(self):
        return sum(map(len, self.batches))

    def append(self, records):
        if self.refusal is not None:
            raise self.refusal
        if records:
            self.batches.append(records)
        return self.end

    def records(self):
        return [record for batch in self.batches for record in batch]


def served(*requests):
    log, machine = Log(), Counter()
    coordinator = Coordinator(machine, log.append, lambda: FEATURE_LEVEL)
    for request in requests:
        coordinator.serve([CoordinatorCall("before", request)], 0)
    coordinator.committed(log.end)
    return log, machine, coordinator


def test_loading_applies_what_serving_applied():
    """Rule H2."""
    log, machine, _ = served(Add("a"), Add("b", 5), Add("a", 2), Add("b", -5))
    loaded = Counter()
    load(loaded, log.records())
    assert loaded.counts == machine.counts == {"a": 3}


def test_events_are_the_same_after_encoding():
    """Rule H2."""
    event = Added("é\n\ud800", 1 << 62, ("x", "y"))
    assert Counter.codec.decode(Counter.codec.encode(event)) == event


def test_an_event_may_lack_fields_that_were_added_later():
    """Rule H2."""
    assert Counter.codec.decode(b'[1,"added","a",1]') == Added("a", 1, ())


@pytest.mark.parametrize(
    "data",
    [
        b'[1,"multiplied","a",2]',
        b'[2,"added","a",1]',
        b'[1,"added","a",1,[],"a field of a later version"]',
        b'[1,["added"],"a",1]',
        b"[]",
        b"7",
        b"\xff\x00",
        b"",
    ],
)
def test_an_event_that_this_version_does_not_support_stops_the_load(data):
    """Rule H2."""
    loaded = Counter()
    with pytest.raises(UnsupportedFormat):
        load(loaded, [data, Counter.codec.encode(Added("a", 1))])
    assert not loaded.counts


def test_a_refused_append_leaves_the_state_as_it_was():
    """Rule H3."""
    log, machine, coordinator = served(Add("a"))
    log.refusal = NotLeader(topic="__counters", partition=0)
    with pytest.raises(NotLeader):
        coordinator.serve([CoordinatorCall("caller", Add("a"))], 0)
    assert machine.counts == {"a": 1}
    assert not coordinator.committed(1 << 60)


def test_the_events_of_one_step_are_one_batch():
    """Rule H3."""
    log, _, coordinator = served()
    coordinator.serve([CoordinatorCall(1, Add("a")), CoordinatorCall(2, Add("b"))], 0)
    assert [len(batch) for batch in log.batches] == [2]
    assert [(answer.caller, answer.reply) for answer in coordinator.committed(2)] == [(1, 1), (2, 1)]


def test_replies_and_effects_wait_for_the_high_watermark():
    """Rule H4."""
    _, _, coordinator = served(Add("a"))
    coordinator.serve([CoordinatorCall("caller", Add("a"))], 7)
    assert not coordinator.committed(1)
    (answer,) = coordinator.committed(2)
    assert answer == ("caller", 2, ["a changed at 7"])
    assert not coordinator.committed(2), "an answer leaves once"


def test_a_read_waits_for_the_events_that_it_saw():
    """Rule H4: also when it made none, and when its reply is an error."""
    log, _, coordinator = served()
    coordinator.serve([CoordinatorCall("writer", Add("a"))], 0)
    coordinator.serve([CoordinatorCall("reader", Read("a"))], 0)
    coordinator.serve([CoordinatorCall("refused", Add("a", 0))], 0)
    assert log.end == 1
    assert not coordinator.committed(0)
    assert [answer.caller for answer in coordinator.committed(1)] == ["writer", "reader", "refused"]


def test_calls_that_wait_at_the_end_of_an_epoch_have_an_unknown_outcome():
    """Rule H5."""
    _, _, coordinator = served()
    coordinator.serve([CoordinatorCall("one", Add("a"))], 0)
    coordinator.serve([CoordinatorCall("two", Read("a"))], 0)
    assert coordinator.lost() == ["one", "two"]
    assert not coordinator.committed(1)


def test_a_snapshot_is_of_one_instant_although_it_is_written_in_slices():
    """Rule H7."""
    _, machine, coordinator = served(*(Add(f"key {number}", number + 1) for number in range(100)))
    before = dict(machine.counts)
    snapshot = slices(machine, bytes_max=500)
    coordinator.serve([CoordinatorCall("caller", Add("key 99", -100))], 0)
    first = next(snapshot)
    coordinator.serve([CoordinatorCall("caller", Add("key 50"))], 0)
    rest = list(snapshot)
    assert len(rest) > 3
    assert all(sum(map(len, records)) < 550 for records in (first, *rest))
    loaded = Counter()
    for records in (first, *rest):
        load(loaded, records)
    assert loaded.counts == before


def test_a_snapshot_is_due_once_events_outweigh_the_last_one_twice():
    """Rule H7."""
    assert not is_snapshot_due(SNAPSHOT_AFTER_BYTES, 0)
    assert is_snapshot_due(SNAPSHOT_AFTER_BYTES + 1, 0)
    assert not is_snapshot_due(20 << 20, 10 << 20)
    assert is_snapshot_due((20 << 20) + 1, 10 << 20)


def test_an_event_of_a_new_kind_waits_until_all_brokers_know_it():
    """Rule H2: one that does not know it may lead next."""
    level, log, machine = 2, Log(), NewerCounter()
    coordinator = Coordinator(machine, log.append, lambda: level)
    machine.codec = EventCodec({"added": counter.Added, "forgotten": Forgotten}, levels={"forgotten": 3})
    coordinator.serve([CoordinatorCall(None, counter.Add("a"))], 0)
    coordinator.serve([CoordinatorCall(None, Forget("a"))], 0)
    refused = coordinator.committed(log.end)[-1].reply
    assert isinstance(refused, BrokerNotReady)
    assert refused.retriable
    assert (len(log.batches), machine.counts) == (1, {"a": 1})
    level = 3
    coordinator.serve([CoordinatorCall(None, Forget("a"))], 0)
    assert (len(log.batches), machine.counts) == (2, {})


def test_a_field_needs_its_level_also_if_no_kind_needs_one():
    codec = EventCodec({"added": Added}, level_of_fields=lambda event: 3 if event.tags else 0)
    assert codec.level_of([Added("a", 1)]) == 0
    assert codec.level_of([Added("a", 1), Added("a", 1, ("new",))]) == 3


def test_a_field_that_has_its_default_is_not_stored():
    """So that older versions can load events whose kind has gained a field, as long as nothing uses it."""
    older = EventCodec({"removed": Removed})
    newer = EventCodec({"removed": RemovedWithReason})
    assert older.decode(newer.encode(RemovedWithReason("a"))) == Removed("a")
    assert newer.decode(newer.encode(RemovedWithReason("a", "b"))) == RemovedWithReason("a", "b")
    with pytest.raises(UnsupportedFormat):
        older.decode(newer.encode(RemovedWithReason("a", "b")))


class RemovedWithReason(NamedTuple):
    key: str
    reason: str = ""
