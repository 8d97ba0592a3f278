"""An idle cluster sleeps, on simulated brokers. `python -m bench.idle` measures what that saves."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from millpond.client import Client
from tests.sim.cluster.script import play
from tests.sim.cluster.world import World
from tests.sim.loop import OWNER

IDLE_SECONDS = 30
TIMERS_PER_SECOND_MAX = 35
"""For each broker. One poll in each coordinator of an internal topic would exceed it."""
TIMES_PER_SECOND_MAX = 10
"""Tasks with a period share four ticks. The rest are time-outs that never come, such as a heartbeat's."""


def test_an_idle_broker_sets_few_timers_and_they_share_their_times(monkeypatch: pytest.MonkeyPatch) -> None:
    async def story(world: World, client: Client) -> None:
        await client.admin.create_topic("jobs", partitions=3)
        async with client.producer() as producer:
            await producer.send("jobs", b"job")
        assert await client.receipts.receive("jobs", "workers", 1)
        await asyncio.sleep(60)

        due: dict[object, list[float]] = {host.owner: [] for host in world.hosts.values()}
        call_at = world.loop.call_at

        def counted(when: float, *arguments: Any, **options: Any) -> Any:
            if OWNER.get() in due and options.get("context") is None:
                due[OWNER.get()].append(round(when, 3))
            return call_at(when, *arguments, **options)

        monkeypatch.setattr(world.loop, "call_at", counted)
        await asyncio.sleep(IDLE_SECONDS)
        for times in due.values():
            assert 0 < len(times) <= TIMERS_PER_SECOND_MAX * IDLE_SECONDS
            assert len(set(times)) <= TIMES_PER_SECOND_MAX * IDLE_SECONDS

    play(story)
