"""Delegated transactions in a world of faults (`delegation_world`), and with planted bugs."""

from __future__ import annotations

import pytest

from millpond_broker.core.storage.producer_state import Producers
from millpond_broker.core.transactions import machine
from tests.property.delegation_world import DelegationWorld
from tests.property.transaction_world import run
from tests.support.seeds import seeds

SEEDS = seeds(80, in_search=800)
SEEDS_MAX = 600


@pytest.mark.search
def test_what_is_committed_through_any_gateway_is_read_whole_and_once() -> None:
    """Rule 26."""
    committed = sum(len(run(seed, kind=DelegationWorld).committed) for seed in SEEDS)
    assert committed > len(SEEDS), "or nothing was put to the test"


@pytest.mark.search
def test_that_also_holds_where_a_producer_id_has_no_epochs_left(monkeypatch) -> None:
    monkeypatch.setattr(machine, "EPOCH_MAX", 6)
    for seed in SEEDS:
        run(seed, kind=DelegationWorld)


def sequences_end_with_a_transaction(self, producer_id):
    """A late retry is written again, in the next transaction."""


def a_producer_goes_on_after_a_time_out(holder):
    """Half of its transaction is committed."""
    return False


@pytest.mark.parametrize(
    ("place", "name", "bug"),
    [
        (Producers, "next_sequence", sequences_end_with_a_transaction),
        (machine, "_has_unreported_abort", a_producer_goes_on_after_a_time_out),
    ],
    ids=lambda value: value.__name__ if callable(value) else "",
)
@pytest.mark.planted
def test_a_planted_bug_is_noticed(place, name, bug, monkeypatch, begin_search) -> None:
    monkeypatch.setattr(place, name, bug)
    begin_search((place, name))
    with pytest.raises(AssertionError):
        all(run(seed, kind=DelegationWorld) for seed in range(SEEDS_MAX))
