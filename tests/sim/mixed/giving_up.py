"""An operator who follows the manual where rot has stopped a compacted partition (rules 48 and 52).

Repair may reject every copy of a compacted range, and the partition then waits for `topic give-up`. All other
promises are judged as before, so the run still fails if a record that matters is gone.

gave-up-intact  each range that is given up includes a batch that rot has struck
"""

from __future__ import annotations

from millpond.client import Client
from tests.sim.cluster.world import Anomaly, World
from tests.sim.mixed.context import Phase, Program, RunContext


def stopped_by_rot(world: World) -> list[tuple[bytes, int]]:
    """The compacted partitions that rot has struck, and that are offline."""
    topics = world.image.topics
    return [
        (topic_id, number)
        for topic_id, number in sorted(world.rotted)
        if topic_id in topics and topics[topic_id].config.cleanup_policy != "delete"
        if topics[topic_id].partitions[number].is_offline
    ]


class DiskOperator(Program):
    """Gives up what no replica can repair, and ends."""

    last_phase = Phase.OVER

    def __init__(self, context: RunContext) -> None:
        super().__init__(context, "disk operator")

    async def once(self, client: Client) -> None:
        for key in stopped_by_rot(self.world):
            topic_id, number = key
            name = self.world.image.topics[topic_id].name
            for lost in await client.admin.give_up_damaged(name, partition=number):
                self.world.count("ranges given up")
                if not any(it.start < lost.stop and lost.start < it.stop for it in self.world.rotted[key]):
                    raise Anomaly("gave-up-intact", f"{lost} of {name}-{number}: {self.world.rotted[key]}")
        await self.rest(2.0)
        self.stopping = not stopped_by_rot(self.world)
