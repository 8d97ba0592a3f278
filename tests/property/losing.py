"""Makes a simulated broker lose the end of a log."""

from __future__ import annotations

from tests.sim.cluster.script import replica, within

NEVER_SYNCED = {"flush": "interval", "flush_interval_ms": 3_600_000}


def end_of_file(world, topic="jobs"):
    segment = replica(world, 1, topic).log._segments.last
    return segment.path, segment.size_bytes


async def lose_since(world, end):
    """Kill the broker, and start it again with only so much of a log."""
    host = world.hosts[1]
    host.kill()
    host.disk.cut(*end)
    host.start()
    await within(30, world.is_whole)
