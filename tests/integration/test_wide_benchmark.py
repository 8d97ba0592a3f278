"""The rows of `bench.wide` still run. Each checks its own results."""

import pytest

from bench.wide import stage
from bench.wide.__main__ import GROUPS, measure


@pytest.mark.parametrize("group", GROUPS)
def test_a_group_measures_its_rows(group, monkeypatch):
    monkeypatch.setattr(stage, "SAMPLE_SECONDS", 0)
    monkeypatch.setattr(stage, "CALLS", 1)
    costs = measure(group, size=100, brokers=1)
    assert costs
    assert all(cost.cpu_ms > 0 for cost in costs.values())
