"""A topic's name includes its priorities, and a wildcard does not select dead letters."""

import asyncio

import pytest

from millpond.errors import InvalidConfig
from tests.sim.cluster.script import play


async def topics_read(client, *topics, **options):
    async with client.consumer(*topics, **{"stop": "end"} | options) as consumer:
        return sorted([record.topic async for record in consumer])


def test_a_reader_gets_the_topics_that_it_names():
    async def story(_world, client):
        await client.admin.create_topic("jobs", partitions=1)
        await client.admin.create_topic("jobs.low", partitions=1)  # not a priority topic
        async with client.producer() as producer, client.worker("jobs", group="workers") as worker:
            await producer.send("jobs.low", b"x")
            for priority in ("normal", "high"):
                await producer.send("jobs", b"x", priority=priority)
                await (await worker.poll(timeout=10))[0].reject("bad")
        await asyncio.sleep(1)
        messages, letters = ["jobs", "jobs.high"], ["jobs.dlq", "jobs.high.dlq"]
        readers = (
            (["jobs"], None, messages),
            (["jobs", "jobs.high"], None, messages),
            (["jobs.high"], None, ["jobs.high"]),
            (["jobs.dlq"], None, letters),
            ([], "jo[a-z]+", messages),
            ([], "job.*", [*messages, "jobs.low"]),
            ([], r"job.*(?<!\.dlq)", [*messages, "jobs.low"]),
            ([], r".*\.high", ["jobs.high"]),
            ([], r"jobs(\.\w+)?\.dlq", letters),
        )
        for number, (topics, pattern, expected) in enumerate(readers):
            for group in None, f"g{number}":
                assert await topics_read(client, *topics, pattern=pattern, group=group) == expected, number
        assert await topics_read(client, "jobs", partitions=[0]) == ["jobs"]
        assert await topics_read(client, "jobs", group="from-1", start=1) == ["jobs.high"]
        async with client.worker("jobs.dlq", group="auditors", stop="end") as worker:
            found = []
            async for message in worker:
                found.append(message.topic)
                await message.ack()
        assert sorted(found) == letters

        ends = await client.admin.list_offsets("jobs", at="end", partitions=[0])
        with pytest.raises(InvalidConfig):
            await topics_read(client, "jobs", stop=ends)
        ends = await client.admin.list_offsets("jobs", at="end")
        assert await topics_read(client, "jobs", stop=ends) == messages
        starts = await client.admin.list_offsets("jobs")
        assert set(await topics_read(client, "jobs", partitions=[0], start=starts, stop=ends)) == {"jobs"}

    play(story, brokers=1, voters=1)


def test_a_priority_that_appears_later_is_read_from_its_beginning_and_counts_as_lag():
    async def lag(client):
        return sum(each.lag_records for each in (await client.admin.describe_group("g")).offsets)

    async def story(_world, client):
        await client.admin.create_topic("jobs", partitions=2)
        async with client.producer() as producer:
            await producer.send("jobs", b"old", priority="high")
            async with (
                client.consumer("jobs", group="g", start="end") as member,
                client.consumer("jobs", start="end") as alone,
            ):
                await producer.send("jobs", b"new", priority="low")
                for consumer in member, alone:
                    assert [record.value for record in await consumer.poll(timeout=10)] == [b"new"]
                await member.commit()
            await producer.send("jobs", b"newer", priority="critical")
        assert await lag(client) == 1
        assert await topics_read(client, "jobs", group="g", start="end") == ["jobs.critical"]
        await client.admin.reset_offsets("g", "jobs", to="beginning")
        assert await lag(client) == 3
        with pytest.raises(InvalidConfig):
            await client.admin.alter_topic("jobs", config={"cleanup_policy": "compact"})

    play(story, brokers=1, voters=1)
