"""A session pool notices the marks of all other pools, even if their messages arrive in one batch."""

import asyncio

from millpond_gateway.mqtt.routing.live import MARK, LiveForwarder, Mark
from tests.support.waiting import until


async def test_marks_of_two_pools_in_a_joined_batch(client):
    await client.admin.create_topic("mqtt.live", partitions=2, exist_ok=True)
    sizes = []

    async def dispatch(batch):
        sizes.append(len(batch))

    forwarder = LiveForwarder(client, "reader", dispatch)
    await forwarder.open()
    marks = [Mark(place, 1) for place in ("one", "other")]
    async with client.producer() as producer:
        for mark in marks:
            await producer.send("mqtt.live", b"x", headers={MARK: mark.to_bytes()}, partition=0)
    await until(lambda: len(forwarder._consumer._fetcher.buffer) == 2)
    following = asyncio.create_task(forwarder.follow())
    await until(lambda: sizes)
    following.cancel()
    await asyncio.wait([following])
    assert (sizes, [forwarder.has_passed(mark) for mark in marks]) == ([2], [True, True])
