"""The SDK and a Kafka client race for topics, and place keys differently (rule 84).

split-key     no topic acknowledges keyed records of both
locked-out    and no topic rejects both, or either if it allows split keys
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from typing import Final

from millpond.client import Client
from millpond.gateways import batch_writer, encode_batch, find_topic
from millpond.wire.errors import InvalidRecord, MillpondError
from tests.sim.cluster.world import Anomaly
from tests.sim.mixed.context import RunContext
from tests.sim.mixed.model import Told
from tests.sim.mixed.writers import Writing

TOPICS: Final = {f"raced{number}": {"partitions": 2, "config": {"retention_ms": -1}} for number in range(3)}
ALLOWING: Final = "raced2"
TURN_SECONDS: Final = 1.5
"""Both write to one topic for this long, so that they begin with the next at about the same time."""
ANSWER_SECONDS: Final = 10

Answers = defaultdict[tuple[str, str], set[str]]
"""By anomaly and topic: the programs whose answers count towards it."""


def shape(context: RunContext) -> None:
    context.own_topics.update(TOPICS)
    config = {"retention_ms": -1, "split_keys": "allow"}
    context.own_topics[ALLOWING] = {"partitions": 2, "config": config}


def begin(context: RunContext) -> None:
    answers: Answers = defaultdict(set)
    SdkWriter(context, "sdk writer", answers)
    KafkaWriter(context, "kafka writer", answers)


class SdkWriter(Writing):
    """It leaves the partition to the SDK."""

    def __init__(self, context: RunContext, name: str, answers: Answers) -> None:
        super().__init__(context, name)
        self._answers = answers

    async def once(self, client: Client) -> None:
        topic = list(TOPICS)[int(self.model.now() / TURN_SECONDS) % len(TOPICS)]
        act = self.model.act(self.name)
        _, key, value = self.draft(act, topic)
        try:
            await self.send(client, topic, key, value)
        except TimeoutError:
            self.model.tell(act, Told.UNKNOWN)
        except MillpondError as error:
            self.model.tell(act, Told.by(error))
            if not isinstance(error, InvalidRecord):
                raise
            self.world.count("keys of the second kind of writer rejected")
            self._note("locked-out", topic)
        else:
            self.model.tell(act, Told.DONE)
            self._note("split-key", topic)
        await self.rest(self.knob("racer rests", 0.3))

    async def send(self, client: Client, topic: str, key: bytes, value: bytes | None) -> None:
        async with client.producer() as producer:
            await producer.send(topic, value, key=key, timeout=ANSWER_SECONDS)

    def _note(self, anomaly: str, topic: str) -> None:
        if topic == ALLOWING:
            if anomaly == "locked-out":
                raise Anomaly(anomaly, f"{topic} has rejected {self.name}, but is open to both kinds")
            return
        self._answers[anomaly, topic].add(self.name)
        if len(self._answers[anomaly, topic]) > 1:
            raise Anomaly(anomaly, f"{topic} has given both kinds of writers the same answer")


class KafkaWriter(SdkWriter):
    """It writes as the Kafka gateway does, and always to the partition that the SDK would not choose."""

    async def send(self, client: Client, topic: str, key: bytes, value: bytes | None) -> None:
        view = await find_topic(client, topic, ANSWER_SECONDS)
        batch = bytes(encode_batch([value], 0, keys=[key]).data)
        writer = batch_writer(client)
        try:
            async with asyncio.timeout(ANSWER_SECONDS):
                await writer.write(view, 1 - view.partition_for(key), batch, "all", keys=[key])
        finally:
            await writer.close()
