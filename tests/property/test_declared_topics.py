"""Whole simulated brokers keep what a topic declares: its settings (rule 81), its retention (rule 35) and the
order of its keys (rule 82).
"""

import asyncio
from functools import partial

import pytest

from millpond.errors import InvalidConfig, InvalidRequest
from millpond_broker.replication import keyed_records
from tests.sim.cluster.script import play


async def rejected(call) -> str:
    with pytest.raises(InvalidConfig) as raised:
        await call
    return raised.value.key


def test_a_declaration_is_rejected_only_for_a_value_that_the_topic_has_never_had():
    async def story(_world, client):
        declare = partial(client.admin.create_topic, "t", exist_ok=True)
        await declare(partitions=2, min_insync=3, config={"retention_ms": 5000, "note.team": "a b"})
        await declare()
        await declare(partitions=1, replicas=3, config={"retention_ms": "+05000", "flush": "commit"})
        assert await rejected(declare(partitions=3)) == "partitions"
        assert await rejected(declare(replicas=2)) == "replicas"
        assert await rejected(declare(min_insync=2)) == "min_insync"
        assert await rejected(declare(config={"retention_ms": None})) == "retention_ms"
        assert await rejected(declare(config={"note.team": "c"})) == "note.team"
        unchanged = await declare(config={"retention_ms": None}, exist_ok="unchecked")
        assert (unchanged.config["retention_ms"], len(unchanged.partitions)) == ("5000", 2)

        changes = {"cleanup_policy": "both", "note.team": "c"}
        altered = await client.admin.alter_topic("t", min_insync=2, config=changes, unset=["retention_ms"])
        await declare(min_insync=3, config={"retention_ms": 5000, "note.team": "a b"})
        await declare(config={"cleanup_policy": "delete"})
        assert (await declare(config={"cleanup_policy": "compact,delete"})).config == altered.config
        assert "note.earlier" not in altered.config

        await client.admin.delete_topic("t")
        await declare()
        assert await rejected(declare(config={"retention_ms": 5000})) == "retention_ms"

    play(story)


@pytest.mark.parametrize("key", ["retention_ms", "retention_bytes"])
def test_a_retention_that_compaction_would_ignore_is_rejected(key):
    async def story(_world, client):
        create = client.admin.create_topic
        assert await rejected(create("t", config={"cleanup_policy": "compact", key: 1 << 20})) == key
        await create("t", config={"cleanup_policy": "compact", key: None})
        await create("u", config={"cleanup_policy": "both", key: 1 << 20})

    play(story)


def test_a_setting_that_changes_often_keeps_its_first_and_latest_values_and_those_of_others():
    async def story(world, client):
        declare = partial(client.admin.create_topic, "t", exist_ok=True)
        await declare(config={"keys_max": 7, "retention_bytes": 0})
        await client.admin.alter_topic("t", config={"keys_max": 8})
        for size in range(1, 100):
            await client.admin.alter_topic("t", config={"retention_bytes": size})
        for size in (0, 80, 98, 99):
            await declare(config={"keys_max": 7, "retention_bytes": size})
        assert await rejected(declare(config={"retention_bytes": 1})) == "retention_bytes"
        assert len(dict(world.image.topics[world.image.topic_ids["t"]].config_set)["note.earlier"]) <= 1000

    play(story, brokers=1, voters=1)


@pytest.mark.parametrize("priority", ["normal", "low"])
def test_one_keyed_record_stops_growth_until_it_is_deleted_or_its_order_is_given_up(priority, monkeypatch):
    monkeypatch.setattr(keyed_records, "STEP_BYTES", 200)

    async def story(_world, client):
        admin = client.admin
        await admin.create_topic("t", partitions=3, replicas=1)
        async with client.producer() as producer:
            for number in range(30):
                await producer.send("t", b"plain", priority=priority, partition=number % 3)
            await admin.alter_topic("t", partitions=4)
            for partition in range(3):
                await producer.send("t", b"keyed", key=b"k", priority=priority, partition=partition)
                await producer.send("t", b"plain", priority=priority, partition=partition)
                with pytest.raises(InvalidRequest):
                    await admin.alter_topic("t", partitions=9, config={"keys_max": 5})
                await admin.trim_topic("t" if priority == "normal" else "t.low", before="end")
            assert (await admin.alter_topic("t", partitions=5)).config["keys_max"] != "5"
            await producer.send("t", b"keyed", key=b"k", priority=priority)
        await admin.alter_topic("t", partitions=6, reorder_keys=True)
        await admin.alter_topic("t", partitions=6)
        assert {len(topic.partitions) for topic in await admin.list_topics()} == {6}

    play(story)


def test_a_long_search_for_keys_continues_over_several_requests(monkeypatch):
    monkeypatch.setattr(keyed_records, "STEP_BYTES", 1)

    async def slow_disk(*_arguments):
        await asyncio.sleep(0.3)

    async def story(world, client):
        await client.admin.create_topic("t", partitions=2)
        async with client.producer() as producer:
            for _ in range(12):
                await producer.send("t", b"plain", partition=0)
            await producer.send("t", b"keyed", key=b"k", partition=0)
        monkeypatch.setattr("millpond_broker.replication.preloader.Preloader.wait", slow_disk)
        with pytest.raises(InvalidRequest):
            await client.admin.alter_topic("t", partitions=3)
        assert len((await client.admin.alter_topic("t", partitions=4)).partitions) == 4

    play(story)


def test_the_queue_of_an_app_grows_although_its_jobs_have_keys():
    async def story(_world, client):
        name = "tasks.shop.queue-default"
        await client.admin.create_topic(name, partitions=1)
        async with client.producer() as producer:
            await producer.send(name, b"{}", key=b"job")
        assert len((await client.admin.alter_topic(name, partitions=2)).partitions) == 2

    play(story)


def test_a_busy_topic_keeps_records_for_their_retention_and_little_longer():
    async def story(world, client):
        await client.admin.create_topic("t", partitions=1)
        await client.admin.alter_topic("t", config={"retention_ms": 60_000})
        written_s = []
        async with client.producer() as producer:
            for _ in range(100):
                await producer.send("t", b"v")
                written_s.append(world.loop.time())
                await asyncio.sleep(2)
                (start,) = (await client.admin.list_offsets("t")).values()
                assert world.loop.time() - written_s[start] < 85
                assert start == 0 or world.loop.time() - written_s[start - 1] >= 59

    play(story)
