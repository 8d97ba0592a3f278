"""Rights as users meet them: with the SDK, against a broker that requires security."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

import millpond
from millpond.errors import Forbidden, UnknownTopic
from millpond.v1 import metadata_pb2
from millpond.wire.cluster_events import PartitionChange
from millpond_broker.core.cluster.events import Event
from tests.integration.security.calls import answer
from tests.integration.security.secured import Secured
from tests.support.served_broker import serving
from tests.support.waiting import until


@pytest.mark.everyday
async def test_without_a_rule_nothing_is_allowed_and_the_error_says_what_is_missing(cluster: Secured) -> None:
    await cluster.admin.admin.create_topic("orders", partitions=1)
    alice = await cluster.client("alice")
    assert await alice.admin.list_topics() == []
    for name in ("orders", "nothing-of-the-kind"):
        with pytest.raises(Forbidden) as refused:
            async with alice.producer() as producer:
                await producer.send(name, b"v")
        assert refused.value.facts()["resource"] == f"topic:{name}"
    with pytest.raises(Forbidden):
        await alice.admin.create_topic("mine")


async def test_a_name_of_any_length_costs_nothing(cluster: Secured) -> None:
    """Whoever is known may ask for topics by name."""
    await cluster.token("alice")
    long = metadata_pb2.DescribeRequest(topics=[".low" * 500_000])
    code = await answer(cluster.channel, "MetadataService/Describe", long, cluster.metadata("alice"))
    assert code == "INVALID_REQUEST"


async def test_rules_can_be_made_before_they_count(tmp_path: Path) -> None:
    async with serving(tmp_path) as served, millpond.connect(served.address) as client:
        await client.admin.add_rule("*", "administer", "topic:*")
        assert (await client.admin.test_access("alice", "write", "topic:orders")).allowed
        assert not (await client.admin.test_access("alice", "read", "group:billing")).allowed
        await client.admin.create_topic("of-anybody", partitions=1)


async def test_members_with_one_pattern_get_only_what_they_may_read(cluster: Secured) -> None:
    """Alice may read both topics, and Bob one of them."""
    for topic in ("orders.eu", "orders.us"):
        await cluster.admin.admin.create_topic(topic, partitions=1)
    await cluster.allow(
        ("alice", "read", "topic", "orders.*"),
        ("bob", "read", "topic", "orders.eu"),
        ("*", "read", "group", "g"),
    )
    alice, bob = await cluster.client("alice"), await cluster.client("bob")
    async with cluster.admin.producer() as producer:
        for topic in ("orders.eu", "orders.us"):
            await producer.send(topic, topic.encode())
    async with (
        bob.consumer(pattern=r"orders\..*", group="g") as his,
        alice.consumer(pattern=r"orders\..*", group="g") as hers,
    ):
        found: set[bytes | None] = set()
        async with asyncio.timeout(30):
            while len(found) < 2:
                for consumer in (his, hers):
                    found |= {record.value for record in await consumer.poll(timeout=0.1)}


async def test_a_writer_writes_and_a_reader_reads_also_companions(cluster: Secured) -> None:
    await cluster.admin.admin.create_topic("orders", partitions=1)
    await cluster.allow(
        ("writer", "write", "topic", "orders"),
        ("reader", "read", "topic", "ord*"),
        ("reader", "read", "group", "g"),
    )
    writer, reader = await cluster.client("writer"), await cluster.client("reader")
    assert (await writer.admin.create_topic("orders", exist_ok=True)).name == "orders"
    with pytest.raises(Forbidden, match="administer topic:another"):
        await writer.admin.create_topic("another", exist_ok=True)
    async with writer.producer() as producer:
        await producer.send("orders", b"now")
        await producer.send("orders", b"later", priority="low")
    for topic, value in (("orders.low", b"later"), ("orders", b"now")):
        async with reader.consumer(topic, group="g", stop="end") as consumer:
            assert [record.value async for record in consumer] == [value]
    with pytest.raises(Forbidden):
        async with reader.producer() as producer:
            await producer.send("orders", b"v")
    with pytest.raises(Forbidden):
        async with writer.consumer("orders", stop="end") as consumer:
            await consumer.poll(timeout=60)
    with pytest.raises(Forbidden):
        async with reader.consumer("orders", group="of-others", stop="end") as consumer:
            await consumer.poll(timeout=60)


async def test_what_may_not_be_scheduled_takes_nothing_else_along(cluster: Secured) -> None:
    """A producer sends in one request what is scheduled at the same time."""
    for topic in ("mine", "others"):
        await cluster.admin.admin.create_topic(topic, partitions=1)
    await cluster.allow(("alice", "write", "topic", "mine"), ("alice", "read", "topic", "others"))
    alice = await cluster.client("alice")
    async with alice.producer() as producer:
        topics = ["mine", "others"] * 5
        found = await asyncio.gather(
            *(producer.schedule(topic, b"v", delay=3600) for topic in topics), return_exceptions=True
        )
    assert [isinstance(each, Forbidden) for each in found] == [topic == "others" for topic in topics]


async def test_who_loses_a_right_is_refused_on_open_streams_too(cluster: Secured) -> None:
    await cluster.admin.admin.create_topic("orders", partitions=1)
    await cluster.allow(("alice", "read", "topic", "orders"), ("alice", "write", "topic", "orders"))
    alice = await cluster.client("alice")
    async with alice.producer() as producer, alice.consumer("orders") as consumer:
        await producer.send("orders", b"1")
        assert [record.value for record in await consumer.poll(max_records=1, timeout=60)] == [b"1"]
        for operation in ("read", "write"):
            await cluster.admin.admin.remove_rule("alice", operation, "topic:orders")
        with pytest.raises(Forbidden):
            await producer.send("orders", b"2")
        async with cluster.admin.producer() as other:
            await other.send("orders", b"3")
        with pytest.raises((Forbidden, UnknownTopic)):
            await consumer.poll(timeout=10)


async def test_a_tenant_has_names_of_its_own(cluster: Secured) -> None:
    """Two tenants run the same program, which knows of no tenant."""
    admin = cluster.admin.admin
    for tenant in ("acme", "zorg"):
        await admin.add_members(f"tenant:{tenant}", f"{tenant}-shop")
        await admin.add_rule(f"tenant:{tenant}", "administer", "topic:*")
        await admin.add_rule(f"tenant:{tenant}", "administer", "group:*")
        shop = await cluster.client(f"{tenant}-shop")
        await shop.admin.create_topic("orders", partitions=2)
        async with shop.producer() as producer:
            await producer.send("orders", tenant.encode())
            scheduled = await producer.schedule("orders", b"later", delay=3600, id="x")
            assert await producer.cancel("orders", scheduled.id)
        async with shop.consumer("orders", group="billing", stop="end") as consumer:
            assert [record.value async for record in consumer] == [tenant.encode()]
        assert [topic.name for topic in await shop.admin.list_topics()] == ["orders"]
        assert [group.group for group in await shop.admin.list_groups()] == ["billing"]
        assert (await shop.admin.describe_group("billing")).offsets[0].topic == "orders"
        async with shop.worker("orders", group="mailers", stop="end") as worker:
            async for message in worker:
                message.reject("no")
        async with asyncio.timeout(30):
            while not (letters := await shop.admin.peek("orders", "mailers", state="dead")):
                await asyncio.sleep(0.05)  # it is produced once the outcome is known
        (letter,) = letters
        assert letter.id.startswith("orders-")
        assert [queue.group for queue in await shop.admin.list_queues()] == ["mailers"]
        with pytest.raises(UnknownTopic, match="'none'"):
            await shop.admin.describe_topic("none")
    names = {topic.name for topic in await admin.list_topics()}
    assert names == {f"{tenant}.orders{suffix}" for tenant in ("acme", "zorg") for suffix in ("", ".dlq")}
    assert {group.group for group in await admin.list_groups()} >= {"acme.billing", "zorg.billing"}


async def test_the_dry_run_names_the_rule(cluster: Secured) -> None:
    admin = cluster.admin.admin
    await admin.add_rule("role:billing", "read", "topic:orders*")
    await admin.add_members("role:billing", "bob")
    found = await admin.test_access("bob", "read", "topic:orders-eu")
    assert (found.allowed, str(found.rule)) == (True, "role:billing read topic:orders*")
    found = await admin.test_access("bob", "write", "topic:orders-eu")
    assert (found.allowed, found.rule) == (False, None)
    assert "no rule allows bob to write topic:orders-eu" in found.reason


async def test_cluster_events_show_only_the_topics_that_the_caller_may_see(cluster: Secured) -> None:
    changes = [PartitionChange(name, 0, 1, 2, (1, 2), (2,), (), ()) for name in ("acme.orders", "payroll")]
    buffer = cluster.served.broker.events()
    index = buffer.covered[-1][1] + 1000
    events = [Event(index, 0, "leader_elected", "", None, tuple(changes[first:]), True) for first in (0, 1)]
    buffer.add(buffer.covered[-1][1], index, events)
    await cluster.admin.admin.add_members("tenant:acme", "shop")
    await cluster.admin.admin.add_rule("tenant:acme", "read", "topic:*")

    async def seen(client: millpond.Client, topic: str | None = None) -> list[tuple]:
        listed = await client.admin.events(topic=topic)
        return [(it.partition_count, *(p.topic for p in it.partitions)) for it in listed if it.index == index]

    shop = await cluster.client("shop")
    assert await seen(cluster.admin) == [(2, "acme.orders", "payroll"), (1, "payroll")]
    assert await seen(shop) == await seen(shop, "orders") == [(1, "orders")]
    assert await seen(shop, "payroll") == await seen(await cluster.client("stranger")) == []


async def test_a_group_action_names_its_principal_to_those_who_may_see_the_group(cluster: Secured) -> None:
    admin = cluster.admin.admin
    await admin.add_members("tenant:acme", "shop")
    await admin.add_rule("tenant:acme", "administer", "group:*")
    await admin.create_topic("acme.orders", partitions=1)
    async with cluster.admin.consumer("acme.orders", group="acme.billing"):
        pass
    shop = await cluster.client("shop")
    await shop.admin.pause_group("billing")
    await admin.reset_offsets("acme.billing", "acme.orders", to="end")

    async def seen(client: millpond.Client) -> list[tuple]:
        return [
            (it.kind, it.action.group, it.action.topic) for it in await client.admin.events() if it.action
        ]

    async def has_both() -> bool:
        return len(await seen(cluster.admin)) == 2

    await until(has_both)
    assert await seen(shop) == [("group_paused", "billing", "")]
    assert [it.action.principal for it in await shop.admin.events() if it.action] == ["shop"]
    await admin.add_rule("tenant:acme", "read", "topic:*")
    assert (await seen(shop))[1:] == [("group_reset", "billing", "orders")]
    assert await seen(await cluster.client("stranger")) == []


async def test_only_callers_who_may_view_the_cluster_see_its_clients(cluster: Secured) -> None:
    stranger = await cluster.client("stranger")

    async def clients_seen_by(client: millpond.Client) -> tuple | None:
        return (await client.admin.load(timeout=10)).brokers[0].clients

    await until(lambda: clients_seen_by(cluster.admin))
    assert await clients_seen_by(stranger) is None
