"""What tests do with real brokers: wait until they are whole, ask who leads, read a topic."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
from typing import Any

from millpond.client import Client
from millpond.errors import InvalidRequest
from millpond.testing import LocalCluster

HEALED_SECONDS = 40.0
"""From whatever was done to the cluster until every replica is in sync again, on a busy machine."""


async def healed(client: Client, *, elect: bool = True) -> None:
    """Every broker runs and every replica is in sync; with `elect`, preferred leaders lead."""
    async with asyncio.timeout(HEALED_SECONDS):
        while True:
            brokers = await client.admin.brokers()
            topics = await client.admin.list_topics()
            partitions = [partition for topic in topics for partition in topic.partitions]
            if all(broker.state == "running" for broker in brokers) and all(
                sorted(partition.isr) == sorted(partition.replicas) for partition in partitions
            ):
                break
            await asyncio.sleep(0.1)
    if elect:
        await client.admin.elect_leaders()


async def controller_of(client: Client) -> int:
    """Its broker id."""
    async with asyncio.timeout(HEALED_SECONDS):
        while True:
            for broker in await client.admin.brokers():
                if broker.controller and broker.state == "running":
                    return broker.id
            await asyncio.sleep(0.1)


async def led_by(client: Client, topic: str, broker: int) -> int:
    """A partition that the broker leads. If it has just been taken for lost, it gets its own back first."""
    async with asyncio.timeout(HEALED_SECONDS):
        while True:
            for partition in (await client.admin.describe_topic(topic)).partitions:
                if partition.leader == broker:
                    return partition.partition
            await healed(client)
            await asyncio.sleep(0.1)


async def leaderships(client: Client, topic: str) -> dict[int, tuple[int | None, int]]:
    """(leader, leader epoch) of each partition."""
    described = await client.admin.describe_topic(topic)
    return {
        partition.partition: (partition.leader, partition.leader_epoch) for partition in described.partitions
    }


async def millpond_command(cluster: LocalCluster, *arguments: str, status: int = 0) -> list[dict[str, Any]]:
    """What the command prints in JSON."""
    command = [sys.executable, "-m", "millpond", *arguments, "-b", cluster.bootstrap, "-o", "json"]
    done = await asyncio.to_thread(
        subprocess.run, command, capture_output=True, text=True, check=False, timeout=60, env=dict(os.environ)
    )
    assert done.returncode == status, done.stderr
    return [json.loads(line) for line in done.stdout.splitlines()]


async def values(client, topic):
    async with client.consumer(topic, stop="end") as consumer:
        return [record.value async for record in consumer]


async def revive(cluster: LocalCluster, brokers: int) -> None:
    """Resume the brokers that a test left paused, and restart those that it left dead."""
    dead = []
    for broker in range(brokers):
        try:
            cluster.resume(broker)
        except InvalidRequest:
            dead.append(broker)
    if dead:
        await cluster.aio.restart(*dead)
