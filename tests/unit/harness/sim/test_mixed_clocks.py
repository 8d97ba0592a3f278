"""Leaders change between brokers whose clocks are seconds apart (rules K5 and S3)."""

from __future__ import annotations

import pytest

from tests.sim.mixed.mutants import LOCKS_BETWEEN_CLOCKS, TICKS_BETWEEN_CLOCKS
from tests.sim.mixed.run import run


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("scenario", [LOCKS_BETWEEN_CLOCKS, TICKS_BETWEEN_CLOCKS], ids=["keys", "cron"])
def test_no_key_ends_early_and_no_run_comes_twice(scenario, seed):
    report = run(scenario(seed))
    assert report.anomaly is None, f"{report.anomaly}: {report.detail}"
