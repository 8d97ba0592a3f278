"""Go and Python share a topic, a group and a queue while brokers are killed. GO_KILLS=n sets how often."""

import asyncio
import json
import math
import os
import subprocess
import time
from collections import Counter, defaultdict
from contextlib import suppress
from datetime import datetime
from pathlib import Path

import pytest

from millpond.errors import LeaseLost, MillpondError
from millpond.testing import LocalCluster
from tests.integration.go.repeats import Group, Queue
from tests.support.waiting import until

MODULE = Path(__file__).parents[3] / "client/go"
KILLS = int(os.environ.get("GO_KILLS") or 3)
TOPIC = "mixed"
PARTITIONS = 6
PATIENCE = 90
pytestmark = pytest.mark.timeout(400 + 20 * KILLS)


class Account:
    """What became of each record, by its value `PRODUCER-NUMBER`."""

    def __init__(self):
        self.acked = {}
        self.seen = {(what, who): Counter() for what in ("read", "handled") for who in ("go", "python")}
        self.has_go_sent_all = False
        self.queue, self.group = Queue(), Group()

    async def listen(self, lines):
        async for line in lines:
            if line.startswith(b"{"):
                self._note_event(json.loads(line))
                continue
            what, value, *numbers = line.decode().split()
            place = tuple(map(int, numbers[:2]))
            if what == "acked":
                self.acked[value] = place
            elif what == "sent":
                self.has_go_sent_all = True
            elif what == "read":
                self.note_read("go", value, place, int(numbers[2]) / 1e6)
            else:
                self.note_handled("go", value, place)

    def _note_event(self, event):
        """Take a line of the Go client's log."""
        if "start" not in event:
            print(event)
            return
        at = datetime.fromisoformat(event["time"]).timestamp()
        lost = [range(part.get("start", 0), part["end"]) for part in event.get("lost") or ()]
        for offset in range(event["start"], event["end"]):
            place = event["partition"], offset
            if "ticket" in event:
                self.queue.leases[place].append((at, event["ticket"]))
            elif any(offset in part for part in lost):
                self.queue.lost.add(place)
            else:
                self.queue.confirm(place, at)

    def note_read(self, who, value, place, asked_at):
        self.seen["read", who][value] += 1
        self.group.reads.append((place, asked_at))

    def note_handled(self, who, value, place):
        self.seen["handled", who][value] += 1
        self.queue.handlings[place] += 1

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
        asked_at = time.time()
        async for record in consumer:
            account.note_read("python", record.value.decode(), (record.partition, record.offset), asked_at)
            asked_at = time.time()


async def watch_commits(client, account):
    async def look():
        with suppress(MillpondError):  # the group is not there yet, or fails over
            for each in (await client.admin.describe_group("readers", timeout=2)).offsets:
                account.group.committed_at[each.partition].setdefault(each.committed or 0, time.time())

    await until(look, seconds=math.inf)


async def work(client, account, tasks):
    async def confirm(place, settlement):
        try:
            await settlement
            account.queue.confirm(place, time.time())
        except LeaseLost:
            account.queue.lost.add(place)

    async def handle(message):
        place = message.partition, message.offset
        account.queue.leases[place].append((time.time(), message.lease.ticket))
        account.note_handled("python", message.value.decode(), place)
        tasks.create_task(confirm(place, message.ack()))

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
    commits = account.group.committed_at
    assert len(commits) == PARTITIONS
    assert all(len(each) > 1 for each in commits.values()), "reads are judged by commits"
    assert account.group.faults() == [], "no record is read behind a confirmed commit"
    assert account.queue.faults() == [], "no message comes after its confirmed acknowledgement"
    print(f"none came behind {sum(map(len, commits.values()))} commits or a confirmed acknowledgement")
    print(f"{len(account.queue.lost)} acknowledgements were refused, since their leases had ended")


def test_only_the_forbidden_repeats_are_faults():
    def is_fault(leases, handlings):
        queue = Queue()
        queue.leases[0, 0], queue.handlings[0, 0] = leases, handlings
        queue.confirm((0, 0), 5.0)
        return bool(queue.faults())

    assert not is_fault([(1.0, 1), (2.0, 2)], 2), "the first lease had ended"
    assert not is_fault([(1.0, 2), (6.0, 1)], 2), "an ended lease arrived late"
    assert is_fault([(1.0, 1), (6.0, 2)], 2)
    assert is_fault([(1.0, 1)], 2)
    group = Group()
    group.committed_at[0][10] = 5.0
    group.reads = [((0, 9), 1.0), ((0, 9), 4.0), ((0, 10), 6.0), ((1, 9), 6.0), ((0, 9), 6.0)]
    assert group.faults() == [((0, 9), 6.0)]


async def test_every_record_is_accounted_for(tmp_path):
    build = ["go", "build", "-race", "-o", tmp_path / "mixed", "./internal/mixed"]
    await asyncio.to_thread(subprocess.run, build, cwd=MODULE, check=True)
    account, stopped = Account(), asyncio.Event()
    async with LocalCluster(3) as cluster, cluster.client() as client, asyncio.TaskGroup() as tasks:
        await client.admin.create_topic(TOPIC, partitions=PARTITIONS)
        go = await asyncio.create_subprocess_exec(
            tmp_path / "mixed",
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env=os.environ | {"MILLPOND_BOOTSTRAP": cluster.bootstrap},
        )
        try:
            listening = tasks.create_task(account.listen(go.stdout))
            producing = tasks.create_task(produce(client, account, stopped))
            readers = [tasks.create_task(each(client, account)) for each in (read, watch_commits)]
            readers.append(tasks.create_task(work(client, account, tasks)))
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
                lambda: (
                    min(len(account.total("read")), len(account.queue.confirmed_at)) >= len(account.acked)
                ),
                seconds=PATIENCE,
            )
            go.stdin.close()
            assert await go.wait() == 0
            await listening
            for each in readers:
                each.cancel()
        finally:
            if go.returncode is None:
                go.kill()
                await go.wait()
        await check(client, account)
