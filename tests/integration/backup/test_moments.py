"""Backups and restores at awkward moments: beside an open transaction, and interrupted at their very end."""

from __future__ import annotations

import asyncio

import pytest

from millpond._transport.admin import ends
from millpond._transport.backup import cut, holding
from millpond.backup import _copying, back_up, opened, restore, writing
from millpond.errors import InvalidRequest, OperationTimeout, TopicExists
from tests.support.cluster import values


async def restored(client, store, *topics):
    for topic in topics:
        await client.admin.delete_topic(topic)
    await restore(client, store)
    return [await values(client, topic) for topic in topics]


async def test_what_was_committed_behind_an_open_transaction_is_waited_for_or_the_backup_fails(
    served_client, tmp_path, monkeypatch
):
    await served_client.admin.create_topic("invoices", partitions=1)
    wait, waits = ends._wait_for_open_transactions, asyncio.Event()

    async def at_once(*arguments, until):
        return await wait(*arguments, until=0.0)

    async def noticed(*arguments, until):
        waits.set()
        return await wait(*arguments, until=until)

    async with (
        opened(str(tmp_path), is_new=True) as store,
        served_client.producer(transactional_id="slow") as slow,
        served_client.producer() as other,
    ):
        async with slow.transaction() as transaction:
            await slow.send("invoices", b"aborted")
            await other.send("invoices", b"acknowledged")
            monkeypatch.setattr(ends, "_wait_for_open_transactions", at_once)
            with pytest.raises(OperationTimeout, match="open in invoices-0"):
                await back_up(served_client, store, topics=["invoices"])
            assert await writing.snapshots(store) == []

            monkeypatch.setattr(ends, "_wait_for_open_transactions", noticed)
            saving = asyncio.create_task(back_up(served_client, store, topics=["invoices"]))
            await asyncio.wait_for(waits.wait(), 60)
            await transaction.abort()
        assert (await saving).notes == ()
        assert await restored(served_client, store, "invoices") == [[b"acknowledged"]]


async def test_a_transaction_that_the_ends_divide_is_left_out_and_is_in_the_next_snapshot(
    served_client, tmp_path, monkeypatch
):
    """Rule 25: one leader tells its end before a commit, and the other one after it."""
    topics, find = ["debits", "credits"], cut.find_ends
    for topic in topics:
        await served_client.admin.create_topic(topic, partitions=1)
    async with (
        opened(str(tmp_path), is_new=True) as store,
        served_client.producer(transactional_id="bank") as bank,
    ):

        async def pay(value):
            async with bank.transaction():
                for topic in topics:
                    await bank.send(topic, value)

        async def divided(connection, questions, deadline):
            early = await find(connection, questions[:1], deadline)
            await pay(b"meanwhile")
            return early | await find(connection, questions[1:], deadline)

        await pay(b"before")
        with monkeypatch.context() as patched:
            patched.setattr(holding, "HOLD_SECONDS", ())
            patched.setattr(cut, "find_ends", divided)
            first = await back_up(served_client, store, topics=topics)
        await back_up(served_client, store, topics=topics)
        assert await restored(served_client, store, *topics) == 2 * [[b"before", b"meanwhile"]]
        for topic in topics:
            await served_client.admin.delete_topic(topic)
        await restore(served_client, store, snapshot=first.id)
    assert [await values(served_client, topic) for topic in topics] == 2 * [[b"before"]]


@pytest.mark.parametrize("is_half_copied", [False, True])
async def test_a_backup_has_every_key_although_compaction_passes_its_end(
    served_client, tmp_path, monkeypatch, is_half_copied
):
    """Half way, compaction also joins batches that are copied with others that are not."""
    topic, keys = f"balances-{is_half_copied}", [b"%d" % number for number in range(100)]
    await served_client.admin.create_topic(topic, partitions=1, config={"cleanup_policy": "compact"})
    copy, copies = _copying.Copier._copy, []

    async def overtaken(run, key, end, at):
        if not copies:
            copies.append(await copy(run, key, 50, at) if is_half_copied else None)
            await producer.send_many(topic, [b"new"] * 40, keys=keys[30:70])
            await served_client.admin.compact_topic(topic)
        await copy(run, key, end, at)

    async with opened(str(tmp_path), is_new=True) as store, served_client.producer() as producer:
        for start in range(0, 100, 5):
            await producer.send_many(topic, [b"old"] * 5, keys=keys[start : start + 5])
        monkeypatch.setattr(_copying.Copier, "_copy", overtaken)
        await back_up(served_client, store, topics=[topic])
        await restored(served_client, store, topic)
    async with served_client.table(topic) as table:
        assert table.copy() == dict.fromkeys(keys, b"old") | dict.fromkeys(keys[30:70], b"new")


async def test_a_restore_that_was_interrupted_while_it_opened_topics_is_completed(
    served_client, tmp_path, monkeypatch
):
    topics, alter = ["a", "b", "c"], type(served_client.admin).alter_topic

    async def failing(admin, name, **changes):
        if name == "b" and "unset" in changes:
            raise OperationTimeout(what="this", timeout=1.0)
        return await alter(admin, name, **changes)

    async with opened(str(tmp_path), is_new=True) as store, served_client.producer() as producer:
        for topic in topics:
            await served_client.admin.create_topic(topic, partitions=1)
            await producer.send(topic, b"record")
        await back_up(served_client, store, topics=topics)
        for topic in topics:
            await served_client.admin.delete_topic(topic)
        with monkeypatch.context() as patched:
            patched.setattr(type(served_client.admin), "alter_topic", failing)
            with pytest.raises(OperationTimeout):
                await restore(served_client, store)
        await restore(served_client, store)
        assert [await values(served_client, topic) for topic in topics] == 3 * [[b"record"]]
        with pytest.raises(InvalidRequest, match=r"exist already: a, b, c\. .*topic delete"):
            await restore(served_client, store)


async def test_a_restore_finds_a_topic_that_is_newer_than_its_view_before_it_makes_others(
    served_client, tmp_path, monkeypatch
):
    topics, until, waits = ["first", "second"], served_client.connection.until, asyncio.Event()

    async def noticed(*arguments):
        waits.set()
        return await until(*arguments)

    async with opened(str(tmp_path), is_new=True) as store:
        for topic in topics:
            await served_client.admin.create_topic(topic, partitions=1)
        await back_up(served_client, store, topics=topics)
        for topic in topics:
            await served_client.admin.delete_topic(topic)
        behind = served_client.connection.view
        await served_client.admin.create_topic("second", partitions=1)
        async with served_client.producer() as producer:
            await producer.send("second", b"record")
        served_client.connection.view = behind
        monkeypatch.setattr(served_client.connection, "until", noticed)
        restoring = asyncio.create_task(restore(served_client, store))
        await asyncio.wait_for(waits.wait(), 60)
        await served_client.admin.alter_topic(
            "second", config={"retention_ms": 60_000}
        )  # the watch tells of it
        with pytest.raises(TopicExists, match="second"):
            await restoring
    assert "first" not in served_client.connection.view.topics


async def test_a_backup_outlasts_a_topic_that_is_made_anew_with_fewer_partitions(
    served_client, tmp_path, monkeypatch
):
    await served_client.admin.create_topic("shrinks", partitions=3)
    async with served_client.producer() as producer:
        await producer.send("shrinks", b"old", partition=2)
    copy_all = _copying.Copier._copy_all

    async def too_late(run, *arguments):
        monkeypatch.undo()
        await served_client.admin.delete_topic("shrinks")
        await served_client.admin.create_topic("shrinks", partitions=1)
        return await copy_all(run, *arguments)

    monkeypatch.setattr(_copying.Copier, "_copy_all", too_late)
    async with opened(str(tmp_path / "store"), is_new=True) as store:
        saved = await back_up(served_client, store, topics=["shrinks"])
    assert saved.records == 0
    assert "shrinks" in " ".join(saved.notes)
