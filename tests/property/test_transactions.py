"""Transactions of the broker's machines in a world of faults (`transaction_world`), and with planted bugs."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from millpond_broker.core.storage.producer_state import Producers
from millpond_broker.core.transactions import machine
from millpond_broker.core.transactions import requests as r
from millpond_broker.core.transactions.log import LogTransactions
from millpond_broker.core.transactions.machine import TransactionMachine
from tests.property.transaction_world import run
from tests.support.seeds import seeds

SEEDS = seeds(80, in_search=800)
SEEDS_MAX = 600


@pytest.mark.search
def test_what_is_committed_is_read_whole_and_nothing_else() -> None:
    """Rules 18, 20 and 21."""
    committed = sum(len(run(seed).committed) for seed in SEEDS)
    assert committed > 2 * len(SEEDS), "or nothing was put to the test"


def run_many() -> None:
    for seed in range(SEEDS_MAX):
        run(seed)


# --- planted bugs --------------------------------------------------------------------------------------


def a_marker_does_not_end_the_epoch(self: Producers, marker: Any) -> None:
    """Rule 18."""


def open_transactions_are_read(self: LogTransactions, high_watermark: int) -> int:
    """Rule 21: seen as an offset that moves back, or as records that are there too early."""
    return high_watermark


def aborted_records_are_read(self: LogTransactions, header: Any) -> bool:
    """Rule 21."""
    return False


def retries_are_forgotten_while_a_transaction_is_open(self: Producers, *_: Any) -> bool:
    """Rule 19."""
    return False


def late_batches_are_committed_with_the_others(decision: Any, inquiry: Any) -> r.Outcome:
    """Rule 20: a partition that the producer has not named has nothing of this transaction."""
    return r.Outcome.OPEN


def every_end_gets_an_answer(self: TransactionMachine, request: r.End, now_ms: int) -> Any:
    """Rule 20: a transaction that has timed out is committed all the same."""
    holder = self.state.holders[request.name]
    last = holder.last
    if last is not None and last.transaction == request.transaction:
        return machine.Decision(reply=holder.transaction)
    return _end(self, request, now_ms)


_end = TransactionMachine._end_transaction


def nobody_is_fenced(self: TransactionMachine, request: r.Take, now_ms: int) -> Any:
    """Rule 18: a second producer gets the names of the first one."""
    holder = self.state.holders.get(request.name)
    if holder is None or request.is_again:
        return _take(self, request, now_ms)
    return machine.Decision(reply=holder.transaction)


_take = TransactionMachine._claim_id


@pytest.mark.parametrize(
    ("place", "name", "bug"),
    [
        (Producers, "_end_epoch", a_marker_does_not_end_the_epoch),
        (Producers, "_has_open_transaction", retries_are_forgotten_while_a_transaction_is_open),
        (LogTransactions, "stable_end", open_transactions_are_read),
        (LogTransactions, "is_aborted", aborted_records_are_read),
        (machine, "_outcome_for_inquiry", late_batches_are_committed_with_the_others),
        (TransactionMachine, r.End, every_end_gets_an_answer),
        (TransactionMachine, r.Take, nobody_is_fenced),
    ],
    ids=lambda value: value.__name__ if callable(value) else "",
)
@pytest.mark.planted
def test_a_planted_bug_is_noticed(
    place: Any, name: Any, bug: Callable[..., Any], monkeypatch: pytest.MonkeyPatch, begin_search
) -> None:
    if isinstance(name, str):
        replaced = place, name
        monkeypatch.setattr(place, name, bug)
    else:
        replaced = place._handlers[name]
        monkeypatch.setitem(place._handlers, name, bug)
    begin_search(replaced)
    with pytest.raises(AssertionError):
        run_many()
