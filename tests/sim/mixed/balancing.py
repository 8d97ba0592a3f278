"""Automatic balancing, with a broker that stays away for longer than `replace_after` (rule 55).

repair-order    no move begins while a more urgent repair could, and does not: first those of partitions
                that refuse writes, then by how few replicas are in sync
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextvars import Context
from typing import Final
from unittest.mock import patch

from millpond.client import Client
from millpond_broker.core.cluster import balancer
from millpond_broker.core.cluster.sessions import BrokerSession
from millpond_broker.core.metadata import balancing as settings
from millpond_broker.core.metadata.commands import Command, ReassignPartitions
from millpond_broker.core.metadata.image import MetadataImage, PartitionImage, TopicImage
from millpond_broker.core.metadata.replicas import running
from tests.sim.cluster.world import Anomaly
from tests.sim.mixed.admins import Admin, remake
from tests.sim.mixed.context import Phase, RunContext

BROKERS: Final = 4
"""The last one has no vote, and is the one that stays away."""
TOPICS: Final = {
    "triples": {"partitions": 8, "replicas": 3},
    "pairs": {"partitions": 4, "replicas": 2},
}
"""More than move at once. Without a broker the first go on, and the second refuse writes."""
REPLACE_AFTER_SECONDS: Final = 1.0
SETTLE_MS: Final = 500
ROOM_BYTES: Final = 1 << 30
"""A broker with so much to spare can take any partition of a run."""


class Replacer(Admin):
    """It turns balancing on, keeps a broker off for a while, and turns balancing off when faults end."""

    def __init__(self, context: RunContext) -> None:
        super().__init__(context, "replacer", remake, 0.0)
        plan = balancer.Balancer.plan

        def judged(
            planner: balancer.Balancer, image: MetadataImage, live: Mapping[int, BrokerSession], now_ms: int
        ) -> list[Command]:
            commands = plan(planner, image, live, now_ms)
            for command in commands:
                if isinstance(command, ReassignPartitions):
                    self._judge(image, live, command)
            return commands

        context.patches.enter_context(patch.object(balancer.Balancer, "plan", judged))
        context.patches.enter_context(patch.multiple(balancer, SETTLE_MS=SETTLE_MS, IDLE_PASS_MS=SETTLE_MS))
        context.patches.enter_context(patch.object(settings, "REPLACE_AFTER_MS_MIN", 0))

    async def once(self, client: Client) -> None:
        throttle = self.knob("throttle", settings.RATE_MIN, 20 << 20)
        await self.insist(
            lambda: client.admin.balance(on=True, replace_after=REPLACE_AFTER_SECONDS, throttle=throttle)
        )
        await self.rest(1.0)
        self.world.loop.call_soon(self._take_away, context=Context())
        await self.rest(self.knob("stays away for", 3.0, 6.0))
        self.world.loop.call_soon(self._bring_back, context=Context())
        while self.goes_on:
            await self.rest(1.0)
        await self.insist(lambda: client.admin.balance(on=False))

    def _take_away(self) -> None:
        if self.context.phase is Phase.BUSY:
            host = self.world.hosts[BROKERS]
            host.is_off = True
            host.kill()

    def _bring_back(self) -> None:
        host = self.world.hosts[BROKERS]
        host.is_off = False
        host.start()

    def _judge(
        self, image: MetadataImage, live: Mapping[int, BrokerSession], command: ReassignPartitions
    ) -> None:
        moved = {(move.topic_id, move.partition): move for move in command.reassignments}
        waiting = [
            (_urgency(topic, topic.partitions[number]), f"{topic.name}-{number}")
            for topic, number in _repairable(image, live)
            if (topic.topic_id, number) not in moved
        ]
        for (topic_id, number), move in moved.items():
            topic = image.topics[topic_id]
            state = topic.partitions[number]
            if state.adding or set(move.replicas) <= set(state.replicas):
                continue  # it had begun before, or copies nothing
            is_repair = not running(image).issuperset(state.replicas)
            self.world.count("repairs by balancing" if is_repair else "moves by balancing")
            if waiting and min(waiting)[0] < _urgency(topic, state):
                told = f"{topic.name}-{number} is copied while {min(waiting)[1]} waits: {state}"
                self.world.failure = self.world.failure or Anomaly("repair-order", told)


def _urgency(topic: TopicImage, state: PartitionImage) -> int:
    """The lower, the more urgent."""
    refuses_writes = len(state.isr) < min(topic.min_insync, len(state.replicas))
    return 0 if refuses_writes else len(state.isr)


def _repairable(image: MetadataImage, live: Mapping[int, BrokerSession]) -> Iterator[tuple[TopicImage, int]]:
    """The partitions that lack a replica, and have a leader to copy from and a broker to copy to."""
    alive = running(image)
    roomy = {at for at in alive if (room := live[at].room) is not None and room.spare_bytes > ROOM_BYTES}
    for topic in image.topics.values():
        for number, state in enumerate(topic.partitions):
            lacks_replica = not alive.issuperset(state.target)
            can_begin = state.leader is not None and not state.adding and roomy.difference(state.replicas)
            if lacks_replica and can_begin:
                yield topic, number
