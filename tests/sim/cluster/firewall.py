"""A firewall rule that blocks what comes in at one broker's peer port, and what is promised about it.

unreached   a leader that its followers cannot reach hands over, and does not lead again while that lasts
            (rule 51). Judged where no other fault can delay the controller
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from tests.sim.cluster.process import BrokerHost
from tests.sim.cluster.world import Anomaly, World

BLOCKED: Final = "port blocked"
HAND_OVER_SECONDS: Final = 8.0
CALM: Final = frozenset({BLOCKED, "client dies"})


def block(world: World, host: BrokerHost, seconds: float, kinds: Collection[str]) -> None:
    """Block the port of this broker for so long, in a run with these `kinds` of faults."""
    network, me = world.network, host.broker_id
    # Real voters depose a leader that they cannot reach, which the simulated ones would not notice.
    if network.blocked or world.voters.leader == me:
        return
    led = {key: topic.partitions for key, topic in world.image.topics.items()}
    network.block(me, world.hosts.keys() - {me})

    def end() -> None:
        if network.blocked and seconds >= HAND_OVER_SECONDS and CALM.issuperset(kinds):
            for key, topic in world.image.topics.items():
                for before, state in zip(led.get(key, ()), topic.partitions, strict=False):
                    if before.leader == state.leader == me and len({*before.isr, *before.elr}) > 1:
                        world.failure = world.failure or Anomaly("unreached", f"{topic.name}: {state}")
        network.blocked.clear()

    world.loop.call_later(seconds, end)
