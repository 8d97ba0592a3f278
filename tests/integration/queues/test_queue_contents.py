"""What is in a work queue, and what administrators do about it, on a real broker."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from millpond.admin.queue_contents import QueueDescription
from millpond.client import Client
from millpond.errors import GroupNotEmpty, InvalidConfig, InvalidRequest, OffsetOutOfRange, UnknownGroup
from millpond.wire.records.record import TopicPartition
from tests.support.waiting import until

WAIT_SECONDS = 60


async def worked_on(client: Client, topic: str, *, partitions: int = 2) -> str:
    """A queue of ten messages: 0 to 3 are done, 4 and 5 dead, 6 waits, and 7 to 9 are ready."""
    group = f"{topic}-workers"
    await client.admin.create_topic(topic, partitions=partitions)
    async with client.producer() as producer:
        await producer.send_many(topic, [b"%d" % number for number in range(10)])
    async with client.worker(topic, group=group, concurrency=10) as worker:
        messages: list[Any] = []
        while len(messages) < 10:
            messages += await worker.poll(max_messages=10 - len(messages), timeout=WAIT_SECONDS)
        settled = []
        for message in messages:
            match int(message.value):
                case 0 | 1 | 2 | 3:
                    settled.append(message.ack())
                case 4 | 5:
                    settled.append(message.reject(f"no address {message.value.decode()}"))
                case 6:
                    settled.append(message.nack(delay=3600.0, reason="connection refused"))
                case _:
                    settled.append(message.release())
        for settlement in settled:
            await settlement
    async with asyncio.timeout(
        WAIT_SECONDS
    ):  # dead letters are produced a moment later, and then gone from the topic
        while len(await client.admin.peek(topic, group, state="dead")) < 2:
            await asyncio.sleep(0.05)
        while len(await client.admin.peek(topic, group)) > 3:
            await asyncio.sleep(0.05)
    return group


async def described(client: Client, topic: str, group: str, is_so: Callable[[QueueDescription], bool]) -> Any:
    async with asyncio.timeout(WAIT_SECONDS):
        while not is_so(found := await client.admin.describe_queue(topic, group)):
            await asyncio.sleep(0.05)
    return found


async def test_messages_are_counted_and_shown_by_state(client: Client, millpond_topic: str) -> None:
    admin, topic = client.admin, millpond_topic
    group = await worked_on(client, topic)
    found = await described(client, topic, group, lambda found: found.workers == 0)
    assert found.dead == 2
    assert (found.ready, found.leased, found.waiting, found.expired, found.paused) == (3, 0, 1, 0, False)
    assert found.reasons == {"no address 4": 1, "no address 5": 1, "connection refused": 1}
    assert 0 < found.oldest_seconds < WAIT_SECONDS
    assert sorted(int(each.record.value) for each in await admin.peek(topic, group)) == [7, 8, 9]
    (waiting,) = await admin.peek(topic, group, state="waiting")
    assert (waiting.record.value, waiting.attempts, waiting.reason) == (b"6", 1, "connection refused")
    assert waiting.due is not None
    assert waiting.id == f"{topic}-{waiting.record.partition}-{waiting.record.offset}"
    (dead,) = await admin.peek(topic, group, state="dead", reason="no address 5")
    assert (dead.record.topic, dead.record.value, dead.reason) == (f"{topic}.dlq", b"5", "no address 5")
    assert len(await admin.peek(topic, group, state="dead", limit=1)) == 1
    tomorrow = datetime.now(UTC) + timedelta(days=1)
    assert await admin.peek(topic, group, since=tomorrow) == []


async def test_dead_letters_are_handed_out_again_to_their_group_alone(
    client: Client, millpond_topic: str
) -> None:
    """Rule Q10."""
    admin, topic = client.admin, millpond_topic
    group = await worked_on(client, topic)
    assert await admin.redrive(topic, group, dry_run=True) == 2
    (dead,) = await admin.peek(topic, group, state="dead", reason="no address 4")
    assert await admin.redrive(topic, group, id=dead.id) == 1
    assert (await described(client, topic, group, lambda found: found.dead == 1)).ready == 4
    assert await admin.redrive(topic, group, reason="no such reason") == 0
    assert await admin.purge(topic, group, state="dead") == 1
    assert (await admin.describe_queue(topic, group)).dead == 0
    with pytest.raises(InvalidConfig, match="id"):
        await admin.redrive(topic, group, id="4")


@pytest.mark.parametrize("purged", [0, 1])
async def test_dead_letters_that_were_deleted_count_no_more(
    client: Client, millpond_topic: str, purged: int
) -> None:
    admin, topic = client.admin, millpond_topic
    group = await worked_on(client, topic, partitions=1)
    if purged:
        assert await admin.purge(topic, group, state="dead", limit=1) == 1
    await admin.trim_topic(f"{topic}.dlq", before=1)
    await described(client, topic, group, lambda found: found.dead == 1)

    async def all_queues():
        return (figures := await admin.measure()).complete and figures.queues

    assert [each.dead for each in await until(all_queues) if each.topic == topic] == [1]
    assert await admin.purge(topic, group, state="dead") == 1
    assert (await described(client, topic, group, lambda found: found.dead == 0)).ready == 3


async def test_purged_messages_come_no_more(client: Client, millpond_topic: str) -> None:
    admin, topic = client.admin, millpond_topic
    group = await worked_on(client, topic)
    assert await admin.purge(topic, group, reason="refused", dry_run=True) == 1
    assert await admin.purge(topic, group, reason="refused") == 1
    (ready, *_) = await admin.peek(topic, group)
    assert await admin.purge(topic, group, id=ready.id, dry_run=True) == 1
    assert await admin.purge(topic, group, id=f"{topic}-0-999") == 0
    assert await admin.purge(topic, group, limit=2, dry_run=True) == 2
    assert await admin.purge(topic, group, dry_run=True) == 3
    assert await admin.purge(topic, group) == 3
    found = await admin.describe_queue(topic, group)
    assert (found.ready, found.waiting, found.oldest_seconds) == (0, 0, 0)


async def test_a_queue_is_deleted_once_its_workers_are_gone(client: Client, millpond_topic: str) -> None:
    admin, topic = client.admin, millpond_topic
    await admin.create_topic(topic, partitions=1)
    with pytest.raises(UnknownGroup):
        await admin.delete_queue(topic, "nobody")
    async with client.producer() as producer:
        await producer.send(topic, b"job")
    group = f"{topic}-workers"
    async with client.worker(topic, group=group) as worker:
        (message,) = await worker.poll(timeout=WAIT_SECONDS)
        await message.ack()
        with pytest.raises(GroupNotEmpty, match="millpond-python at"):
            await admin.delete_queue(topic, group)
    await described(client, topic, group, lambda found: found.workers == 0)
    await admin.delete_queue(topic, group)
    assert await admin.list_queues(topic) == []
    async with client.worker(topic, group=group) as worker:
        (message,) = await worker.poll(timeout=WAIT_SECONDS)
        assert message.value == b"job", "it begins anew"


async def test_a_message_is_followed_to_where_it_is(client: Client, millpond_topic: str) -> None:
    admin, topic = client.admin, millpond_topic
    group = await worked_on(client, topic, partitions=1)
    async with client.consumer(topic, group=f"{topic}-readers", commit="manual") as consumer:
        await consumer.poll(1, timeout=60)
        await consumer.commit({TopicPartition(topic, 0): 3})
    await described(client, topic, group, lambda found: found.workers == 0)

    found = {offset: await admin.trace(topic, 0, offset) for offset in (0, 4, 6, 9)}
    assert {offset: each.queues[0].state for offset, each in found.items()} == {
        0: "settled",
        4: "dead",
        6: "waiting",
        9: "ready",
    }
    assert [(each.groups[0].state, each.groups[0].before) for each in found.values()] == [
        ("read", 0),
        ("unread", 1),
        ("unread", 3),
        ("unread", 6),
    ]
    assert (found[0].state, found[0].record and found[0].record.value) == ("replicated", b"0")
    assert found[0].acknowledged_ms is not None
    dead, waiting, ready = (found[offset].queues[0] for offset in (4, 6, 9))
    assert (dead.reason, dead.attempts) == ("no address 4", 1)
    assert (waiting.reason, waiting.why[:18]) == ("connection refused", "attempt 2 begins a")
    assert (ready.before, ready.why) == (2, "no worker is connected to the leader of the partition")

    dlq, _, number = dead.dead_letter.rsplit("-", 2)
    assert (await admin.trace(dlq, 0, int(number))).id == f"{topic}-0-4"
    assert await admin.redrive(topic, group, id=f"{topic}-0-4") == 1
    again = (await admin.trace(f"{topic}-0-4")).queues[0]
    assert (again.state, again.dead_letter, again.attempts) == ("ready", dead.dead_letter, 1)
    with pytest.raises(OffsetOutOfRange):
        await admin.trace(topic, 0, 10)


async def test_a_message_is_found_by_its_key_and_a_scheduled_one_by_its_id(
    client: Client, millpond_topic: str
) -> None:
    admin, topic = client.admin, millpond_topic
    await admin.create_topic(topic, partitions=3)
    async with client.producer() as producer:
        await producer.send(topic, b"first", key=b"customer-7")
        await producer.send(topic, b"other", key=b"customer-8")
        last = await producer.send(topic, b"last", key=b"customer-7")
        astray = await producer.send(topic, b"", key=b"astray", partition=(last.partition + 1) % 3)
        await producer.schedule(topic, b"", delay=3600.0, id="nightly")
    assert (await admin.trace(topic, key="customer-7")).offset == last.offset
    assert (await admin.trace(topic, key=b"astray")).partition == astray.partition
    scheduled = await admin.trace(topic, id="nightly")
    assert (scheduled.state, scheduled.offset, scheduled.why[:13]) == ("scheduled", None, "it is sent at")
    for unknown in ({"key": "nobody"}, {"id": "weekly"}):
        with pytest.raises(InvalidRequest):
            await admin.trace(topic, **unknown)
