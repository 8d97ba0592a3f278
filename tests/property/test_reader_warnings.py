"""A reader is warned once of the priority and dead-letter topics that it misses or includes implicitly."""

import asyncio
import logging

import pytest

from tests.sim.cluster.script import play

MISSES = "a reader of jobs does not receive the messages with a priority, which are in jobs.high"
MISSES_LETTERS = (
    "a reader of jobs.dlq does not receive the dead letters of other priorities, which are in jobs.high.dlq"
)
INCLUDES = "the pattern also matches jobs.high, with the priority messages of jobs"
INCLUDES_LETTERS = (
    "the pattern also matches jobs.high.dlq, jobs.dlq,"
    " so a failed message of jobs is read again as a dead letter"
)


@pytest.fixture
def logged(monkeypatch):
    """The SDK's warnings, which do not propagate in a simulation."""
    texts = []
    monkeypatch.setattr(
        logging.getLogger("millpond"), "warning", lambda text, *args: texts.append(text % args)
    )
    return texts


def take_warnings(logged):
    found = [text.partition(";")[0] for text in logged]
    logged.clear()
    return found


def test_only_a_surprising_subscription_is_warned_of_and_it_still_gets_its_records(logged):
    async def story(_world, client):
        await client.admin.create_topic("jobs", partitions=1)
        await client.admin.create_topic("jobs.low", partitions=1)  # not a priority topic
        async with client.producer() as producer, client.worker("jobs", group="workers") as worker:
            for priority in ("normal", "high"):
                await producer.send("jobs", b"x", priority=priority)
                await (await worker.poll(timeout=10))[0].reject("bad")
        await asyncio.sleep(1)
        logged.clear()
        assert len(await client.admin.peek("jobs", "workers", state="dead")) == 2
        assert take_warnings(logged) == []
        readers = (
            (["jobs"], None, 1, [MISSES]),
            (["jobs.dlq"], None, 1, [MISSES_LETTERS]),
            (["jobs.high"], None, 1, []),
            (["jobs", "jobs.high"], None, 2, []),
            ([], "job.*", 4, [INCLUDES, INCLUDES_LETTERS]),
            ([], r"job.*(?<!\.dlq)", 2, [INCLUDES]),
            ([], r"jobs(\.(critical|high|low|background))?", 2, []),
            ([], r"jobs(\.\w+)?\.dlq", 2, []),
        )
        for number, (topics, pattern, count, warnings) in enumerate(readers):
            async with client.consumer(*topics, pattern=pattern, group=f"g{number}", stop="end") as consumer:
                assert len([record async for record in consumer]) == count
            assert take_warnings(logged) == warnings
        async with client.worker("jobs.dlq", group="auditors"):
            assert take_warnings(logged) == [MISSES_LETTERS]

    play(story, brokers=1, voters=1)


def test_running_consumers_are_warned_once_when_the_first_priority_appears(logged):
    async def story(_world, client):
        await client.admin.create_topic("jobs", partitions=1)
        async with client.consumer("jobs"), client.consumer("jobs", group="g"), client.producer() as producer:
            for priority in ("high", "low"):
                await producer.send("jobs", b"x", priority=priority)
                await asyncio.sleep(1)
            assert take_warnings(logged) == [MISSES, MISSES]
        async with client.consumer("jobs"):
            assert take_warnings(logged) == []

    play(story, brokers=1, voters=1)
