"""Go and Python share a topic, a group and a queue while brokers are killed. GO_KILLS=n sets how often."""

import asyncio
import os
import subprocess
from collections import Counter, defaultdict
from pathlib import Path

import pytest

from millpond.testing import LocalCluster
from tests.support.waiting import until

MODULE = Path(__file__).parents[3] / "client/go"
KILLS = int(os.environ.get("GO_KILLS") or 3)
TOPIC = "mixed"
PATIENCE = 90
pytestmark = pytest.mark.timeout(400 + 20 * KILLS)


class Account:
    """What became of each record, by its value `PRODUCER-NUMBER`."""

    def __init__(self):
        self.acked = {}
        self.seen = {(what, who): Counter() for what in ("read", "handled") for who in ("go", "python")}
        self.has_go_sent_all = False

    async def listen(self, lines):
        async for line in lines:
            what, value, *place = line.decode().split()
            if what == "acked":
                self.acked[value] = tuple(map(int, place))
            elif what == "sent":
                self.has_go_sent_all = True
            else:
                self.seen[what, "go"][value] += 1

    async def progress(self):
        """Wait until every member and worker has had further records, and each producer acknowledgements."""

        def counts():
            producers = Counter(value.partition("-")[0] for value in list(self.acked))
            return [producers[name] for name in ("go0", "go3", "python")] + [
                len(it) for it in self.seen.values()
            ]

        before = counts()
        await until(
            lambda: all(new >= old + 50 for old, new in zip(before, counts(), strict=True)), seconds=PATIENCE
        )

    def total(self, what):
        return self.seen[what, "go"] + self.seen[what, "python"]


async def produce(client, account, stopped):
    async with client.producer(compression="zstd") as producer:
        for first in range(0, 10**9, 5):
            values = [f"python-{number}" for number in range(first, first + 5)]
            deliveries = [await producer.enqueue(TOPIC, value.encode()) for value in values]
            for value, delivery in zip(values, deliveries, strict=True):
                ack = await delivery
                account.acked[value] = ack.partition, ack.offset
            if stopped.is_set():
                return


async def read(client, account):
    async with client.consumer(TOPIC, group="readers") as consumer:
        async for record in consumer:
            account.seen["read", "python"][record.value.decode()] += 1


async def work(client, account):
    async def handle(message):
        account.seen["handled", "python"][message.value.decode()] += 1

    async with client.worker(TOPIC, group="workers") as worker:
        await worker.run(handle)


async def check(client, account):
    async with client.consumer(TOPIC, stop="end") as consumer:
        log = [(record.value.decode(), (record.partition, record.offset)) async for record in consumer]
    assert sorted(log) == sorted(account.acked.items()), (
        "each record is there once, where it was acknowledged"
    )
    numbers = defaultdict(list)
    for value, (partition, _) in log:
        producer, number = value.split("-")
        numbers[producer, partition].append(int(number))
    assert all(each == sorted(each) for each in numbers.values()), "each producer's order is kept"
    print(f"\n{KILLS} kills, {len(log)} records, none lost, doubled or out of order in the log")
    for what in ("read", "handled"):
        assert account.total(what).keys() == account.acked.keys()
        by_go, again = len(account.seen[what, "go"]), account.total(what).total() - len(log)
        in_go = account.seen[what, "go"].total() - by_go
        print(f"all were {what}: {by_go} by Go; {again} came again, {in_go} of them from Go to Go")


async def test_every_record_is_accounted_for(tmp_path):
    build = ["go", "build", "-race", "-o", tmp_path / "mixed", "./internal/mixed"]
    await asyncio.to_thread(subprocess.run, build, cwd=MODULE, check=True)
    account, stopped = Account(), asyncio.Event()
    async with LocalCluster(3) as cluster, cluster.client() as client, asyncio.TaskGroup() as tasks:
        await client.admin.create_topic(TOPIC, partitions=6)
        go = await asyncio.create_subprocess_exec(
            tmp_path / "mixed",
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env=os.environ | {"MILLPOND_BOOTSTRAP": cluster.bootstrap},
        )
        try:
            tasks.create_task(account.listen(go.stdout))
            producing = tasks.create_task(produce(client, account, stopped))
            readers = [tasks.create_task(each(client, account)) for each in (read, work)]
            for kill in range(KILLS):
                await account.progress()
                cluster.kill(kill % 3)
                await account.progress()
                await cluster.aio.restart(kill % 3)
                await cluster.aio.wait_ready()
            stopped.set()
            go.stdin.write(b"\n")
            await producing
            await until(lambda: account.has_go_sent_all, seconds=PATIENCE)
            await until(
                lambda: min(len(account.total(it)) for it in ("read", "handled")) >= len(account.acked),
                seconds=PATIENCE,
            )
            go.stdin.close()
            assert await go.wait() == 0
            for each in readers:
                each.cancel()
        finally:
            if go.returncode is None:
                go.kill()
                await go.wait()
        await check(client, account)
