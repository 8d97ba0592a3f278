"""Rules H9 and C3: what coordinators store about their leader epochs, and how they count on from that."""

from millpond.wire.errors import TransactionAborted
from millpond_broker.core.leadership import Leadership
from millpond_broker.core.schemas.events import IdReached
from millpond_broker.core.schemas.machine import IDS_SKIPPED, SKIPPED_ID_MAX, Register, SchemaMachine
from millpond_broker.core.schemas.state import Schema
from millpond_broker.core.transactions import requests as r
from millpond_broker.core.transactions.machine import TransactionMachine
from millpond_broker.core.transactions.state import Part


def ask(machine, request):
    decision = machine.decide(request, 0)
    for event in decision.events:
        machine.apply(event)
    return decision.reply


def successor(machine, leadership):
    """The coordinator that loads a snapshot of this one."""
    loaded = type(machine)(leadership=lambda: leadership)
    for event in machine.snapshot():
        loaded.apply(loaded.codec.decode(machine.codec.encode(event)))
    return loaded


def register(machine, text):
    return ask(machine, Register(text, Schema("AVRO", text), machine.state.basis(text))).id


def test_a_fail_over_changes_the_producer_id_only_for_a_new_claim():
    first = TransactionMachine(leadership=lambda: Leadership(epoch=3, loss_epoch=3))
    transaction = ask(first, r.Take("billing", "one", 60_000, 16))
    second = successor(first, Leadership(epoch=4, loss_epoch=3))
    assert ask(second, r.End("billing", "one", transaction, True, 32)) == (16, 1)
    assert ask(second, r.Take("billing", "two", 60_000, 48)) == (48, 0)
    assert ask(second, r.Take("billing", "three", 60_000, 64)) == (48, 1)


def test_an_election_in_doubt_still_counts_after_a_later_fail_over():
    first = TransactionMachine()
    transaction = ask(first, r.Take("billing", "one", 60_000, 16))
    later = successor(first, Leadership(epoch=2, loss_epoch=1))
    assert isinstance(ask(later, r.End("billing", "one", transaction, True, 32)), TransactionAborted)


def test_a_snapshot_keeps_the_epochs_of_partitions_also_beside_some_without():
    leaderships = {1: Leadership(epoch=5)}
    first = TransactionMachine(leadership_of=lambda _topic_id, number: leaderships.get(number))
    identity = ask(first, r.Delegate("billing", 60_000, 16))
    ask(first, r.Add("billing", identity, "", (Part("aa", (0, 1)),)))
    contents = successor(first, Leadership()).state.holders["billing"].contents
    assert sorted(contents.parts[0].partitions) == [0, 1]
    assert contents.relies_on == (("aa", 1, 5),)


def test_schema_ids_skip_once_for_an_election_in_doubt():
    first = SchemaMachine(lambda: Leadership(epoch=1, loss_epoch=1))
    skipped_to = register(first, "a")
    assert register(successor(first, Leadership(epoch=2, loss_epoch=1)), "b") == skipped_to + 1


def test_a_skip_of_schema_ids_passes_one_that_was_lost():
    kept = SchemaMachine()
    register(kept, "a")
    lost = register(successor(kept, Leadership(epoch=1, loss_epoch=1)), "b")
    assert register(successor(kept, Leadership(epoch=2, loss_epoch=2)), "c") > lost


def test_schema_ids_still_skip_after_a_great_many_epochs():
    machine = SchemaMachine(lambda: Leadership(epoch=20_000, loss_epoch=20_000))
    assert register(machine, "a") == IDS_SKIPPED + 1


def test_skips_do_not_use_up_the_schema_ids():
    machine = SchemaMachine(lambda: Leadership(epoch=1, loss_epoch=1))
    machine.apply(IdReached(SKIPPED_ID_MAX))
    assert register(machine, "a") == SKIPPED_ID_MAX + 1
