"""What goes wrong around a standby must neither cost work nor keep it from being promoted."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial

import pytest

import millpond
from millpond import mirror
from millpond._core.backoff import Backoff
from millpond._transport.backup import restoring
from millpond._transport.backup import standby as calls
from millpond.backup import back_up, opened, restore
from millpond.errors import InvalidRequest, MirrorFenced, StorageFull
from millpond.mirror import _draining
from millpond.v1.schedules_pb2 import MessageToSchedule
from millpond.wire.records.record import TopicPartition
from millpond.wire.standby import HEADS_PARTITION, STANDBY_TOPIC
from millpond_broker.core.storage.batch_checks import AdmissionLimits
from millpond_broker.replication.partition import Partition
from tests.integration.mirror.pair import Pair, send, topics, values
from tests.integration.security.secured import secured
from tests.support.served_broker import OPTIONS, serving
from tests.support.waiting import until


@asynccontextmanager
async def pair_with(directory, **standby_options):
    async with (
        serving(directory / "source") as first,
        serving(directory / "standby", options=replace(OPTIONS, **standby_options)) as second,
        millpond.connect(first.address) as source,
        millpond.connect(second.address) as standby,
    ):
        yield Pair(source, standby)


async def roles(pair):
    return (await mirror.status(pair.source)).role, (await mirror.status(pair.standby)).role


async def until_problem(pair, text):
    async def is_told():
        return text in (await mirror.status(pair.standby)).problem

    await until(is_told)


def stop_drains_when_closed(monkeypatch):
    """Return two queues. Each drain puts an item into the first, and waits for one in the second."""
    arrived = asyncio.Queue()
    permits = asyncio.Queue()
    copy_all = _draining._copy_all

    async def wait_first(*arguments):
        arrived.put_nowait(None)
        await permits.get()
        await copy_all(*arguments)

    monkeypatch.setattr(_draining, "_copy_all", wait_first)
    return arrived, permits


async def test_a_cron_run_that_falls_due_during_a_move_is_made_up(pair):
    await pair.source.admin.create_topic("t", partitions=1)
    async with pair.source.producer() as producer:
        await producer.schedule("t", b"tick", cron="@every 1s", id="tick")
    await pair.mirror_once()
    await calls.set_role(
        pair.source.connection,
        await calls.read_role(pair.source.connection),
        role="draining",
        other_id=pair.standby.connection.view.cluster_id,
    )
    await asyncio.sleep(1.2)
    await mirror.promote(pair.standby, drain_source=pair.source)
    before = len(await values(pair.source, "t"))
    (held_back,) = await pair.source.admin.list_scheduled("t")
    async with pair.standby.consumer("t", start="beginning") as consumer:
        runs = [await anext(aiter(consumer)) for _ in range(before + 1)]
    assert int(runs[-1].headers["millpond-due"]) == round(1000 * held_back.at.timestamp())


async def test_a_generated_id_cancels_the_same_scheduled_message_after_each_move(pair):
    """The messages share their time and their coordinator, so their ids differ only by their offsets."""
    at = datetime.now(UTC) + timedelta(hours=1)
    ids = []

    async def schedule(client, count):
        async with client.producer() as producer:
            for _ in range(count):
                ids.append((await producer.schedule("t", b"%d" % len(ids), key=b"k", at=at)).id)

    async def cancel(client, *numbers):
        async with client.producer() as producer:
            return [await producer.cancel("t", ids[number]) for number in numbers]

    async def waiting(client):
        return {int(each.value): each.id for each in await client.admin.list_scheduled("t", values=True)}

    await pair.source.admin.create_topic("t", partitions=1)
    await schedule(pair.source, 6)
    assert await cancel(pair.source, 0, 1) == [True, True]
    await pair.mirror_once()
    await mirror.promote(pair.standby, drain_source=pair.source)
    await schedule(pair.standby, 3)
    assert await cancel(pair.standby, 1, 2, 5, 6) == [False, True, True, True]
    expected = {number: ids[number] for number in (3, 4, 7, 8)}
    assert await waiting(pair.standby) == expected

    await pair.reversed.mirror_once()
    await mirror.promote(pair.source, drain_source=pair.standby)
    assert await waiting(pair.source) == expected
    assert await cancel(pair.source, 3, 7, 8) == [True, True, True]
    assert await waiting(pair.source) == {4: ids[4]}


async def test_only_a_restore_names_a_generated_id(pair):
    await pair.source.admin.create_topic("t", partitions=1)
    connection = pair.source.connection
    topic_id = connection.view.topics["t"].topic_id
    message = MessageToSchedule(topic_id=topic_id, delay_ms=1000, generated_id="0-0-1800000000000")
    (refusal,) = await restoring.schedule(connection, 0, [message], b"once")
    assert "only a restore" in refusal


async def test_a_setting_that_the_standby_refuses_is_told_and_stops_nothing(tmp_path):
    large = {"record_bytes_max": 3 << 20, "retention_bytes": 1 << 30}
    async with pair_with(tmp_path, limits=AdmissionLimits(batch_bytes_max=2 << 20)) as pair:
        await pair.source.admin.create_topic("altered", partitions=1)
        await pair.mirror_once()
        await pair.source.admin.alter_topic("altered", config=large)
        await pair.source.admin.create_topic("created", partitions=1, config=large)
        await send(pair.source, "altered", b"kept")
        assert len((await pair.mirror_once()).notes) == 2
        promoted = await mirror.promote(pair.standby)
        assert [text.split()[0] for text in promoted.missing] == ["altered", "created"]
        assert all("record_bytes_max" in text for text in promoted.missing)
        assert await values(pair.standby, "altered") == [b"kept"]
        for name in ("altered", "created"):
            assert pair.standby.connection.view.topics[name].config["retention_bytes"] == str(1 << 30)


async def test_deleted_topics_make_room_for_those_that_the_source_has(tmp_path):
    async with pair_with(tmp_path, partitions_max=9) as pair:
        await pair.source.admin.create_topic("first", partitions=3)
        await pair.source.admin.create_topic("second", partitions=1)
        async with pair.mirroring():
            await pair.caught_up()
            for name in ("first", "second"):
                await pair.source.admin.delete_topic(name)
                await pair.caught_up()
            await pair.source.admin.create_topic("new", partitions=3)
            status = await pair.caught_up()
        assert await topics(pair.standby) == ["new", "second"]
        assert ["first" in note.text for note in status.notes] == [True]


@pytest.mark.parametrize("is_made_anew", [False, True])
async def test_a_topic_that_outgrows_the_standby_leaves_the_last_moment_to_promote(tmp_path, is_made_anew):
    async with pair_with(tmp_path, partitions_max=9) as pair:
        await pair.source.admin.create_topic("t", partitions=1)
        await send(pair.source, "t", b"kept")
        async with pair.mirroring():
            await pair.caught_up()
        if is_made_anew:
            await pair.source.admin.delete_topic("t")
            await pair.source.admin.create_topic("t", partitions=10)
        else:
            await pair.source.admin.alter_topic("t", partitions=10)
        async with pair.mirroring():
            await until_problem(pair, "limits.partitions_max")
        assert (await mirror.promote(pair.standby)).missing == ()
        assert await topics(pair.standby) == ["t"]
        assert await values(pair.standby, "t") == [b"kept"]


async def test_a_source_that_becomes_a_standby_is_not_followed(pair):
    """It has no queues, positions or scheduled messages then."""
    await pair.source.admin.create_topic("t", partitions=1)
    await send(pair.source, "t", b"kept")
    async with pair.mirroring():
        await pair.caught_up()
        await mirror.reset(pair.source)
        await until_problem(pair, "the source is standby")
    assert (await mirror.promote(pair.standby)).deleted == ()
    assert await values(pair.standby, "t") == [b"kept"]


async def test_a_mirror_leaves_the_reserve_of_the_disk_to_a_promotion(pair, monkeypatch):
    def refuse(*_):
        raise StorageFull(path="reserve")

    await pair.source.admin.create_topic("t", partitions=1)
    await send(pair.source, "t", b"fits")
    async with pair.source.producer() as producer:
        await producer.schedule("t", b"later", delay=3600)
    await pair.mirror_once()
    await send(pair.source, "t", b"does not")
    monkeypatch.setattr(Partition, "check_space", refuse)
    problems = asyncio.Queue()
    async with (
        millpond.connect(pair.source.connection.bootstrap) as source,
        millpond.connect(pair.standby.connection.bootstrap, timeout=1.0) as standby,
    ):
        running = asyncio.create_task(mirror.run(source, standby, on_status=problems.put_nowait))
        status = await problems.get()
        running.cancel()
        await asyncio.wait([running])
    assert "reserve" in status.problem
    assert (await mirror.promote(pair.standby)).scheduled == 1
    assert await values(pair.standby, "t") == [b"fits"]


async def test_a_mirror_that_keeps_failing_piles_up_no_heads(pair, monkeypatch):
    async def fail(*_, **__):
        raise InvalidRequest(reason="away")

    await pair.mirror_once()
    monkeypatch.setattr("millpond.mirror._running.follow_rights", fail)
    monkeypatch.setattr("millpond.mirror._running.RETRY", Backoff(0.01, 1.0, 0.01))
    failures = asyncio.Queue()
    async with pair.mirroring(on_status=failures.put_nowait):
        for _ in range(6):
            await failures.get()
    connection = pair.standby.connection
    await calls.set_role(connection, await calls.read_role(connection))
    bounds = await calls.trim(connection, TopicPartition(STANDBY_TOPIC, HEADS_PARTITION), 0)
    assert bounds.log_end - bounds.log_start <= 2


@pytest.mark.parametrize(("role", "arrives_late"), [("draining", True), ("closed", False)])
async def test_a_drain_that_is_interrupted_while_it_sets_a_role_opens_the_source(
    pair, monkeypatch, role, arrives_late
):
    set_role = calls.set_role
    requests = []

    async def interrupt(*arguments, **options):
        request = partial(set_role, *arguments, **options)
        if options.get("role") != role or requests:
            return await request()
        requests.append(request)
        if not arrives_late:
            await request()
        raise asyncio.CancelledError

    await pair.mirror_once()
    monkeypatch.setattr(calls, "set_role", interrupt)
    with pytest.raises(asyncio.CancelledError):
        await mirror.promote(pair.standby, drain_source=pair.source)
    with pytest.raises(MirrorFenced):
        await requests[0]()
    assert await roles(pair) == ("primary", "standby")


async def test_a_second_drain_takes_over_from_the_first(pair, monkeypatch):
    await pair.mirror_once()
    arrived, permits = stop_drains_when_closed(monkeypatch)
    async with (
        millpond.connect(pair.source.connection.bootstrap) as source,
        millpond.connect(pair.standby.connection.bootstrap) as standby,
    ):
        first = asyncio.create_task(mirror.promote(standby, drain_source=source))
        await arrived.get()
        second = asyncio.create_task(mirror.promote(pair.standby, drain_source=pair.source))
        await arrived.get()
        permits.put_nowait(None)
        with pytest.raises(MirrorFenced):
            await first
        permits.put_nowait(None)
        await second
    assert await roles(pair) == ("retired", "primary")


async def test_a_drain_does_not_open_a_source_whose_standby_was_promoted_meanwhile(pair, monkeypatch):
    await pair.source.admin.create_topic("t", partitions=1)
    await pair.mirror_once()
    arrived, permits = stop_drains_when_closed(monkeypatch)
    draining = asyncio.create_task(mirror.promote(pair.standby, drain_source=pair.source))
    await arrived.get()
    async with millpond.connect(pair.standby.connection.bootstrap) as impatient:
        await mirror.promote(impatient)
    permits.put_nowait(None)
    with pytest.raises(millpond.errors.MillpondError):
        await draining
    assert await roles(pair) == ("closed", "primary")


async def test_a_drain_does_not_leave_behind_a_topic_that_is_being_restored(pair):
    await pair.source.admin.create_topic("t", partitions=1, config={"restoring": 1})
    await pair.mirror_once()
    with pytest.raises(InvalidRequest, match="t is being restored"):
        await mirror.promote(pair.standby, drain_source=pair.source)
    assert await roles(pair) == ("primary", "standby")


async def test_an_administrator_who_came_after_the_first_mirror_does_not_lock_itself_out(tmp_path):
    async with secured(tmp_path / "source") as source, secured(tmp_path / "standby") as standby:
        moments = asyncio.Queue()
        running = asyncio.create_task(mirror.run(source.admin, standby.admin, on_status=moments.put_nowait))
        assert (await moments.get()).moment is not None
        running.cancel()
        await asyncio.wait([running])
        await standby.admin.admin.add_rule("newcomer", "administer", "cluster")
        newcomer = await standby.client("newcomer")
        await mirror.promote(newcomer, drain_source=source.admin)
        for administrator in (newcomer, standby.admin):
            assert await administrator.admin.list_tokens()


async def test_a_restore_into_a_promoted_standby_undoes_no_revocation_of_its_source(pair, tmp_path):
    await pair.source.admin.add_rule("leaver", "read", "topic:orders")
    async with opened(str(tmp_path / "backup"), is_new=True) as store:
        await back_up(pair.source, store)
        await pair.source.admin.remove_rule("leaver", "read", "topic:orders")
        await pair.mirror_once()
        await mirror.promote(pair.standby)
        restored = await restore(pair.standby, store)
    assert any("may have been withdrawn" in note for note in restored.notes)
    assert not await pair.standby.admin.list_rules()
