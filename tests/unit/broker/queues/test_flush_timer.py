"""Steps of different partitions are stored at the same instants, and sooner if somebody waits."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack

import pytest

from millpond_broker.queues.flush_timer import (
    AT_ONCE_MS,
    AWAITED_MS,
    BUSY_MS,
    CROWD_CALLS,
    CROWD_SECONDS,
    NEEDED_MS,
    AwaitingCalls,
    FlushTimer,
)
from tests.sim.loop import SimLoop, simulated


class LoopClock:
    def now_ms(self):
        return round(1000 * asyncio.get_running_loop().time())

    def monotonic(self):
        return asyncio.get_running_loop().time()


def due_at_ms(*hurries, steps=1, pause_ms=0, is_small=False):
    """When each step is due. The first is gathered from 13 ms on; `hurries` are times and intervals."""

    async def main():
        loop, clock = asyncio.get_running_loop(), LoopClock()
        await asyncio.sleep((1200 - clock.now_ms() % 1200) / 1000)
        flush_timer, began_ms, found = FlushTimer(clock), clock.now_ms(), []
        for at_ms, interval_ms in hurries:
            loop.call_later(at_ms / 1000, flush_timer.hurry, interval_ms)
        await asyncio.sleep(0.013)
        for _ in range(steps):
            await flush_timer.wait(is_small=is_small)
            found.append(clock.now_ms() - began_ms)
            await asyncio.sleep(pause_ms / 1000)
        return found

    with simulated(SimLoop()) as loop:
        return loop.run_for(main(), 10)


@pytest.mark.parametrize(
    ("hurries", "at_ms"),
    [
        ([], 120),
        ([(1, NEEDED_MS)], 40),
        ([(1, AWAITED_MS), (2, NEEDED_MS)], 20),
        ([(63, AWAITED_MS)], 70),
        ([(1, BUSY_MS), (43, NEEDED_MS)], 50),
    ],
)
def test_a_step_is_due_at_the_first_instant_that_was_asked_for(hurries, at_ms):
    assert due_at_ms(*hurries) == [at_ms]


def test_a_hurry_counts_for_one_step():
    assert due_at_ms((1, AWAITED_MS), steps=3) == [20, 120, 240]


def test_small_steps_in_a_row_are_further_apart_but_one_after_a_pause_or_in_a_hurry_is_not():
    first, second, third = due_at_ms(steps=3, pause_ms=1, is_small=True)
    assert (first, third - second) == (120, 480)
    assert due_at_ms(steps=3, pause_ms=130, is_small=True) == [120, 360, 600]
    assert due_at_ms((135, AWAITED_MS), steps=2, pause_ms=1, is_small=True) == [120, 140]


def test_calls_wait_for_a_tick_only_in_a_crowd_and_soon_after_it():
    async def main():
        calls = AwaitingCalls(LoopClock())
        with ExitStack() as crowd:
            intervals = [crowd.enter_context(calls.one_more()) for _ in range(CROWD_CALLS)]
        for pause in (CROWD_SECONDS / 2, CROWD_SECONDS):
            await asyncio.sleep(pause)
            with calls.one_more() as interval_ms:
                intervals.append(interval_ms)
        return intervals

    with simulated(SimLoop()) as loop:
        *few, last_of_crowd, soon_after, later = loop.run_for(main(), 10)
    assert (set(few), last_of_crowd, soon_after, later) == ({AT_ONCE_MS}, AWAITED_MS, AWAITED_MS, AT_ONCE_MS)
