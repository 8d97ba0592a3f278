"""A program that cannot reach one broker for a while, and so needs a tunnel (rule N3).

In a run with it, all other programs also look for tunnels whenever a broker refuses their connections.

no-way           a partition whose leader refuses only this client can be written and read all the same
tunnel-differs   what is read through a tunnel is what was sent
stays-in-tunnel  once there is a direct way again, the client leaves its tunnels
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from millpond.client import Client
from millpond.wire.errors import MillpondError
from tests.sim.cluster.tunnels import tunnelling
from tests.sim.cluster.world import Anomaly
from tests.sim.mixed.context import Phase, Program, RunContext
from tests.sim.mixed.watch import UNWATCHED

TOPIC: Final = UNWATCHED + "abroad"
TOPICS: Final = {TOPIC: {"partitions": 1}}
VALUE_BYTES: Final = 70_000
"""More than one piece of a tunnel."""


class TunnelClient(Program):
    """It writes and reads behind a firewall. Once that has worked, the firewall opens."""

    last_phase = Phase.FINISHING

    def __init__(self, context: RunContext) -> None:
        super().__init__(context, "traveller")
        self._has_arrived = False
        context.patches.enter_context(tunnelling(context.world))
        context.awaited.append(self._outstanding)

    def _outstanding(self) -> Iterator[Anomaly]:
        if not self._has_arrived:
            yield Anomaly("no-way", f"{TOPIC} is not written and read through a tunnel")
        elif not self.stopping:
            yield Anomaly("stays-in-tunnel", "the direct way is open")

    async def once(self, client: Client) -> None:
        if not self._has_arrived:
            await self._use_tunnel(client)
        elif any(link.is_tunnelled for link in client.connection.links.values()):
            await self.rest(0.5)
        else:
            self.stopping = True

    async def _use_tunnel(self, client: Client) -> None:
        image, network = self.world.image, self.world.network
        leader = image.topics[image.topic_ids[TOPIC]].partitions[0].leader
        if leader is None:
            await self.back_off()
            return
        network.walls.add((self.host_id, leader))
        network.break_between(self.host_id, leader)
        try:
            await self._write_and_read(client)
        except MillpondError as error:
            if self.context.is_faultless:
                raise Anomaly("no-way", f"behind a firewall to broker {leader}: {error!r}") from None
            raise
        finally:
            network.walls.clear()
        self._has_arrived = True

    async def _write_and_read(self, client: Client) -> None:
        value = self.random.randbytes(VALUE_BYTES)
        async with client.producer() as producer:
            ack = await producer.send(TOPIC, value)
        async with client.consumer(TOPIC, stop="end") as consumer:
            stored = {record.offset: record.value async for record in consumer}
        if stored.get(ack.offset) != value:
            raise Anomaly("tunnel-differs", f"offset {ack.offset} has something else")
