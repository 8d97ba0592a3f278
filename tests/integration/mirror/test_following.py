"""A mirror keeps a standby as its source is (rules M2 and M3)."""

from __future__ import annotations

import asyncio
import os
from contextlib import AsyncExitStack

import pytest

from millpond import mirror
from millpond._transport.admin.ends import wait_until_stable
from millpond.errors import ClusterReadOnly, InvalidConfig, InvalidRequest, MirrorFenced
from tests.integration.backup.everything import contents, fill, write
from tests.integration.mirror.pair import Pair, send, served_pair, topics, values
from tests.support.waiting import until


@pytest.mark.everyday
async def test_a_promoted_standby_has_what_its_source_had(pair):
    """Records at their offsets, positions, jobs with their failures, schedules, settings, schemas, rights."""
    await fill(pair.source)
    async with pair.mirroring() as running:
        await pair.caught_up()
        await write(pair.source, 300, 50)
        status = await pair.caught_up()
        assert (status.role, status.other) == ("standby", pair.source.connection.bootstrap)
        assert (status.problem, status.notes, status.gaps) == ("", (), 0)
        assert sorted(await values(pair.standby, "orders")) == sorted(await values(pair.source, "orders"))
        with pytest.raises(ClusterReadOnly, match="standby"):
            await send(pair.standby, "orders", b"refused")

        promoted = await mirror.promote(pair.standby)
        with pytest.raises(MirrorFenced):
            await running
    assert (promoted.notes, promoted.missing, promoted.scheduled) == ((), (), 3)
    assert await contents(pair.standby) == await contents(pair.source)
    await send(pair.standby, "orders", b"taken")


async def test_what_came_after_the_first_copy_is_followed_too(pair):
    await pair.mirror_once()
    async with pair.mirroring():
        await fill(pair.source)
        await pair.caught_up()
    await mirror.promote(pair.standby)
    await pair.standby.admin.compact_topic("prices")  # a moment may have had it before the source did that
    assert await contents(pair.standby) == await contents(pair.source)


async def test_settings_partitions_trims_and_withdrawn_rights_are_followed(pair):
    admin = pair.source.admin
    await fill(pair.source)
    await pair.mirror_once()
    await admin.alter_topic("orders", partitions=5, config={"retention_bytes": 1 << 30}, reorder_keys=True)
    await write(pair.source, 300, 50)
    await admin.trim_topic("orders", before=20, partition=0)
    await admin.remove_members("role:staff", "bob")
    await admin.remove_rule("role:staff", "read", "topic:orders")
    await admin.delete_user("ann")
    await admin.delete_group("billing")
    await pair.mirror_once()
    await mirror.promote(pair.standby)
    assert await contents(pair.standby) == await contents(pair.source)


async def test_programs_still_start_with_a_topics_earlier_settings_after_a_promotion(pair):
    admin = pair.source.admin
    await admin.create_topic("t", partitions=1, config={"keys_max": 1})
    await admin.alter_topic("t", config={"keys_max": 2})
    await pair.mirror_once()
    for keys_max in (3, 4):
        await admin.alter_topic("t", config={"keys_max": keys_max})
    await pair.mirror_once()
    await mirror.promote(pair.standby)
    for keys_max in (1, 2, 3, 4):
        await pair.standby.admin.create_topic("t", config={"keys_max": keys_max}, exist_ok=True)
    with pytest.raises(InvalidConfig):
        await pair.standby.admin.create_topic("t", config={"keys_max": 5}, exist_ok=True)


async def test_a_prioritys_dead_letters_keep_their_own_retention_when_that_of_the_others_changes(pair):
    admin = pair.source.admin
    await admin.create_topic("t", partitions=1)
    async with pair.source.producer() as producer:
        for priority in ("normal", "high"):
            await producer.send("t", b"x", priority=priority)
    async with pair.source.worker("t", group="g", stop="end") as worker:
        async for message in worker:
            await message.reject("bad")
    for retention_ms in (10**8, 10**9):
        await admin.alter_topic("t.dlq", config={"retention_ms": retention_ms})
        await admin.alter_topic("t.high.dlq", config={"retention_ms": -1})
        await pair.mirror_once()
        assert (await pair.standby.admin.describe_topic("t.high.dlq")).config["retention_ms"] == "-1"


async def test_a_topic_that_is_made_anew_replaces_the_old_one(pair):
    await pair.source.admin.create_topic("t", partitions=2)
    await send(pair.source, "t", b"old", b"older")
    await pair.mirror_once()
    await pair.source.admin.delete_topic("t")
    await pair.source.admin.create_topic("t", partitions=1)
    await send(pair.source, "t", b"new")
    await pair.mirror_once()
    assert await values(pair.standby, "t") == [b"new"]


async def test_a_deleted_topic_stays_in_the_standby(pair):
    """A slip in the source must not take the only other copy with it at once."""
    await pair.source.admin.create_topic("t", partitions=1)
    await send(pair.source, "t", b"precious")
    await pair.mirror_once()
    await pair.source.admin.delete_topic("t")
    await pair.mirror_once()
    assert (await mirror.promote(pair.standby)).deleted == ("t",)
    assert await values(pair.standby, "t") == [b"precious"]


async def test_records_that_were_deleted_before_the_mirror_came_are_reported_as_a_gap(pair):
    await pair.source.admin.create_topic("t", partitions=1)
    await send(pair.source, "t", b"0", b"1")
    await pair.mirror_once()
    await send(pair.source, "t", b"2", b"3", b"4")
    await pair.source.admin.trim_topic("t", before=4, partition=0)
    status = await pair.mirror_once()
    assert status.gaps == 1
    assert [note.text for note in status.notes] == [
        "gap in t-0: the source has deleted offsets 2 to 3 before they were copied"
    ]
    assert await values(pair.standby, "t") == [b"4"]


async def test_a_transaction_arrives_once_it_is_committed(pair):
    await pair.source.admin.create_topic("t", partitions=1)
    async with pair.source.producer(transactional_id="x") as producer, pair.mirroring():
        async with producer.transaction():
            await producer.enqueue("t", b"first")
            await producer.flush()
            await pair.caught_up()
            assert await values(pair.standby, "t") == []
        await pair.caught_up()
        assert await values(pair.standby, "t") == [b"first"]


async def test_a_transaction_that_commits_after_the_last_moment_is_aborted_by_the_promotion(
    pair, monkeypatch
):
    """Its records lie between others, since the moment has waited for its end."""
    is_waiting = asyncio.Event()

    def wait_and_tell(*arguments):
        is_waiting.set()
        return wait_until_stable(*arguments)

    monkeypatch.setattr("millpond._transport.backup.cut.wait_until_stable", wait_and_tell)
    await pair.source.admin.create_topic("t", partitions=1)
    async with pair.source.producer(transactional_id="x") as producer, AsyncExitStack() as later:
        async with producer.transaction():
            await producer.enqueue("t", b"late")
            await producer.flush()
            await send(pair.source, "t", b"behind it")
            moments = asyncio.Queue()
            await later.enter_async_context(pair.mirroring(every=3600, on_status=moments.put_nowait))
            await is_waiting.wait()
        assert (await moments.get()).moment is not None
    assert await values(pair.standby, "t") == []
    await mirror.promote(pair.standby)
    assert await values(pair.standby, "t") == [b"behind it"]


async def test_a_first_copy_is_throttled_shows_its_progress_and_goes_on_where_it_was(pair):
    await pair.source.admin.create_topic("t", partitions=1)
    await send(pair.source, "t", *(os.urandom(600_000) for _ in range(20)))

    class Counted:
        wanted = records = 0

        def begin(self, records):
            self.wanted = records

        def add(self, records, size_bytes):
            self.records += records

    async def is_begun():
        return "t" in await topics(pair.standby) and len(await values(pair.standby, "t")) >= 2

    first, second = Counted(), Counted()
    async with pair.mirroring(rate=2_000_000, progress=first):
        await until(is_begun)
    with pytest.raises(InvalidRequest, match="no recovery point"):
        await mirror.promote(pair.standby)
    there = len(await values(pair.standby, "t"))
    async with pair.mirroring(progress=second):
        assert (await pair.caught_up()).notes == ()
    assert first.wanted == 20
    assert 0 < second.wanted == second.records <= 20 - there
    assert await values(pair.standby, "t") == await values(pair.source, "t")


async def test_a_second_mirror_fences_the_first(pair):
    async with pair.mirroring() as first:
        await pair.caught_up()
        await Pair(pair.source, pair.standby).mirror_once()
        with pytest.raises(MirrorFenced):
            await asyncio.wait_for(first, 30)


async def test_a_mirror_destroys_no_cluster_that_has_data_of_its_own(pair, tmp_path_factory):
    await pair.standby.admin.create_topic("own")
    with pytest.raises(InvalidRequest, match=r"has topics, such as own.*mirror reset"):
        await pair.mirror_once()
    with pytest.raises(InvalidRequest, match="same cluster"):
        await Pair(pair.source, pair.source).mirror_once()

    await mirror.reset(pair.standby)
    assert await topics(pair.standby) == []
    await pair.mirror_once()
    async with served_pair(tmp_path_factory.mktemp("other")) as other:
        with pytest.raises(InvalidRequest, match="standby of another cluster"):
            await Pair(other.source, pair.standby).mirror_once()
    with pytest.raises(InvalidRequest, match="only a primary"):
        await pair.reversed.mirror_once()
    await mirror.promote(pair.standby)
    with pytest.raises(InvalidRequest, match="the source was replaced"):
        await pair.mirror_once()

    for options in ({"every": 0}, {"rate": 0}):
        with pytest.raises(InvalidConfig):
            await mirror.run(pair.source, pair.standby, **options)
