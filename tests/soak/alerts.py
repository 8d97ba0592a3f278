"""Real faults in a cluster of three brokers, and the seconds until a real Prometheus fires their alerts.

    python -m tests.soak.alerts --prometheus .tools/bin/prometheus

It takes ten minutes, nearly all of it idle: the rules are loaded unchanged, with their waiting times.
The alerts about disks and single brokers, and those that wait longer, are in `slow_alerts`.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import time
from collections.abc import Mapping
from typing import Final

from millpond.client import Client
from millpond.testing import LocalCluster
from tests.soak.dashboards import Prometheus, prometheus

WAIT_SECONDS: Final = 420.0
"""For the alerts of one round. The slowest waits for five minutes."""
QUIET_SECONDS: Final = 40.0
"""That the healthy cluster is watched first."""
UNSETTLED_MAX: Final = 10_000
"""Messages of a partition that a work queue has begun."""

OF_CLIENTS: Final = {
    "MillpondScheduledSetAside": "a topic's limit is lowered below a scheduled message",
    "MillpondDeadLetters": "a worker rejects a message",
    "MillpondQueueFull": "10,000 messages are with workers",
    "MillpondMembersStuck": "a consumer commits nothing while records come",
    "MillpondTransactionHangs": "a transaction is left open",
}
OF_ONE_BROKER: Final = {
    "MillpondPartitionsWithoutLeader": "a broker is killed that has an only replica",
    "MillpondUnderMinInsync": "a broker is killed that min-insync needs",
    "MillpondBrokerDown": "a broker is killed",
    "MillpondBrokerFenced": "a broker is killed",
    "MillpondScheduledLate": "a message is due for a partition without a leader",
    "MillpondUnderReplicated": "a broker is killed",
}
OF_TWO_BROKERS: Final = {
    "MillpondNoController": "a second broker is killed",
    "MillpondOutOfTouch": "a second broker is killed",
}


class Watch:
    """Prints a row for each alert when it fires. `wrong` has those that fire without a fault, or never."""

    def __init__(self, server: Prometheus) -> None:
        self._server = server
        self._seen: set[str] = set()
        self.wrong: list[str] = []

    async def until(self, faults: Mapping[str, str], seconds: float = WAIT_SECONDS) -> None:
        """Wait for the alerts of faults that have just begun; without any, for all of the time."""
        began = time.monotonic()
        while (passed := time.monotonic() - began) < seconds and not (faults and self._seen >= faults.keys()):
            for name in sorted(await asyncio.to_thread(self._server.firing) - self._seen):
                self._seen.add(name)
                print(f"| {faults.get(name, 'none of its own')} | `{name}` | {passed:.0f} |", flush=True)
                if name not in faults:
                    self.wrong.append(f"{name} fires without its fault")
            await asyncio.sleep(0.5)
        self.wrong += [f"{name} does not fire" for name in sorted(faults.keys() - self._seen)]


async def clients_fail(client: Client, watch: Watch) -> None:
    """All faults of programs at once, each on a topic of its own."""
    async with (
        client.producer() as producer,
        client.producer(transactional_id="slow", transaction_timeout=900) as slow,
        client.consumer("stuck", group="readers", commit="manual") as consumer,
        client.worker("dead", group="workers") as rejecting,
        client.worker("full", group="workers", concurrency=500) as hoarding,
        slow.transaction() as transaction,
        asyncio.TaskGroup() as tasks,
    ):

        async def hoard() -> None:
            async for message in hoarding:
                message.defer()

        async def read() -> None:
            while True:
                await producer.send("stuck", b"x")
                await consumer.poll()
                await asyncio.sleep(1.0)

        await producer.send("dead", b"x")
        await producer.send_many("full", [b"x"] * (UNSETTLED_MAX + 100))
        await producer.schedule("aside", b"x" * 4096, delay=5.0)
        await client.admin.alter_topic("aside", config={"record_bytes_max": 2048})
        await slow.send("open", b"x")
        await (await anext(rejecting)).reject("on purpose")
        running = [tasks.create_task(hoard()), tasks.create_task(read())]
        await watch.until(OF_CLIENTS)
        for task in running:
            task.cancel()
        await transaction.abort()


async def run(cluster: LocalCluster, watch: Watch) -> None:
    """A healthy cluster, and then one round of faults after another."""
    async with cluster.client() as client:
        for name in ("stuck", "dead", "full", "aside", "open"):
            await client.admin.create_topic(name, partitions=1)
        await client.admin.create_topic("strict", partitions=3, min_insync=3)
        alone = await client.admin.create_topic("alone", partitions=1, replicas=1)
        await watch.until({}, QUIET_SECONDS)
        await clients_fail(client, watch)
        async with client.producer() as producer:
            await producer.schedule("alone", b"x", delay=5.0)
        await client.admin.delete_group("readers")  # it would fall further and further behind
    first = alone.partitions[0].replicas[0] - 1
    cluster.kill(first)
    await watch.until(OF_ONE_BROKER)
    cluster.kill((first + 1) % 3)
    await watch.until(OF_TWO_BROKERS)


def main() -> int:
    """0: each fault has made its alert fire, and no other one fired."""
    parser = argparse.ArgumentParser(prog="python -m tests.soak.alerts", description=__doc__)
    parser.add_argument("--prometheus", default="prometheus", help="the program")
    options = parser.parse_args()
    print("| fault | alert | seconds |\n| --- | --- | ---: |")
    with (
        LocalCluster(brokers=3) as cluster,
        prometheus(options.prometheus, [cluster.http_address(each) for each in range(3)]) as server,
    ):
        watch = Watch(server)
        asyncio.run(run(cluster, watch))
    for each in watch.wrong:
        print("WRONG:", each)
    return int(bool(watch.wrong))


if __name__ == "__main__":
    sys.exit(main())
