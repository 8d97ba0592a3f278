"""Retained MQTT messages. The compacted topic `mqtt.retained` stores them; each session pool keeps a copy.

`storing` writes them, and `session_pool` looks them up for new subscriptions.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator
from typing import Any, Final

import millpond
from millpond.errors import MillpondError
from millpond_gateway.mqtt.messages import Message, decode_message, encode_message
from millpond_gateway.mqtt.routing.filters import is_topic
from millpond_gateway.mqtt.routing.trees import TopicTree
from millpond_gateway.mqtt.sessions.deadlines import DeadlineQueue

RETAINED: Final = "mqtt.retained"

YIELD_MESSAGES: Final = 500
"""Other tasks run after this many messages while the table is loaded."""

REMOVALS_MAX: Final = 200
"""The most expired messages that one call of `remove_expired` removes."""

LINGER_MS: Final = 2_261_000
"""How long an expired message is kept before it is removed.

Devices republish at round intervals, so an odd duration makes a removal unlikely to race with a new message.
"""

CATCH_UP_SECONDS: Final = 2.0
"""How long a new subscription waits for the table to catch up. After that, it gets the retained messages that
this pool has.
"""

_log: Final = logging.getLogger("millpond")


class RetainedMessages:
    """The latest retained message of each topic."""

    def __init__(self) -> None:
        self._table: millpond.Table[bytes, bytes] | None = None
        self._topics = TopicTree()
        self._deadlines = DeadlineQueue()
        self._newer: dict[str, Message] = {}
        """By topic, the messages that are still being written to the table. New subscribers
        already get them.
        """
        self._removing: dict[str, bytes | None] = {}
        """The topics whose expired messages are being removed. The value is a new message that was retained
        for the topic during the removal, or None.
        """
        self._catching_up = asyncio.Lock()
        self._catch_ups_started = 0

    async def load(self, table: Any) -> None:
        """Load the table's current contents. `on_table_changed` receives later changes."""
        self._table = table
        for index, key in enumerate(table):
            self.on_table_changed(key, table.get(key))
            if index % YIELD_MESSAGES == 0:
                await asyncio.sleep(0)

    async def catch_up(self) -> None:
        """Wait until this pool has read all retained messages that any pool stored before the call.
        Concurrent calls may share one request.
        """
        started = self._catch_ups_started
        async with self._catching_up:
            # A catch-up that has started since this call began covers this call too.
            if started == self._catch_ups_started and isinstance(self._table, millpond.Table):
                self._catch_ups_started += 1
                try:
                    await self._table.catch_up(timeout=CATCH_UP_SECONDS)
                except MillpondError as error:
                    _log.debug("retained MQTT messages may be out of date: %s", error)

    def on_table_changed(self, key: bytes, value: bytes | None) -> None:
        """Record that some pool, perhaps this one, has replaced or removed a topic's retained message."""
        topic = key.decode(errors="replace")
        expires_ms = None
        if value is not None:
            if is_topic(topic):
                self._topics.add(topic)
                expires_ms = _expires_ms(_decode_message(topic, value))
            if topic in self._removing:
                self._removing[topic] = value
        elif topic not in self._newer:
            self._topics.discard(topic)
        self._deadlines.set(topic, expires_ms)

    async def remove_expired(self, now_ms: int) -> None:
        """Remove up to REMOVALS_MAX messages that expired over LINGER_MS ago. One pool does this for all."""
        expired = self._deadlines.take(now_ms - LINGER_MS, REMOVALS_MAX)
        try:
            async with asyncio.TaskGroup() as tasks:
                for topic in expired:
                    if topic not in self._newer:
                        tasks.create_task(self._remove(topic), name="mqtt-expired")
        except BaseException:  # of any kind, also a cancellation; re-raised
            for topic in expired:
                self._deadlines.set(topic, now_ms)
            raise

    async def _remove(self, topic: str) -> None:
        """Remove an expired message. If a gateway retains a new message for the topic at the same moment, the
        deletion may hit that one, which is then written again.
        """
        assert self._table is not None, "it was read"
        key = topic.encode()
        self._removing[topic] = None
        try:
            await self._table.delete(key)
        finally:
            newer = self._removing.pop(topic)
        if newer is not None and key not in self._table:
            await self._table.set(key, newer)

    async def put(self, message: Message) -> None:
        """Replace the message of a topic ([MQTT-3.3.1-5]). Without a payload, remove it (-6 and -7)."""
        assert self._table is not None, "it was read"
        topic = message.topic
        key = topic.encode()
        self._newer[topic] = message
        self._topics.add(topic)
        try:
            if message.payload:
                await self._table.set(key, encode_message(message))
            else:
                await self._table.delete(key)
        finally:
            if self._newer.get(topic) is message:
                del self._newer[topic]
                if key not in self._table:
                    self._topics.discard(topic)

    def message_of(self, topic: str) -> Message | None:
        """Return the retained message of a topic, or None."""
        assert self._table is not None, "it was read"
        if (newer := self._newer.get(topic)) is not None:
            return newer if newer.payload else None
        value = self._table.get(topic.encode())
        return None if value is None else _decode_message(topic, value)

    def matching(self, topic_filter: str) -> Iterator[Message]:
        """Yield the retained messages of all topics that a filter matches."""
        for topic in list(self._topics.match(topic_filter)):
            if (message := self.message_of(topic)) is not None:
                yield message


def _decode_message(topic: str, value: bytes) -> Message | None:
    try:
        return decode_message(value)
    except ValueError as error:
        _log.warning("the retained message of %r cannot be read: %s", topic, error)
        return None


def _expires_ms(message: Message | None) -> int | None:
    if message is None or message.properties.message_expiry_s is None:
        return None
    return message.at_ms + 1000 * message.properties.message_expiry_s
