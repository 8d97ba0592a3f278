"""The shared timer of the jobs' time limits behaves like `asyncio.timeout`."""

import asyncio
from contextlib import suppress

import pytest

from millpond.tasks._working.time_limits import SHARED_SECONDS, TimeLimits


async def wait_within(limits, seconds, event):
    with limits.of(seconds):
        await event.wait()


@pytest.mark.parametrize("seconds", [SHARED_SECONDS / 10, SHARED_SECONDS * 1.5])
async def test_only_the_jobs_that_outlast_their_limits_end(seconds):
    limits, event = TimeLimits(), asyncio.Event()
    others = [asyncio.create_task(wait_within(limits, it, event)) for it in (None, 60)]
    for _ in range(2):  # the shared timer is set again
        began = asyncio.get_running_loop().time()
        with pytest.raises(TimeoutError):
            await wait_within(limits, seconds, event)
        assert asyncio.get_running_loop().time() - began >= 0.99 * seconds
        assert asyncio.current_task().cancelling() == 0
    event.set()
    assert await asyncio.gather(*others) == [None, None]


async def test_the_limit_of_a_job_that_has_ended_cancels_nothing():
    limits = TimeLimits()
    for pause in (0, SHARED_SECONDS * 1.1):
        with suppress(TimeoutError), limits.of(SHARED_SECONDS * 2):
            await asyncio.sleep(pause)
    await asyncio.sleep(SHARED_SECONDS * 2)
    assert asyncio.current_task().cancelling() == 0


async def test_a_cancellation_at_the_moment_of_the_limit_stays_a_cancellation():
    async def job():
        with TimeLimits().of(0.001):
            try:
                await asyncio.Event().wait()
            finally:
                asyncio.current_task().cancel()

    with pytest.raises(asyncio.CancelledError):
        await asyncio.create_task(job())
