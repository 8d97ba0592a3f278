"""Unpacks what releases have stored, and checks that a cluster has all of it."""

from __future__ import annotations

import json
import tarfile
from pathlib import Path
from typing import Any

from millpond.client import Client
from tests.integration.stored.make import EXPECTED, archive


def extracted(kind: str, release: str, to: Path) -> dict[str, Any]:
    """What has to be in it."""
    with tarfile.open(archive(kind, release)) as files:
        files.extractall(to, filter="data")
    return json.loads((to / EXPECTED).read_text(encoding="utf-8"))


async def check(client: Client, expected: dict[str, Any]) -> None:
    """The cluster has everything that `fill.py` has stored, and takes more."""
    async with client.consumer("orders", stop="end") as consumer:
        found = [
            [each.partition, each.offset, each.key.decode(), each.value.decode(), each.headers["n"].decode()]
            async for each in consumer
        ]
    assert sorted(found) == sorted(expected["records"])
    for group, positions in expected.get("groups", {}).items():
        described = await client.admin.describe_group(group)
        committed = {str(each.partition): each.committed for each in described.offsets}
        assert {key: value for key, value in committed.items() if value is not None} == positions
    for group, done in expected.get("queues", {}).items():
        async with client.worker("jobs", group=group, stop="end", concurrency=10) as worker:
            left = []
            async for message in worker:
                async with message:
                    left.append(message.value.decode())
        assert sorted([*left, *done]) == [f"job {number}" for number in range(10)]
    scheduled = await client.admin.list_scheduled("orders")
    assert [[each.id, round(each.at.timestamp() * 1000), each.key.decode()] for each in scheduled] == (
        expected.get("scheduled", [])
    )
    assert await client.admin.list_users() == expected.get("users", [])
    for subject, schema_id in expected.get("schemas", {}).items():
        assert (await client.admin.get_schema(subject)).id == schema_id
    if "committed" in expected:
        async with client.consumer("invoices", stop="end") as consumer:
            assert [each.value.decode() async for each in consumer] == expected["committed"]
    if "settings" in expected:
        assert (await client.admin.describe_topic("mirrored")).config.items() >= expected["settings"].items()
    for key, version in expected.get("keys", {}).items():
        entry = await client.table("locks", lazy=True).get(key.encode())
        assert (entry and entry.version) == version
    if "shelved" in expected:  # the archives' name for the number of deferred messages
        await check_deferred(client, expected["shelved"])
    if "declared" in expected:  # the topic has had these values (rule 81)
        await client.admin.create_topic("altered", partitions=1, config=expected["declared"], exist_ok=True)
        assert (await client.admin.describe_topic("altered")).config["keys_max"] == "2"
    for name, value in expected.get("queue_settings", {}).items():
        (queue,) = await client.admin.list_queues("altered")
        assert getattr(queue.settings, name) == value
    if "customers" in expected:
        await check_customers(client, **expected["customers"])
    if "table" in expected:
        async with client.table("people", key_deserializer=bytes.decode) as table:
            assert sorted(table) == expected["table"]
    async with client.producer() as producer:
        assert (await producer.send("orders", b"new")).offset > 0


async def check_deferred(client: Client, count: int) -> None:
    """The stored jobs still wait, and hold up their own keys only."""
    async with client.producer() as producer:
        await producer.send_many("outage", [b"", b""], keys=[b"key 7", b"other"])
    async with client.worker("outage", group="patient", order="key") as worker:
        message = await anext(worker)
        await message.ack()
        described = await client.admin.describe_queue("outage", "patient")
    assert (message.key, described.waiting) == (b"other", count + 1)


async def check_customers(
    client: Client, settings: dict[str, Any], paused: list[str], records: list[list[Any]]
) -> None:
    """An erased key is still gone, and a paused key is still paused."""
    async with client.consumer("customers", stop="end") as consumer:
        assert [[each.offset, each.key.decode()] async for each in consumer] == records
    (queue,) = await client.admin.list_queues("customers")
    assert {name: getattr(queue.settings, name) for name in settings} == settings
    assert [key.decode() for key in await client.admin.paused_keys("customers", "hooks")] == paused
