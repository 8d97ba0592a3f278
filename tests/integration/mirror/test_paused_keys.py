"""A promotion and a restore keep a queue's paused keys (rule Q25)."""

from __future__ import annotations

from millpond import mirror
from millpond.backup import back_up, opened, restore

QUEUE = "hooks", "deliver"
KEYS = sorted([b"", b"\xff,", *(b"customer-%d" % n for n in range(6000))])


async def check(client):
    (queue,) = await client.admin.list_queues()
    assert (queue.settings.paused, queue.settings.on_dead) == (False, "pause")
    assert await client.admin.paused_keys(*QUEUE, limit=10_000) == KEYS


async def test_paused_keys_reach_a_promoted_standby_and_a_restored_cluster(pair, tmp_path):
    admin = pair.source.admin
    await admin.create_topic("hooks", partitions=1)
    await admin.alter_queue(*QUEUE, order="key", on_dead="pause")
    await admin.pause_queue(*QUEUE, keys=[*KEYS, b"resumed"])
    await pair.mirror_once()
    await admin.resume_queue(*QUEUE, keys=[b"resumed"])
    await pair.mirror_once()
    await mirror.promote(pair.standby)
    await check(pair.standby)

    async with opened(str(tmp_path / "backup"), is_new=True) as store:
        await back_up(pair.source, store)
        await admin.delete_topic("hooks")
        await restore(pair.source, store)
    await check(pair.source)
