"""A snapshot from after an erase needs no file that has the erased data (rule E6)."""

from __future__ import annotations

import asyncio
import base64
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


async def test_a_file_is_not_used_again_for_another_topic_even_if_the_erased_one_is_deleted(shop, store):
    await back_up(shop, store)
    await erase_ann(shop)
    for topic in ("events", "hooks"):
        await shop.admin.delete_topic(topic)
    saved = await back_up(shop, store, topics=["other"])
    assert (await places_of_secret(store, saved), saved.new_records) == ([], 1)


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


async def test_a_loss_is_still_found_by_the_run_that_copies_everything_again(tmp_path, store):
    data = tmp_path / "broker"
    async with serving(data) as broker, millpond.connect(broker.address) as shop:
        await fill(shop)
    shutil.copytree(data, tmp_path / "earlier")
    async with serving(data) as broker, millpond.connect(broker.address) as shop:
        async with shop.producer() as producer:
            await producer.send("other", b"lost")
        before = await back_up(shop, store)
    async with serving(tmp_path / "earlier") as broker, millpond.connect(broker.address) as shop:
        await erase_ann(shop)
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
