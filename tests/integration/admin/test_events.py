"""A follower of cluster events survives the replacement of its cluster."""

from __future__ import annotations

import asyncio
from pathlib import Path

import millpond
from millpond.admin.events import ClusterEvent
from tests.support.served_broker import serving
from tests.support.waiting import until


async def test_a_follower_reports_a_gap_and_goes_on_when_another_cluster_takes_over(tmp_path: Path) -> None:
    followed: list[ClusterEvent] = []

    async def follow() -> None:
        async for event in client.admin.follow_events(limit=1):
            followed.append(event)  # noqa: PERF401 - it never ends

    async with serving(tmp_path / "old") as old:
        client = await millpond.connect(old.address)
        following = asyncio.create_task(follow())
        await until(lambda: followed)
    try:
        async with serving(tmp_path / "new", listen=old.address):
            await until(lambda: len(followed) > 2)
            listed = await client.admin.events()
            await until(lambda: len(followed) == 2 + len(listed))
            assert (followed[1].kind, followed[2:]) == ("gap", listed)
    finally:
        following.cancel()
        await client.close()
