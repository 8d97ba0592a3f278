"""Workers with limits by key, and a program that finds and cancels its messages (rules Q14 to Q16).

over-limit      no more handlers of a key run than its limit, among those that are sure of their leases
fresh-again     a handler is not told that nobody has begun its message if somebody has
cancelled-ran   a message that was reported as cancelled before its start is never begun
not-found       a message is found once it is acknowledged
"""

from __future__ import annotations

import asyncio
from typing import Any, Final

from millpond.client import Client
from millpond.wire.errors import MillpondError
from millpond.worker import Message
from tests.sim.cluster.world import Anomaly
from tests.sim.mixed.context import RunContext
from tests.sim.mixed.model import Entry, Subscription, Told
from tests.sim.mixed.readers import QueueWorker
from tests.sim.mixed.writers import Writing

SLOTS: Final = 2
REMOVING: Final = frozenset(("retention", "trimming", "deletion", "restore", "compaction"))
"""Features that take messages away: those free their slots, and are not found."""


class Starts:
    """What the programs of one subscription know together."""

    def __init__(self, context: RunContext) -> None:
        self.begun: set[Entry] = set()
        self.never_to_begin: set[Entry] = set()
        self.running: dict[object, tuple[int, Message[Any, Any]]] = {}
        self.is_all_kept = REMOVING.isdisjoint(context.features)

    def begin(self, entry: Entry, key: int | None, message: Message[Any, Any]) -> None:
        """A handler starts its work, with a slot of this key or without any. Raises Anomaly."""
        if entry in self.never_to_begin:
            raise Anomaly("cancelled-ran", f"{entry} is begun")
        if entry in self.begun and not message.may_have_run:
            raise Anomaly("fresh-again", f"{entry}")
        self.begun.add(entry)
        if key is not None:
            self.running[id(message)] = key, message
            sure = [each.id for its, each in self.running.values() if its == key and not each.may_have_run]
            if len(sure) > SLOTS and self.is_all_kept:
                raise Anomaly("over-limit", f"{sure} run at once")


class LimitedWorker(QueueWorker):
    """A worker that takes slots for most messages, and gives some back after it has begun them."""

    def __init__(self, context: RunContext, name: str, subscription: Subscription, starts: Starts) -> None:
        self._starts = starts
        super().__init__(context, name, subscription)
        self.options |= context.placing(subscription.name, "fair")

    async def _handle(self, message: Message[Any, Any]) -> None:
        key = (None, 0, 0, 1)[message.offset % 4]
        if self.owner.is_dead or (key is not None and not message.take_slot(SLOTS, str(key))):
            return
        try:
            entry = self.given(message)
            self._starts.begin(entry, key, message)
            entry.log.topic.features.add("slots")
            await self.do(entry)
        except Anomaly as found:  # the worker would take it for a failure of the message
            self.world.client_failed(self.owner, found)
        finally:
            self._starts.running.pop(id(message), None)
        if self.chance("gives back", 0.1):
            message.release(0.2)


class Canceller(Writing):
    """It sends a message with a key of its own, and cancels it a moment later."""

    def __init__(self, context: RunContext, name: str, subscription: Subscription, starts: Starts) -> None:
        self._subscription, self._starts = subscription, starts
        super().__init__(context, name)

    async def once(self, client: Client) -> None:
        await self.rest(self.knob("canceller rests", 0.3))
        if not self.may_work(self._subscription):
            return
        act = self.model.act(self.name)
        write = self.model.write(act, self.random.choice(self._subscription.topics))
        try:
            async with client.producer() as producer:
                await producer.send(write.topic, write.name, key=write.name, timeout=10)
        except MillpondError as error:
            self.model.tell(act, Told.by(error))
            raise
        self.model.tell(act, Told.DONE)
        await asyncio.sleep(self.random.choice((0.0, 0.02, 0.2)))
        if not self.may_work(self._subscription):
            return
        for entry in write.entries:  # whatever the answer, the message may be settled without being done
            self.model.did(self._subscription, entry, act)
        result = await client.admin.cancel_message(
            write.topic, self._subscription.name, key=write.name, wait=0.5
        )
        if result is None and self._starts.is_all_kept:
            raise Anomaly("not-found", f"{write}")
        if result is not None and not result.may_have_run:
            self.world.count("cancelled before the start")
            self._starts.never_to_begin.update(write.entries[-1:])
            if not self._starts.begun.isdisjoint(write.entries[-1:]):
                raise Anomaly("cancelled-ran", f"{write} was begun")
