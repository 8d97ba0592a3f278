"""What a coordinator of work queues stores, and for whom."""

from __future__ import annotations

import pytest

from millpond.wire.errors import NotLeader
from millpond.wire.ranges import Range
from millpond_broker.core.queues.machine import (
    DeleteProgress,
    Loaded,
    LoadProgress,
    QueueMachine,
    StoreProgress,
    divergence_offset,
)
from millpond_broker.core.queues.messages import decode_reply, decode_request, encode_reply, encode_request
from millpond_broker.core.queues.progress import Change, Redelivery

KEY = ("emails", "ab" * 16, 3)


def ask(machine, request):
    assert decode_request(encode_request(request)) == request
    decision = machine.decide(request, 0)
    for event in decision.events:
        machine.apply(machine.codec.decode(machine.codec.encode(event)))
    return decision.reply


CHANGE = Change(
    (Range(0, 3), Range(5, 6)),
    (
        (4, Redelivery(9, 1000, 2, 1, "no")),
        (7, Redelivery(10, 2000, is_out=True)),
        (8, Redelivery(11, is_out=True, transaction=(16, 3))),
    ),
    100,
    reopened=(Range(5, 6),),
    finished=(Range(0, 1),),
    expired=2,
    dead=(("no", 3),),
)


def test_a_leader_gets_what_the_one_before_stored():
    """Rule Q1."""
    machine = QueueMachine()
    first = ask(machine, LoadProgress(KEY, ((1, 0),), 0))
    assert (first.load, first.progress.head) == (1, 0)
    assert ask(machine, StoreProgress(KEY, 1, 1, CHANGE)) is None
    assert ask(machine, StoreProgress(KEY, 1, 1, CHANGE)) is None, "its answer was lost"
    second = ask(machine, LoadProgress(KEY, ((1, 0), (2, 200)), 200))
    assert (second.load, second.progress.head, second.progress.leased_to) == (2, 3, 100)
    assert decode_reply(encode_reply(second)) == second
    assert isinstance(ask(machine, StoreProgress(KEY, 1, 2, CHANGE)), NotLeader)


def test_what_the_log_has_lost_is_forgotten():
    machine = QueueMachine()
    ask(machine, LoadProgress(KEY, ((1, 0),), 0))
    ask(machine, StoreProgress(KEY, 1, 1, CHANGE))
    loaded = ask(machine, LoadProgress(KEY, ((1, 0), (3, 2)), 2))
    assert isinstance(loaded, Loaded)
    assert (loaded.progress.head, loaded.progress.leased_to, loaded.progress.again) == (2, 2, {})


@pytest.mark.parametrize(
    ("before", "now", "log_end", "lost"),
    [
        ((), ((1, 0),), 0, None),
        (((1, 0),), ((1, 0), (2, 50)), 50, 50),
        (((1, 0), (2, 50)), ((1, 0), (3, 50)), 70, 50),
        (((1, 0), (2, 50)), ((1, 0), (3, 40)), 70, 40),
        (((1, 0), (2, 50)), ((1, 0), (3, 60)), 70, 50),
        (((1, 0),), ((4, 90),), 90, 90),
    ],
)
def test_logs_differ_from_where_their_epochs_end(before, now, log_end, lost):
    assert divergence_offset(before, now, log_end) == lost


def test_a_deleted_group_begins_anew_under_a_later_load():
    machine = QueueMachine()
    ask(machine, LoadProgress(KEY, ((1, 0),), 0))
    for event in machine.decide(DeleteProgress(*KEY[:2]), 0).events:
        machine.apply(event)
    assert machine.topics() == set()
    assert ask(machine, LoadProgress(KEY, ((1, 0),), 0)).load == 2


def test_a_leader_that_has_a_successor_cannot_load():
    """Its shorter log would undo what the successor has stored."""
    machine = QueueMachine()
    ask(machine, LoadProgress(KEY, ((1, 0), (2, 50)), 50))
    assert isinstance(ask(machine, LoadProgress(KEY, ((1, 0),), 60)), NotLeader)
