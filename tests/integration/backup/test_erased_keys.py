"""A snapshot from after an erase needs no file that has the erased data (rule E6)."""

from __future__ import annotations

import asyncio
import base64
import os
import shutil

import pytest

import millpond
from millpond._transport.backup.records import RecordReader
from millpond.backup import back_up, opened, restore
from millpond.backup._scope import Stopped
from millpond.backup.writing import _BackupRun, read_snapshot
from millpond.errors import CorruptBatch, ErasureIncomplete
from millpond_broker.erasures.eraser import Eraser
from millpond_broker.stopped import served_copy
from tests.support.customers import KEPT, SECRET, fill, records, work_off
from tests.support.served_broker import serving


@pytest.fixture
async def shop(tmp_path):
    async with serving(tmp_path / "broker") as broker, millpond.connect(broker.address) as shop:
        await fill(shop)
        yield shop


@pytest.fixture
async def new(tmp_path):
    async with serving(tmp_path / "new") as broker, millpond.connect(broker.address) as new:
        yield new


@pytest.fixture
async def store(tmp_path):
    async with opened(str(tmp_path / "backups"), is_new=True) as store:
        yield store


async def places_of_secret(store, saved):
    """The files and queue states of a snapshot that have the secret."""
    snapshot = await read_snapshot(store, saved.id)
    contents = {file: await store.read(file) for file in snapshot.files}
    contents |= {queue.topic: base64.b64decode(queue.progress) for queue in snapshot.queues}
    return [place for place, content in contents.items() if SECRET in content]


async def erase_ann(client, **options):
    for topic in ("events", "hooks"):
        await client.admin.erase(topic, keys=[b"ann"], **options)


async def test_the_next_snapshot_lacks_the_key_and_restores_all_else(shop, new, store, tmp_path):
    assert len(await places_of_secret(store, await back_up(shop, store))) > 1
    await erase_ann(shop)
    saved = await back_up(shop, store, keep=1)
    assert (await places_of_secret(store, saved), saved.notes, saved.missing) == ([], (), ())
    files = [path for path in (tmp_path / "backups").rglob("*") if path.is_file()]
    assert not [path for path in files if SECRET in path.read_bytes() or path.suffix == ".keep"]
    again = await back_up(shop, store)
    assert (again.new_bytes, again.notes) == (0, ())

    restored = await restore(new, store)
    assert (restored.notes, restored.missing, restored.scheduled) == ((), (), 1)
    for topic in ("events", "hooks", "hooks.dlq"):
        assert await records(new, topic) == await records(shop, topic) != []
    assert await work_off(new) == KEPT


async def test_only_the_files_with_erased_records_are_stored_again(shop, new, store, monkeypatch):
    monkeypatch.setattr("millpond.backup._pieces.FILE_BYTES", 50_000)
    await shop.admin.create_topic("visits", partitions=2)
    async with shop.producer() as producer:
        for run in range(6):
            for partition in (0, 1):
                await producer.send("visits", os.urandom(20_000), key=b"bob", partition=partition)
            await producer.send("other", os.urandom(20_000))
            if run == 2:
                await producer.send("visits", SECRET, key=b"cy", partition=1)
            before = await back_up(shop, store, topics=["visits", "other"])
    (holder,) = await places_of_secret(store, before)
    await shop.admin.erase("visits", keys=[b"nobody"])
    assert (await back_up(shop, store, topics=["visits", "other"])).new_bytes == 0
    await shop.admin.erase("visits", keys=[b"cy"])
    saved = await back_up(shop, store, topics=["visits", "other"])
    old, files = [(await read_snapshot(store, it.id)).files for it in (before, saved)]
    assert (await places_of_secret(store, saved), old - files) == ([], {holder})
    assert 40_000 < saved.new_bytes < 41_000
    await restore(new, store)
    for topic in ("visits", "other"):
        assert sorted(await records(new, topic)) == sorted(await records(shop, topic))


async def test_a_trimmed_record_leaves_the_files_with_the_next_erase(shop, store):
    await back_up(shop, store, topics=["events"])
    await shop.admin.trim_topic("events", before=7, partition=0)
    await shop.admin.erase("events", keys=[b"ann"])
    assert await places_of_secret(store, await back_up(shop, store, topics=["events"])) == []


@pytest.mark.parametrize("topics_max", [0, 100])
async def test_a_shared_file_is_replaced_even_if_the_erased_topic_is_deleted(
    shop, new, store, monkeypatch, topics_max
):
    monkeypatch.setattr("millpond.backup._pieces.TOPICS_MAX", topics_max)
    await back_up(shop, store)
    await erase_ann(shop)
    for topic in ("events", "hooks"):
        await shop.admin.delete_topic(topic)
    saved = await back_up(shop, store, topics=["other"])
    assert (await places_of_secret(store, saved), saved.new_bytes > 0) == ([], not topics_max)
    await restore(new, store)
    assert await records(new, "other") == await records(shop, "other")


async def test_a_restore_of_an_older_snapshot_says_to_erase_again(shop, new, store):
    older = await back_up(shop, store)
    await erase_ann(shop)
    beside = await restore(shop, store, topics=["events"], as_name="yesterday")
    await back_up(shop, store)
    elsewhere = await restore(new, store, snapshot=older.id)
    assert beside.notes == elsewhere.notes
    assert [older.id in note for note in elsewhere.notes] == [True]
    await erase_ann(new)
    assert await records(new, "events") == await records(shop, "events")


async def test_a_partition_that_cannot_be_read_does_not_keep_its_older_copy(shop, store, monkeypatch):
    await back_up(shop, store)
    await erase_ann(shop)

    async def damaged(_reader):
        raise CorruptBatch(reason="a wrong checksum")

    monkeypatch.setattr(RecordReader, "_read_response", damaged)
    saved = await back_up(shop, store)
    assert saved.missing
    assert await places_of_secret(store, saved) == []


async def test_an_interrupted_run_is_continued_only_if_nothing_was_erased_since(shop, store, monkeypatch):
    async def interrupted():
        flush = _BackupRun.flush

        async def fail(run):
            await flush(run)
            raise OSError("the store is gone")

        with monkeypatch.context() as patched:
            patched.setattr(_BackupRun, "flush", fail)
            with pytest.raises(OSError, match="gone"):
                await back_up(shop, store)

    await back_up(shop, store)
    await interrupted()
    await erase_ann(shop)
    await interrupted()
    saved = await back_up(shop, store)
    assert (await places_of_secret(store, saved), saved.new_records) == ([], 0)


async def test_an_erase_during_a_run_leaves_working_queues_and_holds_for_the_next(
    shop, new, store, monkeypatch
):
    async def erase_first(_run, _topics):  # the states of the queues are read by now, and no record is
        await erase_ann(shop)

    with monkeypatch.context() as patched:
        patched.setattr(_BackupRun, "begin_round", erase_first)
        during = await back_up(shop, store)
    assert await places_of_secret(store, during)
    assert await places_of_secret(store, await back_up(shop, store)) == []
    await restore(new, store, snapshot=during.id)
    assert await work_off(new) == KEPT


async def test_a_loss_is_still_found_by_the_run_after_an_erase(tmp_path, store):
    data = tmp_path / "broker"
    async with serving(data) as broker, millpond.connect(broker.address) as shop:
        await fill(shop)
    shutil.copytree(data, tmp_path / "earlier")
    async with serving(data) as broker, millpond.connect(broker.address) as shop:
        async with shop.producer() as producer:
            await producer.send("other", b"lost")
        before = await back_up(shop, store)
    async with serving(tmp_path / "earlier") as broker, millpond.connect(broker.address) as shop:
        await shop.admin.erase("other", keys=[b"ann"])
        await back_up(shop, store, keep=1)
    assert (tmp_path / "backups" / "snapshots" / f"{before.id}.keep").exists()


async def test_a_stopped_broker_that_has_not_finished_an_erase_gives_none_of_its_data(
    tmp_path, store, monkeypatch
):
    async def never(_eraser):
        await asyncio.Event().wait()

    monkeypatch.setattr(Eraser, "run", never)
    async with serving(tmp_path / "broker") as broker, millpond.connect(broker.address) as shop:
        await fill(shop)
        await back_up(shop, store)
        for topic in ("events", "hooks"):
            with pytest.raises(ErasureIncomplete):
                await shop.admin.erase(topic, keys=[b"ann"], timeout=2)
    async with (
        served_copy(tmp_path / "broker", print, 30) as copy,
        millpond.connect(copy.address, token=copy.token) as client,
    ):
        saved = await back_up(client, store, stopped=Stopped(absent=copy.absent, doubts=copy.doubts))
    assert (await places_of_secret(store, saved), saved.missing, saved.scheduled) == ([], (), 1)
