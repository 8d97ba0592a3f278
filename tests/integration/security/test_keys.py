"""Rights, tenants and quotas for single keys."""

from __future__ import annotations

import asyncio

import pytest

from millpond import ABSENT
from millpond.errors import Forbidden, OperationTimeout
from tests.support.customers import records
from tests.support.waiting import until

INDEXED = {"cleanup_policy": "compact", "key_index": "true"}


async def table_of(cluster, name, *operations):
    await cluster.admin.admin.create_topic("locks", partitions=1, config=INDEXED, exist_ok=True)
    await cluster.allow(*((name, operation, "topic", "locks") for operation in operations))
    return (await cluster.client(name)).table("locks", lazy=True)


async def test_a_condition_needs_the_right_to_read_since_a_conflict_shows_the_value(cluster):
    writer, reader = await table_of(cluster, "writer", "write"), await table_of(cluster, "reader", "read")
    version = await writer.set(b"k", b"v")
    assert (await reader.get(b"k")).version == version
    for refused in (writer.get(b"k"), writer.set(b"k", b"w", if_version=ABSENT), reader.delete(b"k")):
        with pytest.raises(Forbidden):
            await refused
    await (await table_of(cluster, "both", "read", "write")).delete(b"k", if_version=version)


async def test_a_wait_ends_when_the_right_to_read_is_taken(cluster):
    reader = await table_of(cluster, "reader", "read", "write")
    wait = asyncio.ensure_future(reader.wait(b"k", ABSENT))
    await until(lambda: cluster.served.broker._features.keys.waiting)
    await cluster.admin.admin.remove_rule("reader", "read", "topic:locks")
    with pytest.raises(Forbidden):
        await wait


async def test_tenants_have_keys_of_their_own(cluster):
    for tenant in ("acme", "other"):
        await cluster.admin.admin.add_members(f"tenant:{tenant}", f"{tenant}-app")
        await cluster.admin.admin.add_rule(f"tenant:{tenant}", "administer", "topic:*")
        client = await cluster.client(f"{tenant}-app")
        await client.admin.create_topic("locks", config=INDEXED)
        await client.table("locks", lazy=True).set(b"k", tenant.encode(), if_version=ABSENT)
    assert (await cluster.admin.table("acme.locks", lazy=True).get(b"k")).value == b"acme"


@pytest.mark.parametrize("quota", ["write_rate", "read_rate"])
async def test_a_caller_far_beyond_its_rate_is_held_back(cluster, quota):
    table = await table_of(cluster, "alice", "read", "write")
    await cluster.admin.admin.set_quota("alice", **{quota: 1000})
    await table.set(b"k", bytes(500_000))
    await table.get(b"k")

    async def is_told_why():
        with pytest.raises(OperationTimeout) as late:
            await table.set(b"k", b"more", if_version=ABSENT, timeout=0.2)
        return f"quota {quota}" in str(late.value)

    await until(is_told_why)


async def test_an_erase_stays_inside_its_tenant_and_names_who_asked(cluster):
    clients = {}
    for tenant in ("acme", "other"):
        await cluster.admin.admin.add_members(f"tenant:{tenant}", f"{tenant}-app")
        await cluster.admin.admin.add_rule(f"tenant:{tenant}", "administer", "topic:*")
        clients[tenant] = client = await cluster.client(f"{tenant}-app")
        await client.admin.create_topic("events", partitions=1)
        async with client.producer() as producer:
            await producer.send("events", b"v", key=b"ann")
            await producer.schedule("events", b"v", key=b"ann", delay=3600)
    await cluster.allow(*(("writer", operation, "topic", "acme.events") for operation in ("read", "write")))
    with pytest.raises(Forbidden):
        await (await cluster.client("writer")).admin.erase("acme.events", keys=[b"ann"])
    erased = await clients["acme"].admin.erase("events", keys=[b"ann"])
    left = await clients["other"].admin.erase("events", keys=[b"ann"], dry_run=True)
    assert (erased.records, erased.scheduled, left.records, left.scheduled) == (1, 1, 1, 1)
    for tenant, count in (("acme", 2), ("other", 0)):
        events = [it for it in await clients[tenant].admin.events() if it.kind.startswith("erase")]
        assert ["acme-app" in repr(it) for it in events] == [True] * count


@pytest.mark.parametrize("prefix", ["", "acme."])
async def test_an_erase_of_mqtt_messages_takes_the_retained_ones_or_nothing(cluster, prefix):
    client, messages, retained = cluster.admin, f"{prefix}mqtt.messages", f"{prefix}mqtt.retained"
    await client.admin.add_members("tenant:acme", "acme-app")
    await client.admin.create_topic(messages, partitions=1)
    await client.admin.create_topic(retained, partitions=1, config={"cleanup_policy": "compact"})
    async with client.producer() as producer:
        for topic in (messages, retained):
            await producer.send(topic, b"v", key=b"home/ann")
    await cluster.allow(("blind", "administer", "topic", messages))
    await cluster.allow(("reader", "administer", "topic", messages), ("reader", "read", "topic", retained))
    for name in ("blind", "reader"):
        with pytest.raises(Forbidden):
            await (await cluster.client(name)).admin.erase(messages, keys=[b"home/ann"])
    erased = await client.admin.erase(messages, keys=[b"home/ann", b"home/bob"])
    assert (erased.by_key, len(erased.kept)) == ({b"home/ann": 2, b"home/bob": 0}, 1)
    assert await records(client, retained) == [(1, b"home/ann", None)]
