"""Consumer groups on a real broker."""

from __future__ import annotations

import asyncio
import contextlib
import sys
from asyncio.subprocess import PIPE
from itertools import islice
from typing import Any

import pytest

import millpond.sync
from millpond.client import Client
from millpond.errors import GroupNotEmpty, UnknownGroup, UnknownTopic
from millpond.testing import LocalCluster
from tests.integration.consumer.writing import write
from tests.support.waiting import until

Place = tuple[int, int]


async def fill(client: Client, topic: str, *, partitions: int, records: int) -> set[Place]:
    """The partition and offset of each record."""
    await client.admin.create_topic(topic, partitions=partitions)
    for partition in range(partitions):
        await write(client, topic, [b"%d" % number for number in range(records)], partition=partition)
    return {(partition, offset) for partition in range(partitions) for offset in range(records)}


async def watch_commits(client: Client, group: str) -> None:
    """Fail once a committed offset goes back. Ends by being cancelled."""
    seen: dict[int, int] = {}
    while True:
        with contextlib.suppress(UnknownGroup):
            for each in (await client.admin.describe_group(group)).offsets:
                assert (each.committed or 0) >= seen.get(each.partition, 0), f"{each} went back from {seen}"
                seen[each.partition] = each.committed or 0
        await asyncio.sleep(0.02)


@pytest.mark.proofs
async def test_a_group_reads_everything_although_a_member_is_killed(
    client: Client, millpond_cluster: LocalCluster, millpond_topic: str
) -> None:
    """Committed offsets never go back meanwhile."""
    group = millpond_topic
    wanted = await fill(client, millpond_topic, partitions=6, records=150)
    seen: set[Place] = set()

    async def read() -> None:
        options: Any = {"session_timeout": 1.0, "commit_interval": 0.05}
        async with client.consumer(millpond_topic, group=group, **options) as consumer:
            async for record in consumer:
                seen.add((record.partition, record.offset))
                if seen == wanted:
                    raise StopAsyncIteration
                await asyncio.sleep(0.002)

    worker = (
        "-m",
        "tests.integration.groups.group_worker",
        millpond_cluster.bootstrap,
        millpond_topic,
        group,
    )
    killed = await asyncio.create_subprocess_exec(sys.executable, *worker, stdout=PIPE)
    assert killed.stdout is not None
    try:
        async with asyncio.timeout(60):
            for _ in range(50):
                partition, offset = map(int, (await killed.stdout.readline()).split())
                seen.add((partition, offset))
            watching = asyncio.create_task(watch_commits(client, group), name="watching commits")
            readers = [asyncio.create_task(read(), name="reading") for _ in range(2)]
            await until(lambda: len(seen) > 200)
            killed.kill()
            for line in (await killed.stdout.read()).split(b"\n")[:-1]:  # the last one may be cut off
                partition, offset = map(int, line.split())
                seen.add((partition, offset))
            await until(lambda: seen == wanted or watching.done() or any(task.done() for task in readers))
            assert seen == wanted
            assert not watching.done()
    finally:
        with contextlib.suppress(ProcessLookupError):
            killed.kill()
        await killed.wait()
        for task in (watching, *readers):
            task.cancel()
        await asyncio.wait((watching, *readers))


async def test_an_administrator_moves_and_deletes_a_group_without_members(
    client: Client, millpond_topic: str
) -> None:
    group = millpond_topic
    await fill(client, millpond_topic, partitions=2, records=10)
    with pytest.raises(UnknownGroup):
        await client.admin.describe_group(group)
    async with client.consumer(millpond_topic, group=group) as consumer:
        async with asyncio.timeout(20):
            for _ in range(15):
                await anext(consumer)
        await consumer.commit()
        found = await client.admin.describe_group(group)
        assert (found.state, len(found.members), len(found.members[0].partitions)) == ("stable", 1, 2)
        assert sum(each.lag_records for each in found.offsets) == 5
        assert [each.lag_seconds > 0 for each in found.offsets if each.lag_records] == [True]
        with pytest.raises(GroupNotEmpty, match="millpond-python"):
            await client.admin.delete_group(group)
    assert await client.admin.reset_offsets(group, millpond_topic, to="end", dry_run=True) == {
        (millpond_topic, 0): 10,
        (millpond_topic, 1): 10,
    }
    await client.admin.reset_offsets(group, millpond_topic, to=4)
    await client.admin.reset_offsets(group, millpond_topic, shift=-100, partitions=[1])
    async with client.consumer(millpond_topic, group=group, stop="end") as consumer:
        places = {(record.partition, record.offset) async for record in consumer}
    assert places == {*((0, offset) for offset in range(4, 10)), *((1, offset) for offset in range(10))}
    assert group in [each.group for each in await client.admin.list_groups()]
    await client.admin.delete_group(group)
    with pytest.raises(UnknownGroup):
        await client.admin.delete_group(group)


async def test_a_synchronous_consumer_shares_a_topic(
    client: Client, millpond_cluster: LocalCluster, millpond_topic: str
) -> None:
    wanted = await fill(client, millpond_topic, partitions=3, records=50)

    def read(count: int) -> set[Place]:
        with (
            millpond.sync.connect(millpond_cluster.bootstrap) as sync_client,
            sync_client.consumer(millpond_topic, group=millpond_topic, commit="manual") as consumer,
        ):
            found = {(record.partition, record.offset) for record in islice(consumer, count)}
            consumer.commit()
            return found

    first = await asyncio.to_thread(read, 70)
    rest = await asyncio.to_thread(read, 80)
    assert first | rest == wanted


async def test_a_pattern_takes_up_topics_that_come(client: Client, millpond_topic: str) -> None:
    pattern = f"{millpond_topic}-.*"
    async with client.consumer(pattern=pattern, group=millpond_topic) as consumer, asyncio.timeout(30):
        for name in ("a", "b"):
            await fill(client, f"{millpond_topic}-{name}", partitions=1, records=1)
            assert (await anext(consumer)).topic == f"{millpond_topic}-{name}"


async def test_a_topic_that_was_deleted_and_made_again_is_read_from_its_beginning(
    client: Client, millpond_topic: str
) -> None:
    await fill(client, millpond_topic, partitions=1, records=5)
    async with client.consumer(millpond_topic, group=millpond_topic) as consumer, asyncio.timeout(30):
        assert [(await anext(consumer)).offset for _ in range(5)] == list(range(5))
        await consumer.commit()
        await client.admin.delete_topic(millpond_topic)
        with pytest.raises(UnknownTopic):
            await anext(consumer)
        await fill(client, millpond_topic, partitions=2, records=3)
        places = {(record.partition, record.offset) for record in [await anext(consumer) for _ in range(6)]}
        assert places == {(partition, offset) for partition in range(2) for offset in range(3)}
