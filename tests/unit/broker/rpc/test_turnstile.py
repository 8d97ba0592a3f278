"""Streams that wake together pass a few at a time, so that the loop stays free for heartbeats."""

import asyncio

from millpond_broker.rpc.turnstile import AT_ONCE, Turnstile


async def test_a_crowd_passes_in_order_over_many_turns_although_some_leave():
    turnstile, passed = Turnstile(), []

    async def go(number):
        await turnstile.wait()
        passed.append(number)

    crowd = [asyncio.create_task(go(number)) for number in range(1000)]
    await asyncio.sleep(0)
    assert len(passed) == AT_ONCE
    for task in crowd[100:200]:
        task.cancel()
    for _ in range(100):
        before = len(passed)
        await asyncio.sleep(0)
        assert len(passed) - before <= AT_ONCE
    assert passed == [*range(100), *range(200, 1000)]
    assert next(turnstile.wait().__await__(), "at once") == "at once"
