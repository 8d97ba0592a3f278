"""Single keys across a change of leader, with real brokers (rules K1 to K4). All faults: tests/sim/mixed."""

from __future__ import annotations

import asyncio

from millpond import ABSENT, Write
from tests.support.cluster import healed
from tests.support.waiting import until


async def test_a_killed_leader_loses_no_update_repeats_none_and_ends_no_wait(three, client, name):
    await healed(client, elect=False)
    made = await client.admin.create_topic(
        name, partitions=1, config={"cleanup_policy": "compact", "key_index": "true"}
    )
    table = client.table(name, lazy=True, value_serializer=b"%d".__mod__, value_deserializer=int)
    old = [b"old %d" % number for number in range(20_000)]
    versions = await table.set_many(Write(key, 0, ABSENT) for key in old)
    counts, ends_at = dict.fromkeys((b"a", b"b", b"c"), 0), None

    async def count(key):
        version = ABSENT
        while ends_at is None or counts[key] < ends_at:
            version = await table.set(key, counts[key] + 1, if_version=version)  # nobody else writes it
            counts[key] += 1

    async with asyncio.TaskGroup() as tasks:
        finished = tasks.create_task(table.wait(b"finished", ABSENT, timeout=120))
        counting = [tasks.create_task(count(key)) for key in counts]
        await until(lambda: min(counts.values()) > 20)
        three.kill(made.partitions[0].leader - 1)
        ends_at = max(counts.values()) + 20
        await asyncio.gather(*counting)
        await table.set(b"finished", 1)
    assert finished.result().value == 1
    assert [entry.value for entry in await table.get_many(counts)] == [ends_at] * 3
    assert [entry.version for entry in await table.get_many(old)] == versions
