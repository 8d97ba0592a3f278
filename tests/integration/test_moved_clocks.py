"""A real broker whose clock is moved (rules Q12 and S3)."""

import asyncio
import time
from datetime import timedelta

from millpond.testing import LocalCluster
from tests.support.cluster import values

WAIT_SECONDS = 30


async def test_a_month_off_takes_no_waiting_message_and_a_wrong_clock_stops_no_schedule(moved_clocks):
    async with LocalCluster() as cluster, cluster.client() as client, client.producer() as producer:
        for topic in ("jobs", "news", "ticks"):
            await client.admin.create_topic(topic, partitions=1)
        await client.admin.alter_queue("jobs", "billing")
        await producer.send("jobs", b"bill")
        await producer.send("news", b"old")
        await cluster.aio.stop(0)
        moved_clocks.sleep(timedelta(days=60))
        await cluster.aio.restart(0)
        async with asyncio.timeout(WAIT_SECONDS):
            while await values(client, "news"):
                await asyncio.sleep(0.1)

        async def until_next_run(holds):
            async with asyncio.timeout(WAIT_SECONDS):
                while True:
                    found = await client.admin.list_scheduled("ticks")
                    if found and holds((found[0].at.timestamp() - time.time()) / 86_400):
                        return
                    await asyncio.sleep(0.1)

        await producer.schedule("ticks", b"tick", every=1, id="tick")
        moved_clocks.set_wrong(timedelta(days=30))
        await until_next_run(lambda days: days > 89)
        produced = len(await values(client, "ticks"))
        async with asyncio.timeout(WAIT_SECONDS):
            while len(await values(client, "ticks")) < produced + 2:
                await asyncio.sleep(0.1)
        moved_clocks.set_wrong(timedelta())
        await until_next_run(lambda days: days < 61)
        assert await values(client, "jobs") == [b"bill"]
