"""This product, through its SDK with the default options."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from contextlib import AsyncExitStack, ExitStack
from pathlib import Path
from typing import Any, Final

import millpond
import millpond.sync
import millpond.sync.consumer  # the SDK would import these two within the first timed call
import millpond.worker
from bench.compare.records import Invoice, ModelRecord
from bench.compare.settings import MEMBERS, Setting
from bench.compare.system import (
    QUIET_SECONDS,
    TOGETHER,
    Client,
    KeyedParts,
    Note,
    Parts,
    Server,
    System,
    Writer,
)
from millpond.testing import LocalCluster

WARM_REQUESTS: Final = 10
"""A broker offers a direct connection after 16 requests and responses."""


def serve(
    directory: Path, setting: Setting, stack: ExitStack, config: dict[str, int] | None = None
) -> Server:
    cluster = stack.enter_context(LocalCluster(brokers=setting.nodes, data_dir=directory, config=config))
    metrics = [cluster.http_address(node) for node in range(setting.nodes)]
    return Server({"bootstrap": cluster.bootstrap}, millpond.__version__, (), metrics, is_direct=not config)


class Millpond(Client):
    async def open(self, *, is_prompt: bool) -> None:
        del is_prompt  # one producer serves both purposes
        assert millpond.__file__.startswith(self.address.get("source", "")), "the SDK is of another release"
        self._stack = AsyncExitStack()
        self._client = await self._stack.enter_async_context(millpond.connect(self.address["bootstrap"]))
        self._producer = await self._stack.enter_async_context(self._client.producer())

    async def close(self) -> None:
        await self._stack.aclose()

    async def create(self) -> None:
        partitions = MEMBERS if self.purpose in ("shared", "jobs") else self.setting.partitions
        config = {"flush": "commit" if self.setting.sync else "interval"}
        await self._client.admin.create_topic(self.topic, partitions=partitions, config=config, timeout=120)

    async def warm(self) -> None:
        topic = await self._client.admin.describe_topic(self.topic)
        for _ in range(WARM_REQUESTS):
            for partition in _one_for_each_leader(topic):
                await self._producer.enqueue(self.topic, b"0", partition=partition)
            await self._producer.flush()

    async def send_each(self, parts: Parts) -> None:
        enqueue, topic = self._producer.enqueue, self.topic
        for part in parts:
            for value in part:
                await enqueue(topic, value)
        await self._producer.flush()

    async def send_many(self, parts: Parts) -> None:
        for part in parts:
            await self._producer.send_many(self.topic, part)

    async def send(self, value: bytes) -> None:
        await self._producer.send(self.topic, value)

    async def offer(self, value: bytes) -> None:
        await self._producer.enqueue(self.topic, value)

    async def read(self) -> AsyncIterator[list[bytes]]:
        consumer = await self._stack.enter_async_context(self._client.consumer(self.topic))
        while True:
            yield [record.value for record in await consumer.poll(TOGETHER, QUIET_SECONDS)]

    async def read_columns(self) -> AsyncIterator[list[bytes]]:
        consumer = await self._stack.enter_async_context(self._client.consumer(self.topic))
        async for batch in consumer.batches():
            yield batch.values

    async def join(self, group: str) -> None:
        member = self._client.consumer(self.topic, group=group, start="end")
        self._member = await self._stack.enter_async_context(member)
        while len(self._member.assignment) != 1:
            await self._member.poll(timeout=QUIET_SECONDS)

    async def read_share(self) -> AsyncIterator[list[bytes]]:
        ((topic, partition),) = self._member.assignment
        await self._member.seek(topic, partition, offset=0)
        while True:
            yield [record.value for record in await self._member.poll(TOGETHER, QUIET_SECONDS)]

    async def drain(self, count: int) -> None:
        last = {}
        worker = await self._stack.enter_async_context(self._client.worker(self.topic, group=self.topic))
        async for message in worker:
            last[message.partition] = message.ack()
            if not (count := count - 1):
                break
        for settlement in last.values():
            await settlement

    async def follow(self, note: Note) -> None:
        async for record in await self._stack.enter_async_context(self._client.consumer(self.topic)):
            note(record.value)

    async def handle(self, note: Note) -> None:
        async def take(message: millpond.Message) -> None:
            note(message.value)

        worker = await self._stack.enter_async_context(self._client.worker(self.topic, group=self.topic))
        await worker.run(take)

    async def prime(self) -> None:
        for partition in range(self.setting.partitions):
            await self._producer.enqueue(self.topic, b"0", partition=partition)
        await self._producer.flush()

    async def send_keyed(self, parts: KeyedParts) -> None:
        enqueue, topic = self._producer.enqueue, self.topic
        for keys, values in parts:
            for key, value in zip(keys, values, strict=True):
                await enqueue(topic, value, key=key)
        await self._producer.flush()

    async def send_keyed_many(self, parts: KeyedParts) -> None:
        for keys, values in parts:
            await self._producer.send_many(self.topic, values, keys=keys)

    async def offer_keyed(self, key: bytes, value: bytes) -> None:
        await self._producer.enqueue(self.topic, value, key=key)

    async def follow_keyed(self, note: Note) -> None:
        async for record in await self._stack.enter_async_context(
            self._client.consumer(self.topic, start="end")
        ):
            note(record.value)

    async def small_batches(self, value: bytes) -> Callable[[], Awaitable[int]]:
        # It uses private modules, which the earlier release, whose client this is too, has under other names.
        from bench.compare.small_batches import open_requests  # noqa: PLC0415 - see above

        return await open_requests(self.address["bootstrap"], self.topic, value, self._stack)

    def model_writer(self) -> Writer:
        return self._writer(Invoice)

    def dict_writer(self) -> Writer:
        return self._writer(dict)

    def _writer(self, kind: type) -> Writer:
        stack = ExitStack()
        self._stack.push_async_callback(asyncio.to_thread, stack.close)
        client = stack.enter_context(millpond.sync.connect(self.address["bootstrap"]))
        producer = stack.enter_context(client.producer(value_serializer=kind, compression="lz4"))
        if self.purpose == "keyed":  # nobody reads these tombstones
            topic = client.admin.describe_topic(self.topic)
            for _ in range(WARM_REQUESTS):
                for partition in _one_for_each_leader(topic):
                    producer.enqueue(self.topic, None, key=b"warm", partition=partition)
                producer.flush()

        def write(parts: Iterable[list[Any]]) -> None:
            for part in parts:
                for key, invoice, headers in part:
                    producer.enqueue(self.topic, invoice, key=key, headers=headers)
            producer.flush()

        return write

    def read_models(self, group: str) -> Iterator[ModelRecord]:
        with (
            millpond.sync.connect(self.address["bootstrap"]) as client,
            client.consumer(self.topic, group=group, value_deserializer=Invoice) as consumer,
        ):
            for record in consumer:
                yield record.key, record.value, record.headers


def _one_for_each_leader(topic: Any) -> Iterable[int]:
    return {each.leader: each.partition for each in topic.partitions}.values()


SYSTEM = System(serve, Millpond)
