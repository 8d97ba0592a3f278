"""A cluster with some of everything, and what a restored one has to have in common with it."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any

from millpond.client import Client
from tests.support.waiting import until

WAIT_SECONDS = 60
TIME_MS = 1_700_000_000_000
"""Of records. Older than any retention, so that nothing may depend on it."""
KEPT = {"retention_ms": -1}


async def fill(client: Client) -> None:
    """Make topics, groups, queues, schedules and rights."""
    admin = client.admin
    await admin.create_topic("orders", partitions=3, config={**KEPT, "segment_bytes": 65536})
    await admin.create_topic("emails", partitions=2, config=KEPT)
    await admin.create_topic("prices", partitions=1, config={"cleanup_policy": "compact"})
    await admin.create_topic("empty", partitions=1)
    await write(client, 0, 300)
    await transact(client)
    await admin.trim_topic("orders", before=7, partition=1)
    async with client.producer() as producer:
        for number in range(40):
            await producer.send("prices", b"%d" % number, key=b"%d" % (number % 4))
        await producer.send("prices", None, key=b"3")
        await producer.send("emails", b"soon", priority="low")
        await producer.send_many("emails", [b"%d" % number for number in range(10)])
        tomorrow = datetime.now(UTC) + timedelta(days=1)
        await producer.schedule("emails", b"later", at=tomorrow, headers={"h": b"1"})
        await producer.schedule("emails", b"named", at=tomorrow, key=b"k", id="mine")
        await producer.schedule(
            "orders", b"nightly", cron="0 2 * * *", timezone="Europe/Berlin", id="nightly"
        )
    await admin.compact_topic("prices")
    async with client.consumer("orders", group="billing", commit="manual") as consumer:
        records = await taken(consumer, 120)
        await consumer.commit()
        assert len(records) == 120
    await work(client)
    await admin.alter_queue("emails", "mailers", lease=60.0, depth=1000)
    await admin.set_queue_defaults("slow-*", rate=5.0)
    await admin.add_members("role:staff", "ann", "bob")
    await admin.add_rule("role:staff", "read", "topic:orders")
    await admin.set_quota("ann", write_rate=1_000_000)
    await admin.create_user("ann", "correct horse")
    for text in ({"type": "string"}, {"type": ["string", "null"]}):
        await admin.register_schema("orders-value", text)
    await admin.register_schema("gone", {"type": "integer"})
    await admin.delete_schema("gone")
    await admin.set_schema_settings("orders-value", compatibility="FULL")


async def transact(client: Client) -> None:
    """One transaction that counts, and one that does not."""
    async with client.producer(transactional_id="billing") as producer:
        async with producer.transaction():
            await producer.enqueue("orders", b"counts", partition=2)
        with suppress(LookupError):
            async with producer.transaction():
                await producer.enqueue("orders", b"does not count", partition=2)
                await producer.flush()
                raise LookupError


async def write(client: Client, start: int, count: int) -> None:
    """More orders."""
    numbers = range(start, start + count)
    async with client.producer() as producer:
        await producer.send_many(
            "orders",
            [b"value %d" % number for number in numbers],
            keys=[b"key %d" % (number % 50) for number in numbers],
            timestamps=[TIME_MS + number for number in numbers],
        )


async def taken(consumer: Any, count: int) -> list[Any]:
    """So many records."""
    found: list[Any] = []
    async with asyncio.timeout(WAIT_SECONDS):
        while len(found) < count:
            found += await consumer.poll(max_records=count - len(found), timeout=1.0)
    return found


async def work(client: Client) -> None:
    """Of eleven emails some are sent, one is dead, one waits, and the rest was not touched."""
    async with client.worker("emails", group="mailers", concurrency=11) as worker:
        messages: list[Any] = []
        async with asyncio.timeout(WAIT_SECONDS):
            while len(messages) < 11:
                messages += await worker.poll(max_messages=11 - len(messages), timeout=1.0)
        outcomes = []
        for message in messages:
            match message.value:
                case b"0" | b"1" | b"soon":
                    outcomes.append(message.ack())
                case b"2":
                    outcomes.append(message.reject("no address"))
                case b"3":
                    outcomes.append(message.nack(delay=3600.0, reason="connection refused"))
                case _:
                    outcomes.append(message.release())
        for outcome in outcomes:
            await outcome
    await until(lambda: client.admin.peek("emails", "mailers", state="dead"))


async def contents(client: Client, topics: Sequence[str] = ()) -> dict[str, Any]:
    """All that has to be the same, whatever the cluster."""
    admin = client.admin
    names = topics or [topic.name for topic in await admin.list_topics()]
    described = {name: await admin.describe_topic(name) for name in names}
    async with client.consumer(*names, stop="end") as consumer:
        records = sorted(
            [tuple(record) async for record in consumer], key=lambda record: (record[0], record[1], record[2])
        )
    groups = {group.group: await admin.describe_group(group.group) for group in await admin.list_groups()}
    queues = [(queue.topic, queue.group) for queue in await admin.list_queues()]
    found = {
        "topics": {
            name: (
                _settings(topic.config),
                [(each.log_start, each.high_watermark) for each in topic.partitions],
            )
            for name, topic in described.items()
        },
        "records": records,
        "groups": {
            name: [(each.topic, each.partition, each.committed) for each in group.offsets]
            for name, group in groups.items()
        },
        "queues": {queue: await _queue(client, *queue) for queue in queues if queue[0] in names},
        "scheduled": {
            name: [
                (each.id, each.at, each.key, each.size_bytes, each.cron, each.timezone, each.priority)
                for each in await admin.list_scheduled(name)
            ]
            for name in names
        },
    }
    if not topics:
        found |= {
            "defaults": await admin.queue_defaults(),
            "rules": await admin.list_rules(),
            "members": await admin.list_members(),
            "quotas": [(each.subject, each.limit, each.maximum) for each in await admin.describe_quotas()],
            "users": await admin.list_users(),
            "schemas": await admin.list_schemas(deleted=True),
            "schema settings": await admin.schema_settings("orders-value"),
        }
    return found


def _settings(config: Mapping[str, str]) -> dict[str, str]:
    """Only a copy has notes on its origin."""
    return {key: text for key, text in config.items() if not key.startswith("note.origin.")}


async def _queue(client: Client, topic: str, group: str) -> Any:
    """After a change of leaders, messages that wait count as ready for some seconds: both are left here."""
    described = await client.admin.describe_queue(topic, group)
    (listed,) = [each for each in await client.admin.list_queues(topic) if each.group == group]

    async def found(*states: str) -> list[Any]:
        messages = [each for state in states for each in await client.admin.peek(topic, group, state=state)]
        return sorted((each.id, each.attempts, each.reason, each.due) for each in messages)

    left = described.ready + described.waiting
    counts = (left, described.dead, described.expired, dict(described.reasons))
    return listed.settings, counts, await found("ready", "waiting"), await found("dead")
