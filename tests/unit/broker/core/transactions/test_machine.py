"""The coordinator of transactions by rule: names, decisions, repeated requests, questions, and what a load
restores.
"""

from __future__ import annotations

from typing import Any

import pytest

from millpond.wire.errors import Forbidden, InvalidRequest, MillpondError, ProducerFenced, TransactionAborted
from millpond_broker.core.coordination import load, slices
from millpond_broker.core.transactions import events as e
from millpond_broker.core.transactions import machine
from millpond_broker.core.transactions import requests as r
from millpond_broker.core.transactions.log import Transaction
from millpond_broker.core.transactions.machine import EPOCH_MAX, TransactionMachine
from millpond_broker.core.transactions.state import Decision, Part

WRITTEN = (Part("t-id", (0, 3)),)


class Host:
    """Stores every event at once."""

    def __init__(self) -> None:
        self.machine = TransactionMachine()
        self.records: list[bytes] = []
        self.told: list[Any] = []
        self.now_ms = 1_000_000
        self._ids = 0

    def ask(self, request: Any) -> Any:
        decision = self.machine.decide(request, self.now_ms)
        for event in decision.events:
            self.records.append(self.machine.codec.encode(event))
            self.machine.apply(event)
        self.told = list(decision.effects)
        if isinstance(decision.reply, MillpondError):
            raise decision.reply
        return decision.reply

    def new_id(self) -> int:
        self._ids += 16
        return self._ids

    def take(self, instance: str = "one", **options: Any) -> Transaction:
        return self.ask(r.Take("copy", instance, 60_000, self.new_id(), **options))

    def end(self, transaction: Transaction, instance: str = "one", *, is_committed: bool = True) -> Any:
        return self.ask(
            r.End("copy", instance, transaction, is_committed, self.new_id(), WRITTEN if is_committed else ())
        )

    def inquire(self, transaction: Transaction, open_ms: int = 2000, **options: Any) -> r.Outcome:
        inquiry = r.Inquiry(transaction, open_ms, **options)
        (outcome,) = self.ask(r.Inquire([inquiry], [self.new_id()]))
        return outcome


@pytest.fixture
def host() -> Host:
    return Host()


def test_every_transaction_has_a_name_of_its_own(host: Host) -> None:
    """Rule 20."""
    first = host.take()
    second = host.end(first)
    assert second == Transaction(first.producer_id, first.epoch + 1)
    (decision,) = host.told
    assert (decision.transaction, decision.is_committed, decision.written) == (first, True, WRITTEN)


def test_a_second_producer_fences_the_first(host: Host) -> None:
    """Rule 18."""
    first = host.take()
    second = host.take("two")
    assert second > first
    with pytest.raises(ProducerFenced):
        host.end(first)
    with pytest.raises(ProducerFenced):
        host.take("one", is_again=True)
    assert host.end(second, "two") is not None


def test_a_decision_is_final_and_repeated_requests_get_it_again(host: Host) -> None:
    """Rule 20."""
    first = host.take()
    second = host.end(first)
    assert host.end(first) == second
    with pytest.raises(InvalidRequest):
        host.end(first, is_committed=False)
    host.take("two")
    assert host.end(first) is None, "it was committed, and the producer has lost its id since"


def test_what_has_timed_out_is_aborted_and_says_why(host: Host) -> None:
    """Rule 22."""
    first = host.take()
    assert host.inquire(first) is r.Outcome.OPEN
    assert host.inquire(first, 60_000) is r.Outcome.ABORTED
    with pytest.raises(TransactionAborted, match="60 s"):
        host.end(first)
    assert host.end(host.take(is_again=True)) is not None


def test_partitions_that_a_commit_does_not_name_abort_what_they_have(host: Host) -> None:
    """Rule 20: that has come late, and its producer has not counted on it."""
    first = host.take()
    host.end(first)
    assert host.inquire(first, topic_id="t-id", partition=3) is r.Outcome.OPEN, "a marker is on its way"
    assert host.inquire(first, topic_id="t-id", partition=1) is r.Outcome.ABORTED


def test_an_abort_of_what_is_unknown_is_stored_first(host: Host) -> None:
    """Rule 22: so a broker that does not coordinate any more cannot say so."""
    stored = len(host.records)
    assert host.inquire(Transaction(999 * 16, 0)) is r.Outcome.ABORTED
    assert len(host.records) == stored + 1


@pytest.mark.simulations
def test_epochs_that_are_used_up_are_followed_by_another_producer_id(host: Host) -> None:
    transaction = host.take()
    for _ in range(EPOCH_MAX):
        transaction = host.end(transaction)
        host.ask(r.Told(tuple(host.machine.state.untold)))
    following = host.end(transaction)
    assert following.epoch == 0
    assert following.producer_id != transaction.producer_id


def test_an_id_belongs_to_who_has_taken_it(host: Host) -> None:
    host.take(principal="ann")
    with pytest.raises(Forbidden):
        host.take("two", principal="bob")


def test_an_administrator_aborts_and_the_producer_goes_on(host: Host) -> None:
    first = host.take()
    host.ask(r.Abort("copy", host.new_id()))
    with pytest.raises(TransactionAborted, match="administrator"):
        host.end(first)
    host.end(host.take(is_again=True))


def test_a_second_abort_does_not_fence_the_producer(host: Host) -> None:
    first = host.take()
    for _ in range(2):
        host.ask(r.Abort("copy", host.new_id()))
        host.ask(r.Told((first,)))
    with pytest.raises(TransactionAborted, match="administrator"):
        host.end(first)
    second = host.take(is_again=True)
    host.ask(r.Abort("copy", host.new_id()))
    with pytest.raises(TransactionAborted, match="administrator"):
        host.end(second)


def test_ids_are_forgotten_unless_somebody_uses_them(host: Host) -> None:
    first = host.take()
    host.now_ms += 1000
    assert host.ask(r.ForgetIdleIds(1000, frozenset({"copy"}))) == ()
    host.end(first)
    host.now_ms += 1000
    assert host.ask(r.ForgetIdleIds(1000, frozenset())) == (), "a partition has not been told"
    host.ask(r.Told((first,)))
    assert host.ask(r.ForgetIdleIds(1000, frozenset())) == ("copy",)


@pytest.mark.parametrize("is_told", [False, True])
def test_a_load_and_a_snapshot_restore_everything(host: Host, is_told: bool) -> None:
    """Rules H2 and H7."""
    first = host.take()
    second = host.end(first)
    host.end(second, is_committed=False)
    if is_told:
        host.ask(r.Told((first, second)))
    loaded, copied = TransactionMachine(), TransactionMachine()
    load(loaded, host.records)
    for records in slices(host.machine, bytes_max=200):
        load(copied, records)
    for other in (loaded, copied):
        assert other.state.holders == host.machine.state.holders
        assert other.state.names == host.machine.state.names
        untold: dict[Transaction, Decision] = other.state.untold
        assert untold == host.machine.state.untold


def test_a_commit_whose_answer_was_lost_is_told_though_the_id_has_gone(host: Host) -> None:
    """Rule 20: the other one has ended a transaction of its own since."""
    first = host.take()
    host.end(first)
    host.end(host.take("two"), "two")
    assert host.end(first) is None


def test_an_abort_that_is_repeated_spares_the_next_transaction(host: Host) -> None:
    first = host.take()
    request = r.Abort("copy", host.new_id(), first)
    host.ask(request)
    host.ask(request)
    assert host.end(Transaction(first.producer_id, 1)) is not None


def test_what_everybody_knows_is_not_kept(host: Host) -> None:
    first = host.take()
    host.end(first)
    host.ask(r.Told((first,)))
    last = host.machine.state.holders["copy"].last
    assert last is not None
    assert last.written == ()


def test_nobody_keeps_very_many_ids(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machine, "IDS_MAX", 4)
    host.ask(r.Take("ann's", "x", 60_000, host.new_id(), principal="ann"))
    for number in range(9):
        host.now_ms += 1
        host.ask(r.Take(f"bob's {number}", "x", 60_000, host.new_id(), principal="bob"))
    assert "ann's" in host.machine.state.holders
    assert "bob's 8" in host.machine.state.holders
    assert len(host.machine.state.holders) <= 5


def test_a_transaction_keeps_every_partition_of_a_queue_also_through_a_load(host: Host) -> None:
    """Rule 20: clients name them one by one. Earlier versions keep one event of each topic and group."""
    first = host.take()
    named = tuple(Part("t-id", (number,), "workers") for number in range(3))
    host.ask(r.End("copy", "one", first, True, host.new_id(), (*named, *WRITTEN)))
    whole = (Part("t-id", (0, 1, 2), "workers"), *WRITTEN)
    stored = [event for event in map(e.CODEC.decode, host.records) if isinstance(event, e.Wrote)]
    assert stored == [e.Wrote("copy", *part) for part in whole]
    one_by_one = [e.CODEC.encode(e.Wrote("copy", *part)) for part in (*named, *WRITTEN)]
    for records in (host.records, [host.records[0], *one_by_one, host.records[-1]]):
        loaded = TransactionMachine()
        load(loaded, records)
        assert loaded.state.untold[first].written == whole


def test_a_refused_commit_is_an_abort_but_a_repeated_commit_stays_one(host: Host) -> None:
    first = host.take()
    second = host.end(first)
    refused = r.End("copy", "one", first, True, host.new_id(), WRITTEN, refusal="a topic is gone")
    assert host.ask(refused) == second
    for _ in range(2):
        with pytest.raises(TransactionAborted, match="'copy' was aborted: a topic is gone"):
            host.ask(refused._replace(transaction=second))
    decision = host.machine.state.untold[second]
    assert (decision.is_committed, decision.written) == (False, WRITTEN)


def test_a_producer_that_aborts_hears_why_the_cluster_had_done_so(host: Host) -> None:
    first = host.take()
    host.inquire(first, 60_000)
    with pytest.raises(TransactionAborted, match="60 s"):
        host.end(first, is_committed=False)


def test_a_producer_whose_id_was_forgotten_is_not_fenced(host: Host) -> None:
    first = host.take()
    host.now_ms += 1000
    assert host.ask(r.ForgetIdleIds(1000, frozenset())) == ("copy",)
    with pytest.raises(TransactionAborted, match="forgot"):
        host.end(first)
    assert host.end(host.take(is_again=True)) is not None
