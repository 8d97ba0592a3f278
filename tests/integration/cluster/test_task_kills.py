"""Tasks keep their promises while their workers, callers and brokers are killed.

`make task-kills MINUTES=n SEED=n` is the same for longer.
"""

from __future__ import annotations

import pytest

from tests.chaos import streams
from tests.chaos.tasks.run import prove


@pytest.mark.timeout(900)  # it notices by itself when nothing moves
def test_jobs_end_once_and_as_promised_while_all_kinds_of_processes_are_killed(tmp_path):
    wrong, counts = prove(
        tmp_path, 0.0, seed=1, pause_s_max=0.8
    )  # callers without rest would take both cores
    assert wrong == []
    assert min(counts[f"kills of {kind}s"] for kind in ("worker", "caller", "broker")) >= 2


@pytest.mark.timeout(900)  # as above
def test_readers_end_with_their_jobs_output_while_workers_the_gateway_and_a_broker_are_killed():
    wrong, counts = streams.prove(jobs=12, seed=1, wave=4)
    assert wrong == []
    assert min(counts[f"kills of {kind}s"] for kind in ("worker", "gateway", "broker")) == 1
