"""A new replica of a compacted partition, on whole simulated brokers whose leader changes (rule 43)."""

import asyncio
from random import Random

from millpond_broker.core.storage import compaction
from tests.sim.cluster.script import play, replica, state_of, within


def test_a_copy_goes_on_under_a_leader_that_has_joined_its_batches_differently(monkeypatch):
    async def story(world, client):
        config = {"cleanup_policy": "compact", "delete_retention_ms": 0, "catch_up_rate": 65536}
        await client.admin.create_topic("prices", partitions=1, replicas=2, config=config)
        values = {b"%d" % key: Random(key).randbytes(5000) for key in range(300)}
        async with client.producer() as producer:
            for key, value in values.items():
                await producer.send("prices", value, key=key)
            await producer.send("prices", None, key=b"0")
            del values[b"0"]
            first, second = state_of(world, "prices").replicas
            for broker, joined_bytes in (first, 36_000), (first, 36_000), (second, 240_000):
                monkeypatch.setattr(compaction, "JOINED_BYTES_MAX", joined_bytes)
                cleaner = world.hosts[broker].broker._partitions.cleaner
                await cleaner.clean(replica(world, broker, "prices"), is_forced=True)
                await producer.send("prices", values[b"1"], key=b"1")
        (new,) = world.hosts.keys() - {first, second}
        await client.admin.reassign("prices", {0: [first, second, new]})
        await asyncio.sleep(5)
        log = replica(world, new, "prices").log
        assert 0 < log.log_end < replica(world, second, "prices").log.compacted.settled_below
        world.hosts[first].kill()
        await within(60, lambda: new in state_of(world, "prices").isr)
        assert log.generation == 0, "it was never cut or emptied"
        await client.admin.drain(second)
        assert state_of(world, "prices").leader == new
        async with client.table("prices") as table:
            assert dict(table) == values

    play(story)
