"""Scheduled messages on a real broker."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest

from millpond._transport.backup import restoring
from millpond._transport.connection.retry import Retry
from millpond._transport.producer.scheduling import SCHEDULES, coordinator_of
from millpond.client import Client
from millpond.errors import InvalidRequest, QueueFull, UnknownPartition, UnknownTopic
from millpond.testing import LocalCluster
from millpond.v1 import schedules_pb2 as pb
from millpond.wire.schedules import PARTITIONS, partition_of
from millpond_broker.rpc.convert import error_detail

WAIT_SECONDS = 60


@pytest.fixture
async def target(client: Client):
    name = f"later-{time.monotonic_ns()}"
    await client.admin.create_topic(name, partitions=3)
    yield name
    await client.admin.delete_topic(name)


async def values(client: Client, topic: str, count: int) -> list:
    async with asyncio.timeout(WAIT_SECONDS), client.consumer(topic, start="beginning") as consumer:
        return [await anext(consumer) for _ in range(count)]


@pytest.mark.everyday
async def test_messages_enter_their_topic_when_they_are_due_and_not_before(client: Client, target: str):
    """Rule S1. Cancelled and replaced ones never do."""
    async with client.producer() as producer:
        begun = datetime.now(UTC)
        many = await asyncio.gather(
            *(
                producer.schedule(target, b"%d" % number, key=b"k%d" % number, delay=1.0)
                for number in range(500)
            )
        )
        gone = await producer.schedule(target, b"cancelled", at=begun + timedelta(minutes=5))
        assert await producer.cancel(target, gone.id)
        assert not await producer.cancel(target, gone.id)
        for value, delay in ((b"replaced", 300.0), (b"new", 0.5)):
            named = await producer.schedule(target, value, id="one", delay=delay, headers={"h": b"v"})
        assert (named.id, named.replaced) == ("one", True)
    found = await values(client, target, 501)
    assert Counter(record.value for record in found) == Counter(
        [b"new", *(b"%d" % number for number in range(500))]
    )
    due = {b"%d" % number: scheduled.at for number, scheduled in enumerate([*many, named])}
    due[b"new"] = due.pop(b"500")
    assert min(scheduled.at for scheduled in many) >= begun + timedelta(seconds=1)
    assert all(record.timestamp >= due[record.value].timestamp() * 1000 for record in found)
    assert [record.headers["h"] for record in found if record.value == b"new"] == [b"v"]
    keyed = {record.key: record.partition for record in found if record.key}
    async with client.producer() as producer:
        assert (await producer.send(target, b"", key=b"k7")).partition == keyed[b"k7"], (
            "as if it was sent now"
        )
    assert not await producer.cancel(target, many[0].id), "it is too late"


async def test_a_message_is_either_cancelled_or_sent(client: Client, target: str):
    """Also in the moment in which it is due."""
    async with client.producer() as producer:
        many = await asyncio.gather(
            *(producer.schedule(target, b"%d" % number, delay=0.2) for number in range(200))
        )
        kept = [b"%d" % n for n, each in enumerate(many) if not await producer.cancel(target, each.id)]
        last = await producer.schedule(target, b"last", delay=0)
        kept.append(b"last")
        assert not await producer.cancel(target, f"{last.id}0")
    found = await values(client, target, len(kept))
    assert sorted(record.value for record in found) == sorted(kept)


async def test_a_time_that_makes_no_sense_is_refused_and_a_past_one_is_due_at_once(
    client: Client, target: str
):
    async with client.producer() as producer:
        now = datetime.now(UTC)
        for wrong in (now.replace(tzinfo=None), int(now.timestamp()), int(now.timestamp() * 1e6)):
            with pytest.raises(ValueError, match=r"time zone|seconds"):
                await producer.schedule(target, b"", at=wrong)
        with pytest.raises(InvalidRequest, match="ten years"):
            await producer.schedule(target, b"", at=now + timedelta(days=4000))
        for wrong in (-1.0, float("nan"), float("inf")):
            with pytest.raises(ValueError, match="delay"):
                await producer.schedule(target, b"", delay=wrong)
        with pytest.raises(UnknownTopic):
            await producer.schedule("nowhere", b"", delay=1)
        year = await producer.schedule(target, b"", at=now + timedelta(days=366))
        assert await producer.cancel(target, year.id)
        await producer.schedule(target, b"late", at=now - timedelta(days=1))
    assert [record.value for record in await values(client, target, 1)] == [b"late"]


async def test_a_queue_that_is_full_takes_scheduled_messages(client: Client, target: str):
    """Nobody is there to be told."""
    await client.admin.alter_queue(target, "g", depth=1)
    async with client.producer() as producer, asyncio.timeout(WAIT_SECONDS):

        async def fill() -> None:
            while True:
                await producer.send(target, b"")

        with pytest.raises(QueueFull):
            await fill()
        before = sum((await client.admin.list_offsets(target, at="end")).values())
        await producer.schedule(target, b"late", delay=0)
    assert b"late" in [record.value for record in await values(client, target, before + 1)]


async def test_a_message_of_another_priority_enters_the_topic_for_it(client: Client, target: str):
    async with client.producer() as producer:
        for priority in ("low", "normal"):
            await producer.schedule(target, priority.encode(), delay=0, priority=priority)
    assert [record.value for record in await values(client, f"{target}.low", 1)] == [b"low"]
    topics = {record.value: record.topic for record in await values(client, target, 2)}
    assert topics == {b"low": f"{target}.low", b"normal": target}


async def test_a_list_is_of_the_partitions_that_it_names_or_is_refused(client: Client, target: str):
    """So a caller whose view is behind asks again, and misses no partition that has moved."""
    async with client.producer() as producer:
        await producer.schedule(target, b"", delay=3600, id="one")
    connection, own = client.connection, partition_of(target, "one")
    topic_id = connection.view.topics[target].topic_id
    link = connection.link(coordinator_of(connection, own))

    async def listed(partition: int) -> list[str]:
        request = pb.ListScheduledRequest(topic_id=topic_id, limit=10, partitions=[partition])
        return [each.id for each in (await link.call(SCHEDULES, "List", request, WAIT_SECONDS)).messages]

    assert await listed(own) == ["one"]
    assert await listed((own + 1) % PARTITIONS) == []
    with pytest.raises(UnknownPartition):
        await listed(PARTITIONS)


async def test_a_restore_waits_for_a_coordinator_that_has_not_heard_of_its_topic(
    client: Client, target: str, monkeypatch: pytest.MonkeyPatch
):
    connection, call_routed = client.connection, Retry.call_routed
    unknown = pb.ScheduleResponse(refused=0, error=error_detail(UnknownTopic(topic=target)))
    answers = [unknown]

    async def behind_at_first(*given):
        return answers.pop() if answers else await call_routed(*given)

    monkeypatch.setattr(Retry, "call_routed", behind_at_first)
    topic_id = connection.view.topics[target].topic_id
    messages = [
        pb.MessageToSchedule(topic_id=each, value=b"", delay_ms=3_600_000) for each in (topic_id, bytes(16))
    ]
    (refusal,) = await restoring.schedule(connection, 0, messages, target.encode())
    assert bytes(16).hex() in refusal, "a topic that nobody knows is not waited for"
    assert len(await client.admin.list_scheduled(target)) == 1


def test_a_program_without_asyncio_schedules_too(millpond_cluster: LocalCluster, millpond_topic: str):
    with millpond_cluster.sync_client() as client, client.producer() as producer:
        client.admin.create_topic(millpond_topic)
        named = producer.schedule(
            millpond_topic, b"", cron="0 2 * * *", timezone="Europe/Paris", id="nightly"
        )
        (listed,) = client.admin.list_scheduled(millpond_topic)
        assert (listed.id, listed.at, listed.cron) == ("nightly", named.at, "0 2 * * *")
        assert producer.cancel(millpond_topic, "nightly")


async def test_schedules_are_taken_as_people_write_them(client: Client, target: str):
    paris = ZoneInfo("Europe/Paris")
    async with client.producer() as producer:
        daily = await producer.schedule(target, b"", cron="@daily", timezone=paris, id="daily")
        week = await producer.schedule(target, b"", cron="0 0 * * MON-SUN", timezone=paris, id="week")
        assert daily.at.astimezone(paris).hour == week.at.astimezone(paris).hour == 0
        await producer.schedule(target, b"", cron="0 0 * * sat-sun,wed", timezone=UTC, id="days")
        for date in ("26-12-2026", "12-12-2026"):
            assert not (await producer.schedule(target, b"", delay=timedelta(days=1), id=date)).replaced
            assert (await producer.schedule(target, b"", delay=timedelta(days=2), id=date)).replaced
            assert await producer.cancel(target, date)
        with pytest.raises(ValueError, match="at least a second"):
            await producer.schedule(target, b"", every=0.5, id="fast")


async def test_each_run_of_an_interval_has_its_own_time_to_live(client: Client, target: str):
    async with client.producer() as producer:
        at = datetime.now(UTC).replace(microsecond=0) + timedelta(seconds=2)
        await producer.schedule(target, b"once", key=b"k", at=at, ttl=60)
        first = await producer.schedule(
            target, b"tick", key=b"k", every=timedelta(seconds=1), ttl=60, id="tick"
        )
    expires: dict[bytes, list[int]] = {b"once": [], b"tick": []}
    async with asyncio.timeout(WAIT_SECONDS), client.consumer(target, start="beginning") as consumer:
        async for record in consumer:
            assert "millpond-run-ttl" not in record.headers
            expires[record.value].append(int(record.headers["millpond-expires"]))
            if expires[b"once"] and len(expires[b"tick"]) >= 2:
                break
    assert expires[b"once"][0] >= 1000 * (at.timestamp() + 60)
    assert expires[b"tick"][0] == 1000 * (first.at.timestamp() + 60) < expires[b"tick"][1]
    assert expires[b"tick"][1] % 1000 == 0
