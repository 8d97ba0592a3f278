"""When a lane prefetches."""

import asyncio
from types import SimpleNamespace

import pytest

from millpond._core.worker.messages import LocalHolder
from millpond.tasks._working.budgets import Budget, Gate


@pytest.mark.virtual_time
async def test_a_lane_of_slow_jobs_prefetches_while_it_passes_those_that_wait_for_their_limit():
    told, message = [], SimpleNamespace(is_unstarted=True, lease=LocalHolder())
    lane_worker = SimpleNamespace(pause=None, look_ahead=told.append)
    gate = Gate(Budget(16), Budget(1), lane_worker, is_mixed=True, has_rate=False)
    gate.leave(SimpleNamespace(is_unstarted=False), has_run=False)  # such as a tick
    for _ in range(2):
        await gate.enter(message, None, needs_process=False)
        await asyncio.sleep(3)
        gate.leave(message, has_run=True)
        for _ in range(100):
            gate.leave(message, has_run=False)
    assert told == [False, True, False, True]
