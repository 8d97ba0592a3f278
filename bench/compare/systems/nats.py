"""NATS with JetStream, with nats-py. A stream is what a partition is elsewhere.

Keyed records go to one stream, with the key in the subject, which is how NATS keeps each key's order.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Final

import nats
from nats.js.api import AckPolicy, ConsumerConfig, DeliverPolicy, RetentionPolicy

from bench.compare.processes import START_SECONDS_MAX, output, ports, program, running, until_listening
from bench.compare.settings import Setting
from bench.compare.system import TOGETHER, Client, Note, Parts, Server, System

FETCH_SECONDS: Final = 0.5
UNDER_WAY_MAX: Final = 4_000
"""Of all producers together. A stream refuses records while 10,000 are waiting."""


def serve(directory: Path, setting: Setting, stack: ExitStack) -> Server:
    server, nodes, found = program("nats-server"), setting.nodes, ports(2 * setting.nodes)
    routes = ", ".join(f"nats://127.0.0.1:{port}" for port in found[nodes:])
    for node in range(nodes):
        place = directory / str(node)
        place.mkdir()
        always = "sync_interval: always" if setting.sync else ""
        text = f"server_name: n{node}\nhost: 127.0.0.1\nport: {found[node]}\n"
        text += f'jetstream {{ store_dir: "{place}"\n{always} }}\n'
        if nodes > 1:
            text += (
                f"cluster {{ name: compared, listen: 127.0.0.1:{found[nodes + node]}, routes: [{routes}] }}\n"
            )
        (place / "conf").write_text(text)
        stack.enter_context(running((server, "-c", str(place / "conf")), place / "log"))
    until_listening(found[:nodes])
    version = output(server, "--version").split()[-1].removeprefix("v")
    return Server({"servers": [f"nats://127.0.0.1:{port}" for port in found[:nodes]]}, version)


class Nats(Client):
    async def open(self, *, is_prompt: bool) -> None:
        del is_prompt
        self._connection = await nats.connect(self.address["servers"])
        pending_max = UNDER_WAY_MAX // self.setting.producers if self.purpose == "keyed" else 1_000_000
        self._stream = self._connection.jetstream(timeout=60, publish_async_max_pending=pending_max)

    async def close(self) -> None:
        await self._stream.publish_async_completed()
        await self._connection.close()

    async def create(self) -> None:
        retention = RetentionPolicy.WORK_QUEUE if self.purpose == "jobs" else RetentionPolicy.LIMITS
        deadline = time.monotonic() + START_SECONDS_MAX
        while True:
            try:
                await self._connection.jetstream(timeout=2).add_stream(
                    name=self.topic,
                    subjects=[f"{self.topic}.*" if self.purpose == "keyed" else self.topic],
                    num_replicas=self.setting.nodes,
                    retention=retention,
                )
            except nats.errors.Error:  # a cluster elects its leaders first
                if time.monotonic() >= deadline:
                    raise
                await asyncio.sleep(0.2)
            else:
                return

    async def send(self, value: bytes) -> None:
        await self._stream.publish(self.topic, value)

    async def offer(self, value: bytes) -> None:
        await self._stream.publish_async(self.topic, value)

    async def send_each(self, parts: Parts) -> None:
        publish = self._stream.publish_async
        step = min(TOGETHER, UNDER_WAY_MAX // self.setting.producers)
        for part in parts:
            for at in range(0, len(part), step):
                await asyncio.gather(*[await publish(self.topic, value) for value in part[at : at + step]])

    async def read(self) -> AsyncIterator[list[bytes]]:
        await self.join(None)
        async for found in self.read_share():
            yield found

    async def join(self, group: str | None) -> None:
        config = ConsumerConfig(ack_policy=AckPolicy.NONE)
        self._subscription = await self._stream.pull_subscribe(self.topic, group, config=config)

    async def read_share(self) -> AsyncIterator[list[bytes]]:
        while True:
            yield [message.data for message in await _fetch(self._subscription, TOGETHER)]

    async def drain(self, count: int) -> None:
        config = ConsumerConfig(max_ack_pending=2 * TOGETHER)
        subscription = await self._stream.pull_subscribe(self.topic, "workers", config=config)
        while count > 0:
            for message in await _fetch(subscription, min(count, TOGETHER)):
                await message.ack()
                count -= 1
        while (await subscription.consumer_info()).num_ack_pending:
            await asyncio.sleep(0.001)

    async def follow(self, note: Note) -> None:
        subscription = await self._stream.subscribe(self.topic, ordered_consumer=True)
        async for message in subscription.messages:
            note(message.data)

    async def handle(self, note: Note) -> None:
        # Pushed, since a pull takes one job for each round trip, or else waits until it has many.
        subscription = await self._stream.subscribe(self.topic, durable="workers", manual_ack=True)
        async for message in subscription.messages:
            note(message.data)
            await message.ack()

    async def prime(self) -> None:
        for _ in range(self.setting.partitions):
            await self._stream.publish(f"{self.topic}.prime", b"0")

    async def offer_keyed(self, key: bytes, value: bytes) -> None:
        await self._stream.publish_async(f"{self.topic}.{key.decode()}", value)

    async def follow_keyed(self, note: Note) -> None:
        subscription = await self._stream.subscribe(
            f"{self.topic}.*", ordered_consumer=True, deliver_policy=DeliverPolicy.NEW
        )
        async for message in subscription.messages:
            note(message.data)


async def _fetch(subscription: Any, count: int) -> list[Any]:
    with suppress(TimeoutError):
        return await subscription.fetch(count, timeout=FETCH_SECONDS)
    return []


SYSTEM = System(serve, Nats, can_be_slowed=False)
