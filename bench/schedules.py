"""Scheduled messages, priorities and requests on three real brokers, which share the machine's cores with
this process.

Messages are scheduled by requests of 200, as the SDK makes them for many callers, but without its time for
each call.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from typing import Any, Final

from bench.metadata import Row, at, row
from bench.replicated import brokers_cpu_seconds
from bench.serving import resident_mb
from millpond._transport.producer.pipeline import new_producer_id
from millpond._transport.producer.scheduling import SCHEDULES, coordinator_of
from millpond.client import Client
from millpond.errors import MillpondError
from millpond.producer import Producer
from millpond.testing import LocalCluster
from millpond.v1 import schedules_pb2 as pb
from millpond.wire.schedules import PARTITIONS, SCHEDULED_TOPIC
from millpond.worker import Message

MESSAGES: Final = 1_000_000
MESSAGE_BYTES: Final = 100
DIGITS: Final = 12
REQUEST_MESSAGES: Final = 200
WARM_MESSAGES: Final = 40_000
PROBE_SECONDS: Final = 10.0
PROBES_A_SECOND: Final = 100
BESIDE_SECONDS: Final = 0.02
"""Between two messages of another queue."""
WAIT_SECONDS: Final = 180.0
URGENT: Final = 300
REQUESTS: Final = 6000
REQUESTS_A_SECOND: Final = 300


class Stage:
    """A running cluster, and what is done with it."""

    def __init__(self, cluster: LocalCluster, client: Client) -> None:
        self.cluster, self.client = cluster, client

    async def schedule(self, topic: str, count: int, at_ms: int) -> float:
        """Schedule messages whose values begin with a number, and cannot be compressed, spread over all
        partitions. Return messages a second.
        """
        topic_id = (await self.client.connection.topic(topic, self.client.connection.deadline(60))).topic_id

        async def one_stream(partition: int) -> None:
            producer_id, numbers = new_producer_id(), range(partition, count, PARTITIONS)
            for sequence in range(0, len(numbers), REQUEST_MESSAGES):
                request = pb.ScheduleRequest(
                    partition=partition,
                    producer_id=producer_id,
                    sequence=sequence,
                    messages=[
                        pb.MessageToSchedule(
                            topic_id=topic_id,
                            at_ms=at_ms,
                            value=b"%0*d" % (DIGITS, number) + os.urandom(MESSAGE_BYTES - DIGITS),
                        )
                        for number in numbers[sequence : sequence + REQUEST_MESSAGES]
                    ],
                )
                await self.ask(request)

        began = time.monotonic()
        await asyncio.gather(*map(one_stream, range(PARTITIONS)))
        return count / (time.monotonic() - began)

    async def ask(self, request: pb.ScheduleRequest) -> None:
        """Repeat a request until it is answered."""
        while True:
            try:
                link = self.client.connection.link(coordinator_of(self.client.connection, request.partition))
                answer = await link.call(SCHEDULES, "Schedule", request, 3.0)
            except MillpondError:
                await asyncio.sleep(0.02)
                continue
            assert not answer.HasField("refused"), answer.error
            return

    async def produced(self, topic: str) -> int:
        """How many messages have entered a topic."""
        return sum((await self.client.admin.list_offsets(topic, at="end")).values())

    async def until_produced(self, topic: str, count: int) -> float:
        """When all of them were there, on the monotonic clock."""
        async with asyncio.timeout(WAIT_SECONDS):
            while await self.produced(topic) < count:
                await asyncio.sleep(0.05)
        return time.monotonic()

    async def check(self, topic: str, count: int) -> None:
        """Each number is there once."""
        seen: Counter[int] = Counter()
        async with self.client.consumer(topic, stop="end") as consumer:
            async for batch in consumer.batches():
                seen.update(int(value[:DIGITS]) for value in batch.values)
        twice = sum(times > 1 for times in seen.values())
        assert seen.keys() == set(range(count)), f"{count - len(seen)} of {count} are lost"
        assert not twice, f"{twice} are there twice"

    async def beside(self, took: list[float]) -> None:
        """Send messages to another queue until cancelled, and note the time of each to its handler, in ms."""

        async def handle(message: Message[Any, Any]) -> None:
            took.append(1e3 * (time.perf_counter() - float(message.value)))

        async with (
            self.client.producer() as producer,
            self.client.worker("beside", group="beside", concurrency=10) as worker,
        ):
            working = asyncio.create_task(worker.run(handle))
            try:
                while True:
                    await producer.enqueue("beside", repr(time.perf_counter()).encode())
                    await asyncio.sleep(BESIDE_SECONDS)
            finally:
                working.cancel()

    async def lateness(self) -> list[float]:
        """Of messages that are due while a million others wait, until a consumer has them, in ms."""
        late: list[float] = []
        count = int(PROBE_SECONDS * PROBES_A_SECOND)
        async with self.client.producer() as producer, self.client.consumer("probes") as consumer:

            async def read() -> None:
                async for record in consumer:
                    late.append(1e3 * time.time() - float(record.value or 0))
                    if len(late) == count:
                        return

            reading = asyncio.create_task(read())
            async with asyncio.TaskGroup() as tasks:
                for _ in range(count):
                    due_ms = time.time_ns() // 1_000_000 + 1000
                    tasks.create_task(producer.schedule("probes", b"%d" % due_ms, at=due_ms))
                    await asyncio.sleep(1 / PROBES_A_SECOND)
            await reading
        return sorted(late)


@asynccontextmanager
async def stage() -> AsyncIterator[Stage]:
    async with LocalCluster(brokers=3) as cluster, cluster.client(timeout=60.0) as client:
        for topic in ("later", "beside", "probes", "warm"):
            await client.admin.create_topic(topic, partitions=3)
        found = Stage(cluster, client)
        await found.schedule("warm", WARM_MESSAGES, time.time_ns() // 1_000_000)
        await found.until_produced("warm", WARM_MESSAGES)
        yield found


def _memory() -> dict[int, float]:
    return {pid: resident_mb(pid) for pid in brokers_cpu_seconds()}


def _disk_bytes(cluster: LocalCluster) -> list[int]:
    """Of scheduled messages, on each broker."""
    return [
        sum(file.stat().st_blocks * 512 for file in home.rglob(f"{SCHEDULED_TOPIC}-*/*") if file.is_file())
        for home in cluster.data_dir.glob("broker-*")
    ]


def waiting(messages: int = MESSAGES) -> Iterator[Row]:
    """Many scheduled messages of 100 B: memory, disk, and how late others are meanwhile."""
    yield from asyncio.run(_waiting(messages))


async def _waiting(messages: int) -> list[Row]:
    async with stage() as found:
        before, cpu = _memory(), sum(brokers_cpu_seconds().values())
        year_ms = time.time_ns() // 1_000_000 + 365 * 24 * 3_600_000
        rate = await found.schedule("later", messages, year_ms)
        cpu = sum(brokers_cpu_seconds().values()) - cpu
        grown = sorted((after - before[pid]) * 1e6 / (1 << 20) for pid, after in _memory().items())
        late = await found.lateness()
        own = messages * MESSAGE_BYTES
        disk = sorted(each / own for each in _disk_bytes(found.cluster))
        return [
            row("schedule, requests of 200", "msg/s", [rate], cpu_us_each=1e6 * cpu / messages),
            row("memory for them, a broker", "MiB", grown),
            row("disk for them, a replica", "x values", disk),
            row("late while they wait", "ms", [at(late, 0.5)], p99=at(late, 0.99)),
        ]


def at_once(messages: int = MESSAGES) -> Iterator[Row]:
    """Many scheduled messages that are due at one instant, and another queue meanwhile."""
    yield from asyncio.run(_at_once(messages))


async def _at_once(messages: int) -> list[Row]:
    async with stage() as found:
        rate = await found.schedule("warm", WARM_MESSAGES, time.time_ns() // 1_000_000)
        in_s = 1.3 * messages / rate + 5
        due, due_ms = time.monotonic() + in_s, time.time_ns() // 1_000_000 + int(1000 * in_s)
        await found.schedule("later", messages, due_ms)
        assert time.monotonic() < due - 2, "the machine was slower than expected: run it again"
        calm: list[float] = []
        busy: list[float] = []
        beside = asyncio.create_task(found.beside(calm))
        await asyncio.sleep(due - time.monotonic() - 0.5)
        beside.cancel()
        await asyncio.wait([beside])
        beside = asyncio.create_task(found.beside(busy))
        await asyncio.sleep(due - time.monotonic())
        cpu = sum(brokers_cpu_seconds().values())
        took = await found.until_produced("later", messages) - due
        cpu = sum(brokers_cpu_seconds().values()) - cpu
        beside.cancel()
        await asyncio.wait([beside])
        await found.check("later", messages)
        calm.sort()
        busy.sort()
        return [
            row(f"{messages:,} due at once: produced after", "s", [took], cpu_us_each=1e6 * cpu / messages),
            row("another queue before", "ms", [at(calm, 0.5)], p99=at(calm, 0.99)),
            row("another queue meanwhile", "ms", [at(busy, 0.5)], p99=at(busy, 0.99), worst=busy[-1]),
        ]


def failover(messages: int = MESSAGES) -> Iterator[Row]:
    """A leader of scheduled messages is killed while many wait: until its partitions schedule again."""
    yield from asyncio.run(_failover(messages))


async def _failover(messages: int) -> list[Row]:
    async with stage() as found:
        rate = await found.schedule("warm", WARM_MESSAGES, time.time_ns() // 1_000_000)
        in_s = 1.3 * messages / rate + 20
        due, due_ms = time.monotonic() + in_s, time.time_ns() // 1_000_000 + int(1000 * in_s)
        await found.schedule("later", messages, due_ms)
        topic = await found.client.admin.describe_topic(SCHEDULED_TOPIC)
        leads = Counter(part.leader for part in topic.partitions if part.leader is not None)
        ((victim, count),) = leads.most_common(1)
        lost = [part.partition for part in topic.partitions if part.leader == victim]
        topic_id = (await found.client.admin.describe_topic("warm")).id.bytes

        async def served(partition: int) -> float:
            message = pb.MessageToSchedule(topic_id=topic_id, delay_ms=0, value=b"0")
            await found.ask(
                pb.ScheduleRequest(partition=partition, producer_id=new_producer_id(), messages=[message])
            )
            return time.monotonic() - began

        began = time.monotonic()
        found.cluster.kill(victim - 1)
        took = await asyncio.gather(*map(served, lost))
        await found.cluster.aio.restart(victim - 1)
        assert time.monotonic() < due, "they were to be produced after that"
        await found.until_produced("later", messages)
        await found.check("later", messages)
        pending = messages * count / PARTITIONS
        return [row("until all of its partitions serve", "s", sorted(took), waited_there=pending)]


def urgent(messages: int = MESSAGES) -> Iterator[Row]:
    """Urgent messages behind many normal ones, until a handler has them."""
    yield from asyncio.run(_urgent(messages))


async def _urgent(messages: int) -> list[Row]:
    took: list[float] = []
    done = 0

    async def handle(message: Message[Any, Any]) -> None:
        nonlocal done
        if value := message.value.strip(b"x"):
            took.append(1e3 * (time.perf_counter() - float(value)))
        done += 1
        await asyncio.sleep(0.002)

    async with LocalCluster(brokers=3) as cluster, cluster.client(timeout=60.0) as client:
        await client.admin.create_topic("jobs", partitions=3)
        async with (
            client.producer() as producer,
            client.worker("jobs", group="workers", concurrency=10) as worker,
        ):
            await producer.send_many("jobs", [b"x" * MESSAGE_BYTES] * messages)
            await producer.send("jobs", b"x", priority="critical")
            working = asyncio.create_task(worker.run(handle))
            while done < 2000:
                await asyncio.sleep(0.01)
            for number in range(URGENT):
                await producer.enqueue("jobs", repr(time.perf_counter()).encode(), priority="critical")
                await asyncio.sleep(0.03 + 0.0001 * (number % 100))
            async with asyncio.timeout(WAIT_SECONDS):
                while len(took) < URGENT:
                    await asyncio.sleep(0.01)
            left = messages - done
            await worker.close()
            await working
    took.sort()
    return [
        row("urgent message to its handler", "ms", [at(took, 0.5)], p99=at(took, 0.99), behind=float(left))
    ]


def requests(messages: int = REQUESTS) -> Iterator[Row]:
    """Requests, until the asker has the reply; then with `flush=interval`, for a topic without syncs."""
    yield from asyncio.run(_requests(messages))


async def _requests(messages: int) -> list[Row]:
    rows = []
    async with LocalCluster(brokers=3) as cluster, cluster.client() as client, cluster.client() as other:
        for flush in ("commit", "interval"):
            await client.admin.create_topic(flush, partitions=3, config={"flush": flush})
            async with (
                client.producer() as producer,
                other.worker(flush, group="answers", concurrency=50) as worker,
            ):
                working = asyncio.create_task(worker.run(_answer))
                alone = [await _asked(producer, flush) for _ in range(100)]
                cpu, own = sum(brokers_cpu_seconds().values()), time.process_time()
                began = time.perf_counter()
                asking = []
                for number in range(messages):
                    asking.append(asyncio.create_task(_asked(producer, flush)))
                    await asyncio.sleep(began + (number + 1) / REQUESTS_A_SECOND - time.perf_counter())
                took = sorted(await asyncio.gather(*asking))
                costs = {
                    "brokers_ms_each": 1e3 * (sum(brokers_cpu_seconds().values()) - cpu) / messages,
                    "client_ms_each": 1e3 * (time.process_time() - own) / messages,
                }
                await worker.close()
                await working
            alone.sort()
            rows += [
                row(f"one after the other, flush={flush}", "ms", [at(alone, 0.5)], p99=at(alone, 0.99)),
                row(f"300 a second, flush={flush}", "ms", [at(took, 0.5)], p99=at(took, 0.99), **costs),
            ]
    return rows


async def _answer(message: Message[Any, Any]) -> Any:
    return message.value


async def _asked(producer: Producer[bytes, bytes], topic: str) -> float:
    """One request; how long it took, in ms."""
    began = time.perf_counter()
    await producer.request(topic, b"x" * MESSAGE_BYTES)
    return 1e3 * (time.perf_counter() - began)


LONG_SECTIONS = {
    "schedules": waiting,
    "schedules-at-once": at_once,
    "schedules-failover": failover,
    "urgent": urgent,
    "requests": requests,
}
"""Each takes one or two minutes; `--records` takes fewer messages."""
