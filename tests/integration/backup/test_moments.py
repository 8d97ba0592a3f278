"""Backups and restores at awkward moments: beside an open transaction, and interrupted at their very end."""

from __future__ import annotations

import asyncio

import pytest
import pytest_asyncio

import millpond
from millpond.backup import back_up, opened, restore, writing
from millpond.errors import InvalidRequest, OperationTimeout, TopicExists
from tests.integration.broker.serving import serving


@pytest_asyncio.fixture(scope="module")
async def client(tmp_path_factory):
    async with (
        serving(tmp_path_factory.mktemp("broker")) as broker,
        millpond.connect(broker.address) as client,
    ):
        yield client


async def values(client, topic):
    async with client.consumer(topic, stop="end") as consumer:
        return [record.value async for record in consumer]


async def test_what_was_committed_behind_an_open_transaction_is_waited_for_or_named(
    client, tmp_path, monkeypatch
):
    await client.admin.create_topic("invoices", partitions=1)
    logs, looks, has_looked = writing._Run._logs, [], asyncio.Event()

    async def counted(run, **options):
        looks.append(await logs(run, **options))
        if len(looks) == 2:
            has_looked.set()
        return looks[-1]

    async with (
        opened(str(tmp_path), is_new=True) as store,
        client.producer(transactional_id="slow") as slow,
        client.producer() as other,
    ):
        async with slow.transaction() as transaction:
            await slow.send("invoices", b"aborted")
            await other.send("invoices", b"acknowledged")
            monkeypatch.setattr(writing, "TRANSACTION_SECONDS_MAX", 0.0)
            (note,) = (await back_up(client, store, topics=["invoices"])).notes
            assert "follow an open transaction in invoices-0" in note

            monkeypatch.setattr(writing, "TRANSACTION_SECONDS_MAX", 60.0)
            monkeypatch.setattr(writing._Run, "_logs", counted)
            saving = asyncio.create_task(back_up(client, store, topics=["invoices"]))
            await asyncio.wait_for(has_looked.wait(), 60)
            await transaction.abort()
        assert (await saving).notes == ()
        await client.admin.delete_topic("invoices")
        await restore(client, store)
    assert await values(client, "invoices") == [b"acknowledged"]


async def test_a_restore_that_was_interrupted_while_it_opened_topics_is_completed(
    client, tmp_path, monkeypatch
):
    topics, alter = ["a", "b", "c"], type(client.admin).alter_topic

    async def failing(admin, name, **changes):
        if name == "b" and "unset" in changes:
            raise OperationTimeout(what="this", timeout=1.0)
        return await alter(admin, name, **changes)

    async with opened(str(tmp_path), is_new=True) as store, client.producer() as producer:
        for topic in topics:
            await client.admin.create_topic(topic, partitions=1)
            await producer.send(topic, b"record")
        await back_up(client, store, topics=topics)
        for topic in topics:
            await client.admin.delete_topic(topic)
        with monkeypatch.context() as patched:
            patched.setattr(type(client.admin), "alter_topic", failing)
            with pytest.raises(OperationTimeout):
                await restore(client, store)
        await restore(client, store)
        assert [await values(client, topic) for topic in topics] == 3 * [[b"record"]]
        with pytest.raises(InvalidRequest, match="exist already: a, b, c; delete them"):
            await restore(client, store)


async def test_a_restore_finds_a_topic_that_is_newer_than_its_view_before_it_makes_others(
    client, tmp_path, monkeypatch
):
    topics, until, waits = ["first", "second"], client.connection.until, asyncio.Event()

    async def noticed(*arguments):
        waits.set()
        return await until(*arguments)

    async with opened(str(tmp_path), is_new=True) as store:
        for topic in topics:
            await client.admin.create_topic(topic, partitions=1)
        await back_up(client, store, topics=topics)
        for topic in topics:
            await client.admin.delete_topic(topic)
        behind = client.connection.view
        await client.admin.create_topic("second", partitions=1)
        client.connection.view = behind
        monkeypatch.setattr(client.connection, "until", noticed)
        restoring = asyncio.create_task(restore(client, store))
        await asyncio.wait_for(waits.wait(), 60)
        await client.admin.alter_topic("second", config={"retention_ms": 60_000})  # the watch tells of it
        with pytest.raises(TopicExists, match="second"):
            await restoring
    assert "first" not in client.connection.view.topics
