"""A standby erases what its source has erased (rule E6)."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, suppress

import pytest

from millpond import mirror
from millpond._transport.admin import erasures
from millpond.backup import _copying
from millpond.errors import Forbidden
from millpond.mirror._applying import Applier
from millpond.wire.records.batch import unpacked_body
from millpond_broker.core.metadata import erasures as stored_erasures
from millpond_broker.storage.files import OsFiles
from millpond_broker.storage.set_aside import intact_batches
from tests.integration.mirror.pair import running
from tests.integration.security.secured import secured
from tests.support.customers import KEPT, SECRET, fill, forms_of, records, work_off
from tests.support.waiting import until

TOPICS = ("events", "hooks", "hooks.dlq", "other")


def logs_with_secret(directory):
    """The topics whose files have the secret, and the other files that do."""
    found = set()
    for path in directory.rglob("*"):
        with suppress(FileNotFoundError, IsADirectoryError):
            contents = [path.read_bytes()]
            if path.suffix == ".log":
                contents += map(unpacked_body, intact_batches(OsFiles(), [path]))
            if any(form in content for content in contents for form in forms_of(SECRET)):
                found.add(path.parent.name.partition("-")[0] if path.suffix == ".log" else path.name)
    return found


async def erase_ann(client):
    for topic in ("events", "hooks"):
        await client.admin.erase(topic, keys=[b"ann"])


async def until_erased(standby):
    async def is_finished():
        listed = (await erasures.of_cluster(standby.connection)).erasures
        return listed and not any(it.waiting for it in listed)

    await until(is_finished)


def topic_ids(client):
    return {name: client.connection.view.topics[name].topic_id for name in TOPICS}


async def stage_a_record_of_ann(pair, monkeypatch):
    """Complete a moment in which it lies behind an open transaction, so that it is not applied."""
    is_read = asyncio.Event()
    find_cut = _copying.find_cut

    async def tell(*arguments):
        is_read.set()
        return await find_cut(*arguments)

    monkeypatch.setattr(_copying, "find_cut", tell)
    moments = asyncio.Queue()
    async with AsyncExitStack() as stack:
        books = await stack.enter_async_context(pair.source.producer(transactional_id="books"))
        async with pair.source.producer() as producer, books.transaction():
            await books.send("events", b"bob", key=b"bob")
            await producer.send("events", SECRET, key=b"ann")
            await stack.enter_async_context(pair.mirroring(every=3600, on_status=moments.put_nowait))
            await asyncio.wait_for(is_read.wait(), 30)
        assert (await asyncio.wait_for(moments.get(), 30)).problem == ""


async def check_promotion(pair):
    promoted = await mirror.promote(pair.standby)
    assert (promoted.notes, promoted.missing, promoted.scheduled) == ((), (), 1)
    for topic in TOPICS:
        assert await records(pair.standby, topic) == await records(pair.source, topic)
    assert await work_off(pair.standby) == KEPT


async def test_a_standby_erases_in_place_and_keeps_the_later_records_of_the_key(pair, tmp_path):
    await pair.source.admin.create_topic("first", partitions=1)
    async with pair.mirroring():
        await pair.caught_up()
        await fill(pair.source)
        await pair.caught_up()
        assert logs_with_secret(tmp_path / "standby") >= {"events", "hooks", "hooks.dlq", "__standby"}
        ids = topic_ids(pair.standby)
        await erase_ann(pair.source)
        async with pair.source.producer() as producer:
            await producer.send("events", b"later", key=b"ann")
        status = await pair.caught_up()
        await until_erased(pair.standby)
    assert (status.problem, status.loss, status.notes, topic_ids(pair.standby)) == ("", "", (), ids)
    assert logs_with_secret(tmp_path / "standby") == set()
    await check_promotion(pair)


async def test_a_promotion_begins_the_erasures_that_its_mirror_could_not(pair, tmp_path, monkeypatch):
    await fill(pair.source)
    await pair.mirror_once()
    await stage_a_record_of_ann(pair, monkeypatch)
    await erase_ann(pair.source)
    is_reached = asyncio.Event()
    apply = Applier.apply

    async def hang(applier, moment):
        if applier._staging.head.erasures:
            is_reached.set()
            await asyncio.Event().wait()
        return await apply(applier, moment)

    with monkeypatch.context() as patched:
        patched.setattr(Applier, "apply", hang)
        async with pair.mirroring():
            await asyncio.wait_for(is_reached.wait(), 30)
    await check_promotion(pair)
    await until_erased(pair.standby)
    await until(lambda: not logs_with_secret(tmp_path / "standby"))


async def test_a_topic_is_copied_again_if_the_source_no_longer_lists_its_erasure(pair, tmp_path, monkeypatch):
    await fill(pair.source)
    await pair.mirror_once()
    ids = topic_ids(pair.standby)
    with monkeypatch.context() as patched:
        patched.setattr(stored_erasures, "_within_bound", lambda all_of_them: (all_of_them[-1],))
        await erase_ann(pair.source)
        await pair.source.admin.erase("hooks", keys=[b"cy"])
    status = await pair.mirror_once()
    await until_erased(pair.standby)
    assert [name for name in TOPICS if topic_ids(pair.standby)[name] == ids[name]] == ["other"]
    assert (status.loss, len(status.notes)) == ("", 2)
    await until(lambda: not logs_with_secret(tmp_path / "standby"))
    await check_promotion(pair)


async def test_a_topic_that_was_erased_and_deleted_is_kept_without_the_key(pair):
    await fill(pair.source)
    await pair.mirror_once()
    await pair.source.admin.erase("events", keys=[b"ann"])
    left = await records(pair.source, "events")
    await pair.source.admin.delete_topic("events")
    await pair.mirror_once()
    assert await records(pair.standby, "events") == left


async def test_the_permission_of_the_manual_is_enough_and_no_less_lists_all_erasures(tmp_path):
    async with secured(tmp_path / "source") as source, secured(tmp_path / "standby") as standby:
        await fill(source.admin)
        await source.admin.admin.add_rule("owner", "administer", "topic:*")
        for cluster in (source, standby):
            await cluster.admin.admin.add_rule("mirror", "administer", "cluster")
        with pytest.raises(Forbidden):
            await erasures.of_cluster((await source.client("owner")).connection)
        async with running(await source.client("mirror"), await standby.client("mirror")):
            await source.admin.admin.erase("events", keys=[b"ann"])
            await until_erased(standby.admin)
        assert await records(standby.admin, "events") == await records(source.admin, "events")
