"""What programs notice when a machine is lost, under the cloud profile: `python -m bench.outage`.

For each fault, a new cluster loses its controller, which also coordinates the group, and which the client
watches. The times run from the fault until a new record of a partition that it led is acknowledged, is read
and committed by the group, and reaches a worker. Two new processes time their first `enqueue`, with the lost
address first in their list: one starts with the fault, and one after the fail-over.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import time
from collections.abc import Awaitable

import millpond
from bench.failover import BROKERS, settled
from millpond._transport.consumer.membership import coordinator_of
from tests.support.cloud import FAULTS, CloudCluster
from tests.support.results import print_result

WARM_ROUNDS = 20
"""Enough for the streams to move to direct connections."""
SECONDS_MAX = 120.0
ENQUEUE = """
import sys, time
import millpond.sync, millpond.tasks
app = millpond.tasks.App("outage", bootstrap=sys.argv[1], timeout=30)
@app.task(name="nothing")
def nothing() -> None: ...
began = time.perf_counter()
nothing.enqueue()
print(time.perf_counter() - began)
"""


async def first_enqueue(bootstrap: str) -> float:
    """The seconds that it takes in a new process."""
    command = sys.executable, "-c", ENQUEUE, bootstrap
    process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
    return float((await process.communicate())[0])


async def timed(work: Awaitable[object], began: float) -> float:
    """The seconds from `began` until the work is done."""
    await work
    return time.perf_counter() - began


async def measure(fault: str) -> None:
    """Print the times for one fault."""
    async with CloudCluster(BROKERS) as cluster, asyncio.timeout(SECONDS_MAX):
        await first_enqueue(cluster.bootstrap)  # creates the app's topics
        async with cluster.client() as client:
            await client.admin.create_topic("t", partitions=BROKERS)
            async with client.consumer("t", group="first", stop="end") as consumer:
                await anext(consumer, None)  # creates the topic of the coordinators
            lost = await settled(client)
            names = (f"readers-{number}" for number in range(1000))
            readers = next(name for name in names if coordinator_of(client.connection.view, name) == lost)
            topic = await client.admin.describe_topic("t")
            brokers = sorted(await client.admin.brokers(), key=lambda broker: broker.id != lost)
        partition = next(each.partition for each in topic.partitions if each.leader == lost)
        bootstrap = ",".join(broker.address for broker in brokers)
        before = await first_enqueue(bootstrap)
        async with (
            millpond.connect(brokers[0].address) as client,
            client.producer() as producer,
            client.consumer("t", group=readers, start="beginning") as consumer,
            client.worker("t", group="workers") as worker,
        ):

            async def read(value: bytes) -> None:
                while (await anext(consumer)).value != value:
                    pass
                await consumer.commit()

            async def work(value: bytes) -> None:
                async for message in worker:
                    await message.ack()
                    if message.value == value:
                        return

            async def pass_on(value: bytes, began: float) -> list[float]:
                steps = producer.send("t", value, partition=partition), read(value), work(value)
                return await asyncio.gather(*(timed(step, began) for step in steps))

            for number in range(WARM_ROUNDS):
                await pass_on(b"%d" % number, 0.0)
            assert coordinator_of(client.connection.view, readers) == lost, "the coordinator has moved"
            began = time.perf_counter()
            FAULTS[fault](cluster, lost - 1)
            (send, group, job), during = await asyncio.gather(
                pass_on(b"after", began), first_enqueue(bootstrap)
            )
            after = await first_enqueue(bootstrap)
            print_result(
                f"outage {fault} send {send:.1f} s, group {group:.1f} s, job {job:.1f} s;"
                f" first enqueue {before:.2f} s before, {during:.2f} s during, {after:.2f} s after"
            )
            cluster.kill(lost - 1)


def main() -> None:
    """The command."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--fault", nargs="+", choices=FAULTS, default=["vanish", "hang"])
    for fault in parser.parse_args().fault:
        asyncio.run(measure(fault))


if __name__ == "__main__":
    main()
