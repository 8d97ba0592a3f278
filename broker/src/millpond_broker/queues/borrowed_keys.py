"""Lets the redriven dead letters of an ordered queue take their keys' turns from another topic (rule Q28).

The keys that letters have borrowed are the `paused_keys` of the group's entry in the dead-letter topic, which
has no other use for settings of its own. Only that topic's leader changes them. `service.py` builds this.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from itertools import islice
from typing import Final
from weakref import WeakKeyDictionary

from millpond.wire.companions import DEAD_LETTERS
from millpond.wire.errors import BrokerNotReady, InvalidRequest, MillpondError
from millpond_broker.core.metadata.commands import ChangePausedKeys, SetQueue
from millpond_broker.core.queues.key_checks import check_pause
from millpond_broker.core.queues.placement.record_keys import borrowed_order_keys
from millpond_broker.core.queues.settings import DEFAULTS, is_dead_letter_topic, queue_topic, settings_of
from millpond_broker.metadata.proposer import Metadata
from millpond_broker.queues.dispatcher import Dispatcher
from millpond_broker.queues.dispatchers import Dispatchers
from millpond_broker.queues.growth import Growth
from millpond_broker.system import Clock

POLL_SECONDS: Final = 0.25
KEPT_SECONDS: Final = 5.0
"""How long keys stay borrowed for a redrive that has to ask again, so that no further message
overtakes it.
"""
TOGETHER: Final = 200
"""The most keys that one metadata command borrows or gives back."""


class BorrowedKeys:
    """Borrows keys for redrives. `run` is its task, which gives them back."""

    def __init__(self, metadata: Metadata, dispatchers: Dispatchers, leaders: Growth, clock: Clock) -> None:
        self._metadata = metadata
        self._dispatchers = dispatchers
        self._leaders = leaders
        self._clock = clock
        self._lock = asyncio.Lock()  # no key is given back between its borrowing and its letters' reopening
        self._kept_until = WeakKeyDictionary[Dispatcher, float]()

    @asynccontextmanager
    async def borrowed(self, queue: tuple[str, bytes, int], keys: Sequence[bytes]) -> AsyncIterator[None]:
        """Borrow keys, whose letters the caller then reopens. Raises BrokerNotReady while one is in use."""
        group, topic_id, number = queue
        image = self._metadata.image
        if not keys or settings_of(image, topic_id, group).order == "none":
            yield
            return
        if number or len(keys) > TOGETHER or not is_dead_letter_topic(image, topic_id):
            raise InvalidRequest(reason=f"only dead letters can borrow keys, and {TOGETHER} at a time")
        letters = image.topics[topic_id]
        source = image.topics[image.topic_ids[letters.name.removesuffix(DEAD_LETTERS)]]
        check_pause(letters.name, group, replace(letters.queues.get(group, DEFAULTS), order="key"), keys)
        async with self._lock:
            dispatcher = self._dispatchers.of(*queue)
            self._kept_until[dispatcher] = self._clock.monotonic() + KEPT_SECONDS
            await self._metadata.propose(SetQueue(topic_id, group, (("order", "key"),), ("fair",)))
            await self._metadata.propose(ChangePausedKeys(topic_id, group, pause=tuple(keys)))
            numbers = tuple(it for key in keys for it in borrowed_order_keys(key))
            if await self._leaders.holds_keys(
                self._metadata.image.topics.get(source.topic_id, source), group, numbers
            ):
                raise BrokerNotReady(reason="a handler is still running for the key of a dead letter")
            yield
            self._kept_until.pop(dispatcher, None)

    async def run(self) -> None:
        """Give back the keys whose letters have ended, until cancelled."""
        while True:
            self._dispatchers.changed.clear()
            borrowers = [it for it in self._dispatchers if self._keys_of(it)]
            if not borrowers:
                await self._dispatchers.changed.wait()
            for dispatcher in borrowers:
                with suppress(MillpondError, TimeoutError):  # the next round tries again
                    async with asyncio.timeout(KEPT_SECONDS), self._lock:
                        await self._give_back(dispatcher)
            await asyncio.sleep(POLL_SECONDS)

    def _keys_of(self, dispatcher: Dispatcher) -> Mapping[int, bytes]:
        image, partition = self._metadata.image, dispatcher.partition
        topic = image.topics.get(partition.topic_id)
        if (
            topic is None
            or partition.name.partition
            or queue_topic(image, topic.topic_id, dispatcher.group) is topic
        ):
            return {}
        return topic.queues.get(dispatcher.group, DEFAULTS).paused_keys

    async def _give_back(self, dispatcher: Dispatcher) -> None:
        if self._clock.monotonic() < self._kept_until.get(dispatcher, 0.0):
            return
        keys = iter(self._keys_of(dispatcher).values())
        while (some := [*islice(keys, TOGETHER)]) and (table := dispatcher.table) and dispatcher.may_lease:
            is_reopening = any(step.reopened for step in table.changes.unstored_steps())
            if is_reopening or table.progress.count_unsettled(table.records.known_end, table.next_offset):
                return  # the keys of some letters are not known yet
            free = tuple(
                key for key in some if not any(map(table.records.offsets_of, borrowed_order_keys(key)))
            )
            if free:
                topic_id = dispatcher.partition.topic_id
                await self._metadata.propose(ChangePausedKeys(topic_id, dispatcher.group, resume=free))
            await asyncio.sleep(0)
