"""Messages with a priority and a time to live, on a real broker."""

from __future__ import annotations

import asyncio
import time

import pytest

import millpond.sync
from millpond.client import Client
from millpond.errors import InvalidRequest, UnknownTopic
from millpond.testing import LocalCluster


async def values(client: Client, topic: str) -> list[bytes | None]:
    async with client.consumer(topic, stop="end") as consumer:
        return sorted([record.value async for record in consumer])


async def test_each_priority_has_a_topic_that_comes_and_goes_with_its_own(
    client: Client, millpond_topic: str
) -> None:
    """It has the partitions and settings of its topic. One that somebody made himself stays."""
    topic, admin = millpond_topic, client.admin
    await admin.create_topic(topic, partitions=3, config={"retention_ms": 1000_000})
    await admin.create_topic(f"{topic}.high", partitions=1)
    async with client.producer() as producer:
        with pytest.raises(UnknownTopic):
            producer.send_nowait(topic, b"first", priority="low")
        acks = await asyncio.gather(
            *(producer.send(topic, b"%d" % number, priority="low") for number in range(20))
        )
        assert {ack.topic for ack in acks} == {f"{topic}.low"}
        await producer.send_nowait(topic, b"now", priority="low")
        await producer.send_many(topic, [b"a", b"b"], priority="background")
        with pytest.raises(InvalidRequest, match="topic of its own"):
            await producer.enqueue(topic, b"h", priority="high")
        await (await producer.enqueue(topic, b"h", priority="critical"))
        await producer.send(topic, b"n", priority="normal")
        await producer.topic(topic, priority="critical").send(b"c")
        assert len(await values(client, topic)) == 26
        assert len(await values(client, f"{topic}.low")) == 21
        assert await values(client, f"{topic}.background") == [b"a", b"b"]
        assert await values(client, f"{topic}.critical") == [b"c", b"h"]
        low = await admin.describe_topic(f"{topic}.low")
        assert (len(low.partitions), low.config["retention_ms"]) == (3, "1000000")
        await admin.delete_topic(topic)
        names = {each.name for each in await admin.list_topics() if each.name.startswith(topic)}
        assert names == {f"{topic}.high"}
        with pytest.raises(UnknownTopic) as raised:
            await producer.send(topic, b"late", priority="low")
        assert raised.value.topic == topic
    await admin.delete_topic(f"{topic}.high")


async def test_a_time_to_live_is_a_header_beside_those_of_the_message(
    client: Client, millpond_topic: str
) -> None:
    await client.admin.create_topic(millpond_topic, partitions=1)
    before = time.time_ns() // 1_000_000
    async with client.producer() as producer:
        await producer.send(millpond_topic, b"v", headers={"a": b"1"}, ttl=60)
        await producer.send_nowait(millpond_topic, b"v", ttl=60.0)
        await (await producer.enqueue(millpond_topic, b"v", ttl=60))
        await producer.send_many(millpond_topic, iter([b"v", b"v"]), headers=[{"a": b"1"}, None], ttl=60)
        await producer.send_many(millpond_topic, iter([b"v"]), ttl=60)
        for ttl, error in (
            (0, ValueError),
            (float("nan"), ValueError),
            ("60", TypeError),
            (1e12, ValueError),
        ):
            with pytest.raises(error, match="ttl"):
                await producer.send(millpond_topic, b"v", ttl=ttl)  # type: ignore[arg-type]  # what is tested
        with pytest.raises(ValueError, match="priority must be one of critical"):
            await producer.send(millpond_topic, b"v", priority="urgent")  # type: ignore[arg-type]  # what is tested
    after = time.time_ns() // 1_000_000
    async with client.consumer(millpond_topic, stop="end") as consumer:
        headers = [record.headers async for record in consumer]
    assert [had.get("a") for had in headers] == [b"1", None, None, b"1", None, None]
    assert all(before + 60_000 <= int(had["millpond-expires"]) <= after + 60_001 for had in headers)


def test_threads_send_with_them_too(millpond_cluster: LocalCluster, millpond_topic: str) -> None:
    with millpond.sync.connect(millpond_cluster.bootstrap) as client:
        client.admin.create_topic(millpond_topic, partitions=1)
        with client.producer() as producer:
            producer.send(millpond_topic, b"1", priority="high", ttl=60)
            producer.enqueue(millpond_topic, b"2", priority="high").result()
            producer.send_nowait(millpond_topic, b"3", priority="high", ttl=60).result()
            producer.send_many(millpond_topic, [b"4"], priority="high", ttl=60)
            producer.topic(millpond_topic, priority="low").send(b"5")
        with client.consumer(f"{millpond_topic}.high", stop="end") as consumer:
            found = [(record.value, "millpond-expires" in record.headers) for record in consumer]
        assert found == [(b"1", True), (b"2", False), (b"3", True), (b"4", True)]
        client.admin.delete_topic(millpond_topic)
