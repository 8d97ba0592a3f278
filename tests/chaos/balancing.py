"""Three real brokers grow to five and lose one for good, under load: `python -m tests.chaos.balancing`.

After `cluster balance on`, no command is given. At the end, all records are read back.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter

from millpond import Client
from millpond.testing import LocalCluster

PARTITIONS = 20
SECONDS_MAX = 400


async def shares(client: Client) -> tuple[Counter[int], Counter[int | None]]:
    """How many replicas each broker holds, and how many it leads."""
    partitions = (await client.admin.describe_topic("orders")).partitions
    return Counter(it for each in partitions for it in each.replicas), Counter(it.leader for it in partitions)


async def until_balanced(client: Client, brokers: set[int]) -> None:
    """Print each new status, until exactly these brokers share the topic."""
    began, last = time.monotonic(), ""
    while True:
        if (status := (await client.admin.balance()).status) != last:
            print(f"{time.monotonic() - began:5.0f} s  {(last := status)}", flush=True)
        held, led = await shares(client)
        if status == "balanced" and held.keys() == led.keys() == brokers:
            print(f"replicas {sorted(held.items())}, leaders {sorted(led.items())}", flush=True)
            return
        await asyncio.sleep(0.5)


async def main() -> None:
    """Raise AssertionError if an acknowledged record is lost or doubled."""
    async with LocalCluster(5) as cluster, cluster.client() as client, asyncio.timeout(SECONDS_MAX):
        for later in 3, 4:  # they hold nothing, like new ones
            await cluster.aio.stop(later)
        await client.admin.create_topic("orders", partitions=PARTITIONS)
        await client.admin.balance(on=True, replace_after=10)
        sent, is_over = 0, asyncio.Event()

        async def send() -> None:
            nonlocal sent
            async with client.producer() as producer:
                while not is_over.is_set():
                    values = [b"%200d" % number for number in range(sent, sent + 200)]
                    await producer.send_many("orders", values, keys=values)
                    sent += len(values)
                    await asyncio.sleep(0.2)

        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(send())
            await cluster.aio.restart(3, 4)
            await until_balanced(client, {1, 2, 3, 4, 5})
            cluster.kill(1)
            await until_balanced(client, {1, 3, 4, 5})
            is_over.set()
        async with client.consumer("orders", stop="end") as consumer:
            read = sorted([int(record.value or b"") async for record in consumer])
        assert read == [*range(sent)], f"{sent} records were acknowledged, and {len(read)} read"
        print(f"all {sent:,} records were read once")


if __name__ == "__main__":
    asyncio.run(main())
