"""Fills a cluster before a disaster, and runs the commands that follow it."""

import asyncio
import subprocess
import sys

VALUES = sorted(b"%d" % number for number in range(300))


async def millpond(words, cwd=None):
    assert words[0] == "millpond"
    command = [sys.executable, "-m", *words]
    return await asyncio.to_thread(
        subprocess.run, command, cwd=cwd, capture_output=True, text=True, timeout=60
    )


def home(cluster, broker):
    return cluster.data_dir / f"broker-{broker}"


async def fill(client, topic="orders", **options):
    await client.admin.create_topic(topic, partitions=3, **options)
    async with client.producer() as producer:
        await producer.send_many(topic, VALUES, keys=VALUES)


async def values(client, topic="orders"):
    async with client.consumer(topic, stop="end") as consumer:
        return sorted([record.value async for record in consumer])
