"""What an ordered queue does in one partition of one broker: `python -m bench.ordered`.

It uses only calls that the previous release has too, so the same file measures both. All workers run in this
process.
"""

from __future__ import annotations

import argparse
import asyncio
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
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


async def empty_handlers(client: Client) -> str:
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


async def more_workers(client: Client) -> str:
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


async def deploy(client: Client) -> str:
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


async def quiet_key(client: Client) -> str:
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


async def blocked_keys(client: Client) -> str:
    """The pace of 1,000 healthy keys behind 100,000 blocked ones with a million messages, and without."""
    seconds = []
    for blocked in (0, 100_000):
        counts = Counter[bool]()

        async def call(message: Message[Any, Any], counts: Counter[bool] = counts) -> None:
            is_blocked = message.key.startswith(b"-")
            counts[is_blocked] += 1
            if is_blocked:
                message.nack(3600)

        topic = await filled(client, [-1 - number % 100_000 for number in range(10 * blocked)])
        async with working(client, topic, call, concurrency=20):
            await send(client, topic, [0])
            await until(lambda counts=counts, blocked=blocked: counts[False] and counts[True] >= blocked)  # type: ignore[misc]  # a default
            began = time.monotonic()
            await send(client, topic, [number % 1000 for number in range(100_000)])
            await until(lambda counts=counts: counts[False] > 100_000)  # type: ignore[misc]  # a default
            seconds.append(time.monotonic() - began)
    return f"healthy keys have {seconds[0] / seconds[1]:.2f} of their pace behind blocked ones"


CASES = {case.__name__: case for case in (empty_handlers, more_workers, deploy, quiet_key, blocked_keys)}


async def measure(bootstrap: str, names: Sequence[str]) -> None:
    """Print the result of each case."""
    async with millpond.connect(bootstrap) as client:
        for name in names:
            async with asyncio.timeout(SECONDS_MAX):
                print(f"{name}: {await CASES[name](client)}", flush=True)


def main() -> None:
    """Run the cases that the command line names, or all."""
    parser = argparse.ArgumentParser(prog="python -m bench.ordered", description=__doc__)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    with LocalCluster(brokers=1) as cluster:
        asyncio.run(measure(cluster.bootstrap, parser.parse_args().cases))


if __name__ == "__main__":
    main()
