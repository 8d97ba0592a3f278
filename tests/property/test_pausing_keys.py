"""The calls that pause, resume and list a queue's keys, on simulated brokers (rule Q25)."""

from __future__ import annotations

import pytest

from millpond.errors import InvalidConfig, InvalidRequest, UnknownGroup
from millpond_broker.core.queues.settings import settings_of
from millpond_broker.metadata import room
from tests.sim.cluster.script import play

QUEUE = "hooks", "deliver"


async def create(client, order="key"):
    await client.admin.create_topic("hooks", partitions=1)
    await client.admin.alter_queue(*QUEUE, order=order)
    return client.admin


def test_more_keys_than_one_request_takes_are_paused_listed_and_resumed():
    keys = sorted([b"", *(b"customer-%d" % n for n in range(10_500))])

    async def story(world, client):
        admin = await create(client)
        await admin.pause_queue(*QUEUE, keys=iter(keys))
        assert len(settings_of(world.image, world.image.topic_ids["hooks"], "deliver").paused_keys) == len(
            keys
        )
        (queue,) = await admin.list_queues()
        assert (queue.settings.paused_keys, queue.settings.paused) == (len(keys), False)
        assert await admin.paused_keys(*QUEUE, limit=20_000) == keys
        assert await admin.paused_keys(*QUEUE, after=b"", limit=3) == keys[1:4]
        assert await admin.paused_keys(*QUEUE, keys=[keys[9], b"other", keys[2]]) == [keys[2], keys[9]]
        assert await admin.paused_keys(*QUEUE, keys=[]) == []
        await admin.resume_queue(*QUEUE)
        await admin.resume_queue(*QUEUE, keys=[b"other", *keys[2:]])
        assert await admin.paused_keys(*QUEUE) == keys[:2]

    play(story)


def test_an_empty_list_of_keys_neither_pauses_nor_resumes_the_queue():
    async def story(_world, client):
        admin = await create(client)
        await admin.pause_queue(*QUEUE, keys=[])
        assert not (await admin.list_queues())[0].settings.paused
        await admin.pause_queue(*QUEUE)
        await admin.resume_queue(*QUEUE, keys=[])
        assert (await admin.list_queues())[0].settings.paused

    play(story, brokers=1, voters=1)


def test_what_cannot_be_paused_is_rejected(monkeypatch):
    async def story(_world, client):
        admin = await create(client, order="strict")
        with pytest.raises(InvalidRequest):
            await admin.pause_queue(*QUEUE, keys=[b"acme"])
        with pytest.raises(UnknownGroup):
            await admin.pause_queue("hooks", "nobody", keys=[b"acme"])
        await admin.alter_queue(*QUEUE, order="key", on_dead="pause")
        with pytest.raises(InvalidRequest):
            await admin.pause_queue(*QUEUE, keys=[bytes(1025)])
        for keys in (b"acme", b"", "acme", ["acme"]):
            with pytest.raises(TypeError):
                await admin.pause_queue(*QUEUE, keys=keys)
        with pytest.raises(InvalidConfig):
            await admin.alter_queue(*QUEUE, order=None)
        await admin.pause_queue(*QUEUE, keys=[b"acme"])
        with pytest.raises(InvalidConfig):
            await admin.alter_queue(*QUEUE, order="strict")
        monkeypatch.setattr(room, "TOPICS_BYTES_MAX", 1)
        with pytest.raises(InvalidRequest):
            await admin.pause_queue(*QUEUE, keys=[b"beta"])
        await admin.resume_queue(*QUEUE, keys=[b"acme"])
        assert await admin.paused_keys(*QUEUE) == []

    play(story, brokers=1, voters=1)
