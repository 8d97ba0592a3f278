"""Programs that use dead letters, priorities and pauses of work queues (rules Q8 to Q10).

letter-twice    a message has one dead letter for each group, however often it dies. In an ordered
                queue, a redriven message that is refused again gets a new one
paused-lease    a message that is written while all brokers know of a pause is not begun during it

The rest is `job-lost` (`judge`): a message that a worker refuses is done only once its letter is redriven,
the messages of a priority are owed like those of their topic, and every pause ends.
"""

from __future__ import annotations

from collections import Counter
from typing import Any, Final

from millpond._core.queue_topics import dead_letter
from millpond.client import Client
from millpond.wire.companions import DEAD, DEAD_LETTERS, companion
from millpond.wire.errors import MillpondError
from millpond.worker import Message
from tests.sim.cluster.world import Anomaly
from tests.sim.mixed.backlogs import judge_order
from tests.sim.mixed.context import Phase, Program, RunContext
from tests.sim.mixed.model import Entry, Model, Subscription, Told, Topic, name_of
from tests.sim.mixed.readers import QueueWorker
from tests.sim.mixed.writers import Writing

REFUSES_EVERY: Final = 4
STUMBLE_SECONDS: Final = 2.0


class Prioritizer(Writing):
    """It sends messages of one priority, whose topic the first of them creates."""

    async def once(self, client: Client) -> None:
        topic = next(iter(self.context.topics))
        priority = ("critical", "high", "low", "background")[self.world.seed % 4]
        async with client.producer() as producer:
            while self.goes_on:
                await self.rest(self.knob("prioritizer rests", 0.7))
                act = self.model.act(self.name)
                _, key, value = self.draft(act, companion(topic, priority))
                try:
                    await producer.send(topic, value, key=key, priority=priority, timeout=10)
                except MillpondError as error:
                    self.model.tell(act, Told.by(error))
                    raise
                self.model.tell(act, Told.DONE)


class Pauses:
    """Watches since when all brokers have known that a subscription's queues are paused."""

    def __init__(self, context: RunContext, subscription: Subscription) -> None:
        self.topics: dict[Topic, int] = {}
        """The paused ones, each with the version of the metadata from which it is."""
        self._known_at: dict[Topic, float] = {}
        self._context, self._subscription, self._version = context, subscription, 0
        context.world.on_round.append(self._look)

    def _look(self) -> None:
        world, model = self._context.world, self._context.model
        if self._version != world.image.version:
            self._version = world.image.version
            queues = {topic: topic.image.queues.get(self._subscription.name) for topic in model.living()}
            paused = [topic for topic, queue in queues.items() if queue is not None and queue.is_paused]
            self.topics = {topic: self.topics.get(topic, self._version) for topic in paused}
            self._known_at = {topic: at for topic, at in self._known_at.items() if topic in paused}
        for topic, version in self.topics.items():
            feeds = (host.broker._feed for host in world.hosts.values() if host.broker is not None)
            if topic not in self._known_at and all(feed and feed.image.version >= version for feed in feeds):
                self._known_at[topic] = model.now()
                topic.features.add("pause")

    def begin(self, entry: Entry) -> None:
        """A handler begins this message. Raises Anomaly."""
        known_at = self._known_at.get(entry.log.topic.main)
        if known_at is not None and known_at < entry.write.at:
            raise Anomaly("paused-lease", f"{entry} is begun, though paused since {known_at:.3f}")


class FailingWorker(QueueWorker):
    """A worker that fails some messages once, and refuses others until they are redriven, or longer."""

    def __init__(
        self, context: RunContext, name: str, subscription: Subscription, pauses: Pauses, refused: set[Entry]
    ) -> None:
        self._pauses, self._refused = pauses, refused
        super().__init__(context, name, subscription)
        self.options |= context.placing(subscription.name, "order", "fair")
        if "priorities" in context.features:  # they exclude an order (rule Q8)
            self.options.pop("order", None)

    async def _handle(self, message: Message[Any, Any]) -> None:
        # In an ordered queue, a redriven message comes from its own topic if it can.
        is_letter = message.is_redriven and f"{DEAD}group" in message.headers
        if is_letter and message.value is None:
            return  # the message was removed while its letter was being produced
        try:
            entry = self.model.entry(self.name, None, message) if is_letter else self.given(message)
            self._pauses.begin(entry)
            if "order" in self.options and not is_letter:
                judge_order(self.subscription, entry, self._refused)
        except Anomaly as found:  # the worker would take it for a failure of the message
            self.world.client_failed(self.owner, found)
            return
        if is_letter:
            entry.log.topic.main.features.add("letters")
            self.world.count("letters redriven")
            refuses = self.chance("refuses again", 0.2)
        else:
            refuses = "letters" in self.context.features and message.offset % REFUSES_EVERY == 0
        if refuses and self.context.phase is Phase.BUSY:
            self._refused.add(entry)
            if "order" in self.options and not is_letter:
                self.model.refusals_in_order[self.subscription.name, entry.write] += 1
            message.reject("not now")
        elif self.context.phase is Phase.BUSY and message.attempt == 1 and self.chance("stumbles", 0.2):
            message.nack(STUMBLE_SECONDS)
        else:
            await self.do(entry)


class Operator(Program):
    """It pauses, resumes, retries and redrives a subscription's queues, until all is done."""

    last_phase = Phase.FINISHING

    def __init__(self, context: RunContext, subscription: Subscription, pauses: Pauses) -> None:
        self._subscription, self._pauses = subscription, pauses
        super().__init__(context, "operator")

    async def once(self, client: Client) -> None:
        await self.rest(self.knob("operator rests", 1.0))
        subscription, features = self._subscription, self.context.features
        for topic in self.model.living():
            if (
                subscription.name not in topic.image.queues
                or topic.name not in subscription.topics
                or not self.may_work(subscription)
            ):
                continue
            if topic in self._pauses.topics:
                await client.admin.resume_queue(topic.name, subscription.name)
            elif "pause" in features and self.context.phase is Phase.BUSY and self.chance("pauses", 0.5):
                await client.admin.pause_queue(topic.name, subscription.name)
            if self.chance("retries now", 0.5):
                await client.admin.retry_now(topic.name, subscription.name)
            if "letters" in features:
                await client.admin.redrive(topic.name, subscription.name)


async def inspect_letters(model: Model, client: Client, topic: Topic) -> None:
    """Read the dead letters of a topic at rest. Raises Anomaly."""
    name, seen = topic.name + DEAD_LETTERS, Counter[tuple[str, str, object]]()
    if name not in client.connection.view.topics or topic.restored_from is not None:
        return  # after an incomplete snapshot, a queue may be from before a death whose letter it has
    async with client.consumer(name, stop="end") as consumer:
        async for record in consumer:
            letter, write = dead_letter(record), model.writes.get(name_of(record.key or b"", record.value))
            if letter is not None and write is not None and {it.log.topic for it in write.entries} == {topic}:
                seen[letter.group, letter.id, write] += 1
    refusals = model.refusals_in_order
    if twice := [it for it, count in seen.items() if count > max(1, refusals[it[0], it[2]])]:
        raise Anomaly("letter-twice", f"{twice[0]}")
