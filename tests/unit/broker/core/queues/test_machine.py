"""What a coordinator of work queues stores, and for whom."""

from __future__ import annotations

from base64 import b64encode

import pytest

from millpond.wire.errors import NotLeader
from millpond.wire.ranges import Range
from millpond_broker.core.queues.deferred import store
from millpond_broker.core.queues.deferred.page import Note, Page
from millpond_broker.core.queues.lease_table import LeaseTable
from millpond_broker.core.queues.machine import (
    DeleteProgress,
    Loaded,
    LoadProgress,
    QueueMachine,
    ReadProgress,
    StoreProgress,
    divergence_offset,
)
from millpond_broker.core.queues.messages import (
    decode_reply,
    decode_request,
    encode_reply,
    encode_request,
)
from millpond_broker.core.queues.pending_changes import TICKETS_OF_LOAD
from millpond_broker.core.queues.progress import Change, Redelivery
from millpond_broker.core.storage.leader_epochs import History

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
    assert (loaded.progress.head, loaded.progress.leased_to, loaded.progress.redeliveries) == (2, 2, {})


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


# --- lost records -----------------------------------------------------------------------------------------

BEFORE_THE_LOSS = History(((0, 0),), 100)
AFTER_THE_LOSS = History(((0, 0), (1, 80)), 120)
AFTER_A_FAIL_OVER = History(((0, 0), (1, 80), (2, 120)), 120)


def load_with_truncations(machine, history):
    reply = ask(machine, LoadProgress(KEY, *history, wants_truncations=True))
    assert decode_reply(encode_reply(reply)) == reply
    return reply


@pytest.mark.parametrize(
    "change",
    [
        Change((Range(0, 100),), leased_to=100),
        Change((Range(90, 95),), leased_to=10),
        Change(redeliveries=((90, Redelivery(0, is_cancelled=True)),), leased_to=10),
    ],
    ids=["leased", "settled without a lease", "cancelled without a lease"],
)
def test_neither_a_read_nor_a_load_has_anything_of_lost_records(change):
    machine = QueueMachine()
    ask(machine, StoreProgress(KEY, load_with_truncations(machine, BEFORE_THE_LOSS).load, 1, change))
    read = ask(machine, ReadProgress(KEY, history=AFTER_THE_LOSS)).progress
    assert read.count_unsettled(80, 120) == 40
    assert not read.redeliveries
    assert load_with_truncations(machine, AFTER_THE_LOSS).progress == read
    with pytest.raises(NotLeader):
        raise ask(machine, ReadProgress(KEY, history=BEFORE_THE_LOSS))


def test_the_holder_of_a_lost_record_does_not_get_the_new_one_after_another_fail_over():
    machine = QueueMachine()
    first = load_with_truncations(machine, BEFORE_THE_LOSS).load
    ask(machine, StoreProgress(KEY, first, 1, Change(leased_to=100)))
    ask(
        machine,
        StoreProgress(KEY, load_with_truncations(machine, AFTER_THE_LOSS).load, 1, Change(leased_to=200)),
    )
    successor = QueueMachine()
    for event in machine.snapshot():
        successor.apply(event)
    loaded = load_with_truncations(successor, AFTER_A_FAIL_OVER)
    table = LeaseTable(
        loaded.progress,
        load=loaded.load,
        epoch_start=120,
        epoch_began=0,
        now=0,
        jitter=float,
        truncations=loaded.truncations,
    )
    ticket = first * TICKETS_OF_LOAD + 1
    table.connect("slow", [(ticket, Range(78, 90))], 0)
    assert [*table.workers["slow"].held[ticket].left] == [Range(78, 80)]


def test_a_snapshot_between_the_pieces_of_a_restored_page_loses_none(monkeypatch):
    monkeypatch.setattr(store, "PIECE_BYTES", 10)
    page = Page()
    page.insert(0, 3, 1000, 0, Note())
    source = store.DeferredMessages()
    source.put(store.Piece(0, True, True, b64encode(page.pack()).decode()))
    machine = QueueMachine()
    ask(machine, LoadProgress(KEY, ((1, 0),), 3))
    ask(machine, StoreProgress(KEY, 1, 1, Change((Range(0, 3),), leased_to=3)))
    for step, piece in enumerate(source.pieces(), 2):
        assert ask(machine, StoreProgress(KEY, 1, step, Change(pages=(piece,)))) is None
        events, machine = machine.snapshot(), QueueMachine()
        for event in events:
            machine.apply(event)
    loaded = ask(machine, LoadProgress(KEY, ((1, 0),), 3))
    assert list(loaded.progress.deferred.pieces()) == list(source.pieces())
