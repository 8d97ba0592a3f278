"""Two brokers in this process, and a mirror between them that a test starts and stops."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import millpond
from millpond import mirror
from millpond.client import Client
from tests.support.served_broker import serving
from tests.support.waiting import until


@dataclass
class Pair:
    source: Client
    standby: Client

    @property
    def reversed(self) -> Pair:
        return Pair(self.standby, self.source)

    @asynccontextmanager
    async def mirroring(self, **options: Any) -> AsyncIterator[asyncio.Task[None]]:
        """A mirror with clients of its own. An error of it that the block has not awaited is raised."""
        async with (
            millpond.connect(self.source.connection.bootstrap) as source,
            millpond.connect(self.standby.connection.bootstrap) as standby,
        ):
            self.running = asyncio.create_task(mirror.run(source, standby, **{"every": 0.05} | options))
            try:
                yield self.running
            finally:
                self.running.cancel()
                with suppress(asyncio.CancelledError, millpond.errors.MirrorFenced):
                    await self.running

    async def caught_up(self) -> mirror.MirrorStatus:
        """Wait until the standby has applied all that the source has acknowledged by now."""
        for _ in range(2):  # the first moment is applied once the second is complete
            now = time.time()

            async def has_moment(now: float = now) -> bool:
                if self.running.done():
                    await self.running
                moment = (await mirror.status(self.standby)).moment
                return moment is not None and moment.timestamp() > now

            await until(has_moment)
        return await mirror.status(self.standby)

    async def mirror_once(self) -> mirror.MirrorStatus:
        async with self.mirroring():
            return await self.caught_up()


@asynccontextmanager
async def served_pair(directory: Path) -> AsyncIterator[Pair]:
    async with (
        serving(directory / "source") as first,
        serving(directory / "standby") as second,
        millpond.connect(first.address) as source,
        millpond.connect(second.address) as standby,
    ):
        yield Pair(source, standby)


@asynccontextmanager
async def running(source: Client, standby: Client) -> AsyncIterator[None]:
    """A mirror between these very clients. The block begins once it has a moment."""
    statuses: asyncio.Queue[mirror.MirrorStatus] = asyncio.Queue()
    task = asyncio.create_task(mirror.run(source, standby, every=0.05, on_status=statuses.put_nowait))
    try:
        assert (await asyncio.wait_for(statuses.get(), 30)).moment is not None
        yield
    finally:
        task.cancel()
        await asyncio.wait([task])


async def values(client: Client, topic: str) -> list[bytes | None]:
    async with client.consumer(topic, stop="end") as consumer:
        return [record.value async for record in consumer]


async def send(client: Client, topic: str, *texts: bytes) -> None:
    async with client.producer() as producer:
        for text in texts:
            await producer.send(topic, text)


async def topics(client: Client) -> list[str]:
    return sorted(topic.name for topic in await client.admin.list_topics())
