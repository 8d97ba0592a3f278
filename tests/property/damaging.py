"""Damages the logs of a simulated cluster."""

import asyncio
from contextlib import closing

from millpond_broker.storage.segment import segment_path
from tests.sim.cluster.script import replica, within


async def damage(world, offsets_by_broker, topic="orders", number=0, *, is_torn=False):
    """Turn a bit in these batches, and restart the brokers, so that nothing is served from memory."""
    await asyncio.sleep(2)
    for broker, offsets in offsets_by_broker.items():
        log = replica(world, broker, topic, number).log
        found = {at: next(log._segments.batches_from(at)) for at in offsets}
        if is_torn:  # a further write has only begun
            last = next(log._segments.batches_from(log.log_end - 1))
            with closing(world.hosts[broker].disk.open(segment_path(log.directory, 0))) as file:
                file.write_at(last.end_position, [bytes(last.framed[:30])])
        for at, stored in found.items():
            base = max(info.base_offset for info in log.segments() if info.base_offset <= at)
            world.hosts[broker].disk.flip_bit(segment_path(log.directory, base), 8 * stored.end_position - 1)
    await restart(world)


async def restart(world):
    for host in world.hosts.values():
        host.kill()
    for host in world.hosts.values():
        host.start()
    await within(30, world.is_ready)
    await asyncio.sleep(5)
