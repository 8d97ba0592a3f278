"""A standby keeps its promises with real processes. `python -m tests.chaos.standby` has the full size."""

from __future__ import annotations

import pytest

from tests.chaos.standby.gap import gap
from tests.chaos.standby.refusals import refusals
from tests.chaos.standby.shop import drain, vanish

pytestmark = [pytest.mark.proofs, pytest.mark.timeout(900)]  # each run notices by itself when nothing moves


def test_a_shop_whose_cluster_vanishes_goes_on_at_the_stated_moment():
    assert vanish(brokers=1, seed=1, kills=1) == []


def test_a_shop_is_drained_into_its_standby_and_back_with_nothing_lost_or_doubled():
    assert drain(brokers=1, seed=1, kills=0) == []


def test_each_kind_of_client_gets_a_clear_refusal_from_a_cluster_that_takes_no_writes():
    assert refusals(brokers=1) == []


def test_a_mirror_reports_the_gap_after_a_cut_longer_than_retention_and_goes_on():
    assert gap(brokers=1) == []
