"""A promotion and a restore keep each rate topic's own settings (rule J18)."""

from __future__ import annotations

from millpond import mirror
from millpond.backup import back_up, opened, restore

MAIN = "tasks.shop.queue-default"
RATED = f"{MAIN}.task-mail"


async def ttls(client):
    return {queue.topic: queue.settings.ttl for queue in await client.admin.list_queues()}


async def test_a_rate_topic_without_the_ttl_of_its_queue_stays_without_it(pair, tmp_path):
    for topic, ttl in ((MAIN, 60), (RATED, None)):
        await pair.source.admin.create_topic(topic, partitions=1)
        await pair.source.admin.alter_queue(topic, topic, ttl=ttl)
    await pair.mirror_once()
    await mirror.promote(pair.standby)
    assert await ttls(pair.standby) == {MAIN: 60, RATED: None}

    async with opened(str(tmp_path / "backup"), is_new=True) as store:
        await back_up(pair.source, store)
        for topic in (MAIN, RATED):
            await pair.source.admin.delete_topic(topic)
        await restore(pair.source, store)
    assert await ttls(pair.source) == {MAIN: 60, RATED: None}
