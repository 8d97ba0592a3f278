"""What the actions on one key of an ordered queue cost: `python -m bench.key_actions`.

Each case compares two runs in one partition. All workers run in this process.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from statistics import median
from typing import Any, Final

from bench.backlog import memory_bytes
from bench.ordered import filled, run_cases, send, until, working
from bench.sizing import cpu_seconds
from millpond import Client, Message
from millpond.testing import LocalCluster

SMALL_KEYS: Final = 60
"""How many keys with three messages each action is measured on."""
OTHER_KEYS: Final = 100
PAUSED_KEYS: Final = 100_000
HEALTHY_MESSAGES: Final = 60_000


async def _costs(client: Client, cluster: LocalCluster, others: int) -> dict[str, float]:
    """Return each action's CPU time in the client and the broker, beside this many blocked messages."""
    admin = client.admin
    small = range(OTHER_KEYS, OTHER_KEYS + SMALL_KEYS)
    backlog = [at % OTHER_KEYS for at in range(others)]
    topic = await filled(client, [*small, *backlog[: others // 2], *small, *backlog[others // 2 :], *small])
    await admin.alter_queue(topic, topic, order="key", retries=[3600] * 3)

    async def fail(message: Message[Any, Any]) -> None:
        message.nack(reason="503")

    actions: dict[str, Callable[..., Awaitable[object]]] = {
        "describe": admin.describe_queue,
        "retry": admin.retry_now,
        "purge": admin.purge,
    }
    costs = {}
    async with working(client, topic, fail):
        while (await admin.describe_queue(topic, topic)).waiting < others + 3 * SMALL_KEYS:
            await asyncio.sleep(1)
        for name, action in actions.items():
            before = time.process_time() + cpu_seconds(cluster)
            for key in small:
                await action(topic, topic, keys=[b"%d" % key])
            costs[name] = (time.process_time() + cpu_seconds(cluster) - before) / SMALL_KEYS
    return costs


async def one_key(client: Client, cluster: LocalCluster) -> str:
    """A key with three messages, beside a thousand others and beside a million."""
    few, many = [await _costs(client, cluster, others) for others in (1000, 1_000_000)]
    return "; ".join(f"{it} {1000 * few[it]:.1f} and {1000 * many[it]:.1f} ms of CPU time" for it in few)


async def paused_keys(client: Client, cluster: LocalCluster) -> str:
    """Healthy keys before and after many others are paused with a message each, and after a failover."""
    topic = await filled(client, [])
    await client.admin.alter_queue(topic, topic, order="key")
    handled = []

    async def note(message: Message[Any, Any]) -> None:
        handled.append(int(message.key))

    async def serve(messages: int) -> float:
        handled.clear()
        began = time.monotonic()
        await send(client, topic, [at % 1000 for at in range(messages)])
        await until(lambda: len(handled) >= messages)
        assert max(handled) < 1000, "a paused key was delivered"
        return time.monotonic() - began

    async def pace() -> float:
        return 1 / median([await serve(HEALTHY_MESSAGES) for _ in range(3)])

    async with working(client, topic, note):
        alone = await pace()
        before = memory_bytes()
        paused = range(1000, 1000 + PAUSED_KEYS)
        await client.admin.pause_queue(topic, topic, keys=[b"%d" % key for key in paused])
        await send(client, topic, paused)
        await serve(1)
        grown = max(size - before[pid] for pid, size in memory_bytes().items() if pid in before)
        beside = await pace()
        cluster.kill((await client.admin.describe_topic(topic)).partitions[0].leader)
        await serve(1)
        after = await pace()
    return (
        f"healthy keys have {beside / alone:.2f} of their pace, and {after / alone:.2f} after a failover; "
        f"a broker has grown by at most {grown / 1e6:.0f} MB"
    )


if __name__ == "__main__":
    run_cases("bench.key_actions", __doc__, {one_key: 1, paused_keys: 3})
