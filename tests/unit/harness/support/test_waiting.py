"""A wait returns what it found, and a wait that fails says what it waited for."""

import asyncio

import pytest

from tests.sim.loop import SimLoop, simulated
from tests.support.waiting import block_until, until


async def test_the_first_true_value_is_returned():
    values = iter([None, 0, "blocking", [], "asynchronous"])
    assert block_until(lambda: next(values)) == "blocking"
    assert await until(lambda: asyncio.sleep(0, next(values))) == "asynchronous"


def test_a_failure_quotes_the_condition():
    with pytest.raises(AssertionError, match=r"not within 0 s: .*lambda: not __name__"):
        block_until(lambda: not __name__, seconds=0)


def test_on_a_simulated_loop_the_deadline_is_in_virtual_time():
    with simulated(SimLoop(now=0)) as loop:
        with pytest.raises(AssertionError, match="not within 7 s: a leader"):
            loop.run_for(until(lambda: False, "a leader", seconds=7), 100)
        assert loop.time() == pytest.approx(7, abs=0.01)
