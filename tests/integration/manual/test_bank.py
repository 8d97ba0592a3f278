"""The bank of docs/examples does what its page says."""

from __future__ import annotations

import pytest

from tests.chaos import bank


def test_the_bank_has_at_most_sixty_lines() -> None:
    assert len(bank.BANK.read_text().splitlines()) <= 60


@pytest.mark.timeout(600)  # it notices by itself when nothing moves
async def test_money_moves_once_while_the_bank_and_its_brokers_are_killed() -> None:
    wrong, counts = await bank.prove(5.0, seed=1)
    assert wrong == []
    assert counts["orders"] > 0
