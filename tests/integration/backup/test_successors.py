"""A cluster is lost or goes back in time, and backups and services go on before anybody has restored."""

from __future__ import annotations

import asyncio
import shutil

import pytest
import pytest_asyncio

import millpond
from millpond.backup import _replacing, back_up, list_snapshots, opened, restore
from millpond.errors import InvalidRequest, MillpondError, TopicExists
from millpond.tasks import App
from tests.support.served_broker import serving
from tests.support.waiting import WAIT_SECONDS as WAIT


@pytest_asyncio.fixture
async def store(tmp_path):
    async with opened(str(tmp_path / "backup"), is_new=True) as store:
        yield store


@pytest_asyncio.fixture
async def lost(tmp_path, store):
    """The id of the only snapshot of a cluster that had `orders` and `payments`."""
    async with serving(tmp_path / "lost") as broker, millpond.connect(broker.address) as client:
        await write(client, "orders", b"a", b"b")
        await write(client, "payments", b"c")
        return (await back_up(client, store)).id


@pytest_asyncio.fixture
async def new(tmp_path):
    async with serving(tmp_path / "new") as broker, millpond.connect(broker.address) as client:
        yield client


async def write(client, topic, *values):
    await client.admin.create_topic(topic, partitions=1, exist_ok=True)
    async with client.producer() as producer:
        await producer.send_many(topic, values)


async def read(client, topic):
    async with client.consumer(topic, stop="end") as consumer:
        return [record.value async for record in consumer]


async def test_an_empty_successor_pushes_out_nothing_and_its_topics_are_replaced(lost, new, store):
    await new.admin.create_topic("orders", partitions=3)
    for _ in range(2):
        saved = await back_up(new, store, keep=1)
    first, last = await list_snapshots(store)
    assert (first.snapshot, last.snapshot) == (lost, saved.id)
    assert first.cluster != last.cluster
    assert f"another cluster, {first.cluster}, stay: 1 up to {lost}" in saved.notes[0]
    assert "would be replaced" in (await restore(new, store, dry_run=True)).notes[-1]
    assert (await restore(new, store)).id == lost
    assert await read(new, "orders") == [b"a", b"b"]
    assert len((await new.admin.describe_topic("orders")).partitions) == 1


async def test_a_successor_with_records_of_its_own_makes_the_operator_choose(lost, new, store):
    await write(new, "orders", b"new")
    await new.admin.create_topic("payments")
    later = (await back_up(new, store, keep=1)).id
    for topics in ([], ["orders"]):
        with pytest.raises(InvalidRequest, match=f"--snapshot.*{later}.*{lost}"):
            await restore(new, store, topics=topics)
    with pytest.raises(InvalidRequest, match=r"exist already: orders\..*--overwrite"):
        await restore(new, store, snapshot=lost)
    assert (await read(new, "orders"), await read(new, "payments")) == ([b"new"], [])
    assert (await restore(new, store, topics=["payments"])).id == lost
    await new.admin.delete_topic("orders")
    await back_up(new, store)
    assert "not restored: orders" in (await restore(new, store, dry_run=True)).notes[0]


async def test_a_restored_cluster_takes_over_the_place(lost, new, store):
    await restore(new, store)
    await write(new, "orders", b"new")
    saved = await back_up(new, store, keep=1)
    assert (await restore(new, store, dry_run=True)).id == saved.id
    files = await store.names("files")
    await store.remove(f"snapshots/{lost}")
    assert (await back_up(new, store, keep=1)).notes == ()
    assert {*await store.names("files")} < {*files}


async def test_a_replaced_cluster_that_returns_does_not_hide_its_successor(lost, new, store, tmp_path):
    await restore(new, store)
    await write(new, "orders", b"new")
    successor = (await back_up(new, store)).id
    async with serving(tmp_path / "lost") as broker, millpond.connect(broker.address) as client:
        await back_up(client, store)
    with pytest.raises(InvalidRequest, match=f"--snapshot.*{successor}"):
        await restore(new, store, dry_run=True)


@pytest.mark.parametrize("withdraws", [False, True])
async def test_rights_return_past_a_successor_that_has_withdrawn_none(new, store, tmp_path, withdraws):
    async with serving(tmp_path / "lost") as broker, millpond.connect(broker.address) as client:
        await write(client, "orders", b"a")
        await client.admin.add_rule("shop", "read", "topic:orders")
        await back_up(client, store)
    async with serving(tmp_path / "empty") as broker, millpond.connect(broker.address) as client:
        if withdraws:
            await client.admin.add_rule("shop", "read", "topic:orders")
            await client.admin.remove_rule("shop", "read", "topic:orders")
        await back_up(client, store)
    await restore(new, store)
    assert len(await new.admin.list_rules()) == (0 if withdraws else 1)


async def test_the_last_snapshot_with_lost_records_stays_until_it_is_let_go(tmp_path, store):
    async with serving(tmp_path / "data") as broker, millpond.connect(broker.address) as client:
        await write(client, "orders", b"a")
    shutil.copytree(tmp_path / "data", tmp_path / "copy")
    async with serving(tmp_path / "data") as broker, millpond.connect(broker.address) as client:
        await write(client, "orders", b"lost")
        before = (await back_up(client, store)).id
    async with serving(tmp_path / "copy") as broker, millpond.connect(broker.address) as client:
        for _ in range(2):
            assert f"snapshot {before} stays" in (await back_up(client, store, keep=1)).notes[-1]
        await restore(client, store, snapshot=before, topics=["orders"], as_name="found")
        assert await read(client, "found") == [b"a", b"lost"]
        await store.remove(f"snapshots/{before}.keep")
        await back_up(client, store, keep=1)
        assert len(await list_snapshots(store)) == 1


@pytest.mark.parametrize("options", [{"delay": 3600}, {"priority": "low"}])
async def test_a_topic_with_a_scheduled_message_or_a_used_companion_stays(lost, new, store, options):
    await new.admin.create_topic("orders")
    async with new.producer() as producer:
        await (producer.schedule if "delay" in options else producer.send)("orders", b"new", **options)
    with pytest.raises((TopicExists, InvalidRequest), match="orders"):
        await restore(new, store)
    assert "payments" not in [topic.name for topic in await new.admin.list_topics()]


async def test_a_record_that_comes_just_before_the_closing_stops_the_restore(lost, new, store, monkeypatch):
    for name in ("orders", "payments"):
        await new.admin.create_topic(name, partitions=1)
    alter = type(new.admin).alter_topic

    async def write_first(admin, name, **options):
        if name == "payments" and "config" in options:
            await write(new, name, b"late")
        return await alter(admin, name, **options)

    monkeypatch.setattr(type(new.admin), "alter_topic", write_first)
    with pytest.raises(InvalidRequest, match="exist already: payments"):
        await restore(new, store)
    assert (await read(new, "orders"), await read(new, "payments")) == ([], [b"late"])


async def test_a_topic_that_an_interrupted_restore_has_closed_takes_nothing_until_the_next(lost, new, store):
    await new.admin.create_topic("orders")
    assert await _replacing.close_if_unused(new, "orders")
    async with (
        millpond.connect(new.connection.bootstrap, timeout=1) as hasty,
        hasty.producer(delivery_timeout=1) as producer,
    ):
        with pytest.raises(MillpondError, match="being restored"):
            await producer.schedule("orders", b"new", delay=3600)
    await restore(new, store)
    assert await read(new, "orders") == [b"a", b"b"]


async def test_workers_that_run_already_get_the_jobs_that_were_not_done(tmp_path, store):
    app = App("shop", timeout=WAIT)
    ran = []

    @app.task
    async def echo(word: str) -> str:
        ran.append(word)
        return word

    @app.task(cron="0 0 29 2 *")
    async def rarely() -> None:
        pass

    async with serving(tmp_path / "old") as broker, millpond.connect(broker.address) as client:
        app.configure(bootstrap=broker.address)
        try:
            async with app.running():
                done = await echo.aenqueue("done")
                await done.aresult(WAIT)
            waiting = await echo.aenqueue("waiting")
            await back_up(client, store)
        finally:
            await asyncio.to_thread(app.close)
    async with serving(tmp_path / "new") as broker, millpond.connect(broker.address) as client:
        app.configure(bootstrap=broker.address)
        try:
            async with app.running():
                assert await read(client, "tasks.shop.state")
                assert await client.admin.list_scheduled("tasks.shop.queue-default")
                await restore(client, store)
                jobs = [app.job(done.id), app.job(waiting.id), await echo.aenqueue("new")]
                assert await asyncio.gather(*(job.aresult(WAIT) for job in jobs)) == [
                    "done",
                    "waiting",
                    "new",
                ]
                assert sorted(ran) == ["done", "new", "waiting"]
                assert len(await client.admin.list_scheduled("tasks.shop.queue-default")) == 1
                with pytest.raises(InvalidRequest, match="restored copies, exist already: tasks"):
                    await restore(client, store)
        finally:
            await asyncio.to_thread(app.close)


async def test_overwrite_replaces_what_running_workers_have_written_but_no_restored_topic(tmp_path, store):
    app = App("shop", timeout=WAIT)

    @app.task
    async def echo(word: str) -> str:
        return word

    async with serving(tmp_path / "old") as broker, millpond.connect(broker.address) as client:
        app.configure(bootstrap=broker.address)
        waiting = await echo.aenqueue("waiting")
        await write(client, "orders", b"a")
        await back_up(client, store)
        await asyncio.to_thread(app.close)
    async with serving(tmp_path / "new") as broker, millpond.connect(broker.address) as client:
        app.configure(bootstrap=broker.address)
        try:
            async with app.running():
                await (await echo.aenqueue("early")).aresult(WAIT)
                with pytest.raises(InvalidRequest, match="--overwrite"):
                    await restore(client, store)
                await restore(client, store, overwrite=True)
                assert await app.job(waiting.id).aresult(WAIT) == "waiting"
                with pytest.raises(InvalidRequest, match="restored copies, exist already: orders"):
                    await restore(client, store, overwrite=True)
        finally:
            await asyncio.to_thread(app.close)
