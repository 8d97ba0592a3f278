"""Whole simulated brokers whose metadata have reached their size limit."""

import pytest

from millpond.errors import InvalidRequest
from millpond_broker.metadata import room
from tests.sim.cluster.script import play, replica, within


def test_a_failed_job_gets_its_dead_letter_topic_while_other_topics_are_refused(monkeypatch):
    async def story(world, client):
        for name in "jobs", "others":
            await client.admin.create_topic(name, partitions=1)
        async with client.producer() as producer:
            await producer.send("jobs", b"bad")
        async with client.worker("jobs", group="hands") as worker:
            message = await anext(aiter(worker))
            monkeypatch.setattr(room, "TOPICS_BYTES_MAX", 1)
            message.reject("it cannot be done")
        await within(30, lambda: "jobs.dlq" in world.image.topic_ids and world.is_whole())
        await within(30, lambda: replica(world, 1, "jobs.dlq").log.log_end == 1)
        for name in "more", "more.dlq", "others.dlq":
            with pytest.raises(InvalidRequest, match="of metadata"):
                await client.admin.create_topic(name)

    play(story)
