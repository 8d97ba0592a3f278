"""Rule 26: what the coordinator decides for delegated producers, beside other kinds of holders."""

import pytest

from millpond.wire.errors import Forbidden, OutOfOrderSequence, ProducerFenced, TransactionAborted
from millpond.wire.records.batch import Producer, encode_batch
from millpond_broker.core.storage.producer_state import Producers
from millpond_broker.core.transactions import requests as r
from millpond_broker.core.transactions.log import Transaction, marker
from millpond_broker.core.transactions.machine import TransactionMachine
from millpond_broker.core.transactions.state import Part

ORDERS = (Part("aa", (0,)),)


@pytest.fixture
def ask():
    machine = TransactionMachine()

    def decide_and_apply(request):
        decision = machine.decide(request, 0)
        for event in decision.events:
            machine.apply(event)
        return decision.reply

    return decide_and_apply


def test_an_identity_is_of_no_use_to_another_principal(ask):
    identity = ask(r.Delegate("job", 60_000, 16, principal="anna"))
    current = ask(r.Add("job", identity, "anna", ORDERS))
    for request in (
        r.Delegate("job", 60_000, 32, identity, principal="ben"),
        r.Add("job", identity, "ben", ORDERS, is_check=True),
        r.Finish("job", identity, "ben", True, 32),
    ):
        assert isinstance(ask(request), Forbidden)
    assert isinstance(ask(r.End("job", "16.0", current.transaction, True, 32)), ProducerFenced)
    assert ask(r.Finish("job", identity, "anna", True, 32)) == current.transaction


def test_a_transaction_from_the_memory_of_an_older_gateway_is_never_committed_in_part(ask):
    identity = ask(r.Take("job", "16.0", 60_000, 16))
    assert isinstance(ask(r.Add("job", identity, "", ORDERS)), TransactionAborted)
    assert isinstance(ask(r.Finish("job", identity, "", True, 32)), TransactionAborted)
    ask(r.Finish("job", identity, "", False, 32))
    assert isinstance(ask(r.End("job", "16.0", identity, True, 32, ORDERS)), TransactionAborted)
    later = ask(r.Delegate("job", 60_000, 32, identity))
    assert later > identity
    assert isinstance(ask(r.Add("job", later, "", ORDERS)), r.Current)


def test_offsets_outlive_the_member_that_has_staged_them(ask):
    identity = ask(r.Delegate("job", 60_000, 16))
    transaction, _ = ask(r.Add("job", identity, "", groups=("billing",)))
    inquiry = r.Inquiry(transaction, 1000, group="billing", is_abandoned=True)
    assert ask(r.Inquire([inquiry], [32])) == (r.Outcome.OPEN,)
    assert ask(r.Inquire([inquiry._replace(open_ms=60_000)], [32])) == (r.Outcome.ABORTED,)


def test_an_identity_outlasts_the_epochs_of_its_producer_id(ask, monkeypatch):
    monkeypatch.setattr("millpond_broker.core.transactions.machine.EPOCH_MAX", 2)
    ask(r.Delegate("job", 60_000, 16))
    identity = ask(r.Delegate("job", 60_000, 32))
    names = []
    for _ in range(3):
        names.append(ask(r.Add("job", identity, "", ORDERS)))
        assert ask(r.Finish("job", identity, "", True, 48)) == names[-1].transaction
    assert names == [
        (Transaction(16, 1), 1),
        (Transaction(16, 2), 1),
        (Transaction(16 + 2**32, 0), 1 - 2**15),
    ]


def test_a_partition_refuses_a_late_retry_under_the_next_producer_id(ask, monkeypatch):
    def header(current, sequence):
        producer = Producer(*current.transaction, sequence)
        return encode_batch([b"v"], 1, producer=producer, is_transactional=True).header

    monkeypatch.setattr("millpond_broker.core.transactions.machine.EPOCH_MAX", 0)
    producers = Producers()
    identity = ask(r.Delegate("job", 60_000, 16))
    last = ask(r.Add("job", identity, "", ORDERS))
    producers.observe(header(last, 0))
    ended = ask(r.Finish("job", identity, "", True, 48))
    producers.observe(marker(ended, is_committed=True).header._replace(base_offset=1))
    first = ask(r.Add("job", identity, "", ORDERS))
    assert first.transaction.producer_id != last.transaction.producer_id
    with pytest.raises(OutOfOrderSequence):
        producers.check(header(first, 0), first.first_epoch)
    assert producers.check(header(first, 1), first.first_epoch) is None


def test_large_transactions_that_time_out_together_are_aborted_in_turn(ask):
    groups = tuple(f"{number}".ljust(30_000) for number in range(60))
    inquiries = []
    for name, producer_id in ("one", 16), ("two", 32), ("three", 48):
        identity = ask(r.Delegate(name, 1000, producer_id))
        inquiries.append(r.Inquiry(ask(r.Add(name, identity, "", groups=groups)).transaction, 1000))
    for aborted in 1, 2, 3:
        outcomes = ask(r.Inquire(inquiries, [64, 80, 96]))
        assert outcomes == (r.Outcome.ABORTED,) * aborted + (r.Outcome.OPEN,) * (3 - aborted)
