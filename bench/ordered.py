"""What an ordered queue does in one partition: `python -m bench.ordered`.

It uses only calls that the previous release has too, so the same file measures both. All workers run in this
process. Each case has a new cluster: `blocked_keys` of three brokers, and the others of one.
"""

from __future__ import annotations

import argparse
import asyncio
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import count, pairwise
from typing import Any

import millpond
from millpond import Client, Message, Worker
from millpond.testing import LocalCluster

Handler = Callable[[Message[Any, Any]], Awaitable[None]]
SECONDS_MAX = 600.0
_numbers = count()


async def send(client: Client, topic: str, keys: Sequence[int]) -> None:
    """Send one message for each of these keys."""
    async with client.producer() as producer:
        for at in range(0, len(keys), 1000):
            part = [b"%d" % key for key in keys[at : at + 1000]]
            await producer.send_many(topic, [b"x" * 100] * len(part), keys=part)


async def filled(client: Client, keys: Sequence[int]) -> str:
    """Return a new topic with messages of these keys."""
    topic = f"ordered-{next(_numbers)}"
    await client.admin.create_topic(topic, partitions=1)
    await send(client, topic, keys)
    return topic


@asynccontextmanager
async def working(
    client: Client, topic: str, handler: Handler, **options: Any
) -> AsyncIterator[Worker[Any, Any]]:
    """Run a worker while this lasts."""
    async with client.worker(topic, group=topic, order="key", **options) as worker:
        running = asyncio.create_task(worker.run(handler))
        yield worker
        await worker.close()
        await running


async def until(holds: Callable[[], object]) -> None:
    """Wait for a condition. The case has the deadline."""
    while not holds():
        await asyncio.sleep(0.005)


async def empty_handlers(client: Client, _cluster: LocalCluster) -> str:
    """Messages a second of one worker, by the number of keys."""
    rates = {}
    for keys in (1, 100, 100_000):
        topic = await filled(client, [number % keys for number in range(200_000)])
        times = list[float]()

        async def note(_message: Message[Any, Any], times: list[float] = times) -> None:
            times.append(time.monotonic())

        async with working(client, topic, note, concurrency=20):
            await until(lambda times=times: len(times) >= 200_000)  # type: ignore[misc]  # a default
        rates[keys] = round(len(times) / (times[-1] - times[0]))
    return f"messages a second by keys: {rates}"


async def more_workers(client: Client, _cluster: LocalCluster) -> str:
    """Eight workers against one, with 500 keys and handlers of 100 ms."""
    done = Counter[int]()
    for workers in (1, 8):

        async def call(_message: Message[Any, Any], workers: int = workers) -> None:
            await asyncio.sleep(0.1)
            done[workers] += 1

        topic = await filled(client, [number % 500 for number in range(5000)])
        async with AsyncExitStack() as stack:
            for _ in range(workers):
                await stack.enter_async_context(working(client, topic, call, concurrency=1))
            await asyncio.sleep(1)
            done[workers] = 0
            await asyncio.sleep(5)
            done[-workers] = done[workers]
    return f"eight workers do {done[-8] / done[-1]:.2f} times as much as one"


async def deploy(client: Client, _cluster: LocalCluster) -> str:
    """The longest pause of other keys while a worker joins, and another stops during a handler of 15 s."""
    times = list[float]()

    async def call(message: Message[Any, Any]) -> None:
        times.append(time.monotonic())
        await asyncio.sleep(15 if message.key == b"-1" else 0.05)

    topic = await filled(client, [-1, *(number % 50 for number in range(20_000))])
    async with working(client, topic, call, concurrency=10) as old:
        await asyncio.sleep(1)
        async with working(client, topic, call, concurrency=10):
            await asyncio.sleep(2)
            await old.close()
            await asyncio.sleep(1)
    return f"the longest pause is {max(later - earlier for earlier, later in pairwise(times)):.2f} s"


async def quiet_key(client: Client, _cluster: LocalCluster) -> str:
    """How many messages a busy key runs at most before a quiet one, behind 100 keys with 400 each."""
    begun = Counter[bytes]()
    before_quiet = Counter[bytes]()

    async def call(message: Message[Any, Any]) -> None:
        if message.key == b"-1":
            before_quiet.update(begun)
        begun[message.key] += 1
        await asyncio.sleep(0.02)

    topic = await filled(client, [number % 100 for number in range(40_000)])
    async with working(client, topic, call, concurrency=20, fair="key"):
        await until(lambda: begun.total() > 1000)
        await send(client, topic, [-1])
        begun.clear()
        await until(lambda: b"-1" in begun)
    return f"a busy key begins at most {max(before_quiet.values(), default=0)} before the quiet one"


class Customers:
    """A handler that fails for an hour on negative keys, and checks the order of all keys."""

    def __init__(self) -> None:
        self.blocked = dict[bytes, int]()
        """The offset of each blocked key's first message."""
        self.healthy = set[int]()
        """The offsets of the healthy messages that were handled."""
        self.out_of_order = 0
        self._latest = dict[bytes, int]()

    async def call(self, message: Message[Any, Any]) -> None:
        """Handle a message. One that is redelivered is not out of order."""
        key, offset = message.key, message.offset
        if key.startswith(b"-"):
            self.out_of_order += self.blocked.setdefault(key, offset) != offset
            message.nack(3600)
        elif offset not in self.healthy:
            self.healthy.add(offset)
            self.out_of_order += offset < self._latest.get(key, 0)
            self._latest[key] = offset

    async def serve(self, client: Client, topic: str, messages: int) -> float:
        """Send messages of up to 1,000 healthy keys, and return the seconds until all are handled."""
        began = time.monotonic()
        total = len(self.healthy) + messages
        await send(client, topic, [number % 1000 for number in range(messages)])
        await until(lambda: len(self.healthy) >= total)
        return time.monotonic() - began


async def blocked_keys(client: Client, cluster: LocalCluster) -> str:
    """The pace of 1,000 healthy keys behind 100,000 blocked ones with a million messages, and without. Then
    the time from killing the partition's leader until a new message of a healthy key is handled.
    """
    seconds = []
    for blocked in (0, 100_000):
        customers = Customers()
        topic = await filled(client, [-1 - number % 100_000 for number in range(10 * blocked)])
        async with working(client, topic, customers.call, concurrency=20):
            await customers.serve(client, topic, 1)
            await until(lambda seen=customers.blocked, blocked=blocked: len(seen) >= blocked)  # type: ignore[misc]  # a default
            seconds.append(await customers.serve(client, topic, 100_000))
            if blocked:
                leader = await asyncio.to_thread(cluster.leader, topic)
                assert leader is not None
                killed = time.monotonic()
                cluster.kill(leader)
                await customers.serve(client, topic, 1)
                failover_seconds = time.monotonic() - killed
                seconds.append(await customers.serve(client, topic, 100_000))
        assert not customers.out_of_order, f"{customers.out_of_order} messages were out of order"
    return (
        f"healthy keys have {seconds[0] / seconds[1]:.2f} of their pace behind blocked ones; "
        f"a failover stalls them for {failover_seconds:.1f} s, and leaves them {seconds[0] / seconds[2]:.2f}"
    )


Case = Callable[[Client, LocalCluster], Awaitable[str]]


async def measure(case: Case, brokers: int) -> None:
    """Print the result of a case, on a new cluster."""
    cluster = LocalCluster(brokers=brokers)
    async with cluster, millpond.connect(cluster.bootstrap) as client, asyncio.timeout(SECONDS_MAX):
        print(f"{case.__name__}: {await case(client, cluster)}", flush=True)


def run_cases(module: str, description: str, brokers: Mapping[Case, int]) -> None:
    """Run the cases that the command line names, or all. `brokers` has each case's number of brokers."""
    cases = {case.__name__: case for case in brokers}
    parser = argparse.ArgumentParser(prog=f"python -m {module}", description=description)
    parser.add_argument("--cases", nargs="+", choices=cases, default=list(cases))
    for name in parser.parse_args().cases:
        asyncio.run(measure(cases[name], brokers[cases[name]]))


if __name__ == "__main__":
    run_cases(
        "bench.ordered",
        __doc__,
        {empty_handlers: 1, more_workers: 1, deploy: 1, quiet_key: 1, blocked_keys: 3},
    )
