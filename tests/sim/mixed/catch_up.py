"""A partition that moves under a rebalance's throttle, while a producer writes faster than that (rule 79).

stuck    once faults have ended, the last move ends although the writes go on
"""

from __future__ import annotations

import asyncio
from typing import Final

from millpond._transport.admin.topics import reassign
from millpond.client import Client
from millpond_broker.core.metadata.image import PartitionImage
from tests.sim.mixed.context import Phase, Program, RunContext
from tests.sim.mixed.model import Act
from tests.sim.mixed.writers import Draft, Writing

TOPIC: Final = "moved"
THROTTLE: Final = 16 << 10
TOPICS: Final = {TOPIC: {"partitions": 1, "replicas": 2}}
SEND_SECONDS: Final = 0.25
VALUE_BYTES: Final = 8 << 10
"""Twice the throttle, at one in `SEND_SECONDS`."""
BACKLOG_RECORDS_MAX: Final = 40
"""Until faults end, the writer pauses after this many. So a copy takes at most 20 s, even in a long run."""


def begin(context: RunContext) -> None:
    FastWriter(context, "fast writer")
    Mover(context, "mover")


def _state(context: RunContext) -> PartitionImage:
    image = context.world.image
    return image.topics[image.topic_ids[TOPIC]].partitions[0]


class FastWriter(Writing):
    """It writes until faults have ended and the partition has stopped moving."""

    last_phase = Phase.FINISHING
    _sent = 0

    def draft(self, act: Act, topic: str | None = None, *, is_scheduled: bool = False) -> Draft:
        draft = super().draft(act, topic or TOPIC, is_scheduled=is_scheduled)
        return draft._replace(value=draft.write.name.ljust(VALUE_BYTES))

    async def once(self, client: Client) -> None:
        async with client.producer(compression="none") as producer:
            while self.context.phase is Phase.BUSY or _state(self.context).adding:
                if self._sent < BACKLOG_RECORDS_MAX or self.context.phase is not Phase.BUSY:
                    self._sent += 1
                    await self.send_alone(producer)
                await asyncio.sleep(SEND_SECONDS)
        self.stopping = True


class Mover(Program):
    """It replaces one replica at a time."""

    async def once(self, client: Client) -> None:
        await self.rest(self.knob("moves after", 1.0, 2.0))
        state = _state(self.context)
        others = [broker for broker in self.world.hosts if broker not in state.replicas]
        if self.goes_on and others and not state.adding:
            replicas = [self.random.choice(state.replicas), self.random.choice(others)]
            await reassign(
                client.connection, TOPIC, {0: replicas}, client.connection.deadline(None), THROTTLE
            )
            self.world.count("throttled moves")
