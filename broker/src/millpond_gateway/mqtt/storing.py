"""Stores ordinary messages for a session pool: in the log, as retained messages, and in bound queues.

`session_pool` is the only caller.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable, Coroutine
from contextlib import suppress
from typing import Any

import millpond
from millpond import Ack
from millpond.errors import MillpondError, PartialDelivery
from millpond_gateway.mqtt.connection import Connection
from millpond_gateway.mqtt.messages import Message, headers_of
from millpond_gateway.mqtt.packets import Publish
from millpond_gateway.mqtt.queue_port import Queues
from millpond_gateway.mqtt.routing.log import MESSAGES, Log
from millpond_gateway.mqtt.routing.order import partition_of
from millpond_gateway.mqtt.routing.retained import RetainedMessages
from millpond_gateway.mqtt.sessions.table import Sessions, now_ms
from millpond_gateway.shared.tasks import Background, result_of


class MessageStore:
    """Writes the messages of one pool's clients, in the order in which it gets them."""

    def __init__(
        self,
        producer: millpond.Producer[bytes, bytes],
        *,
        log: Log,
        retained: RetainedMessages,
        queues: Queues,
        sessions: Sessions,
        background: Background,
    ) -> None:
        self._messages = producer.topic(MESSAGES)
        self._log = log
        self._retained = retained
        self._queues = queues
        self._sessions = sessions
        self._background = background
        self._waiting_for_room = 0
        """How many messages wait for room in the producer's buffer. While any do, later messages have to wait
        too, or they would overtake them.
        """

    def store(self, client: Connection, publish: Publish) -> Awaitable[object]:
        """Start storing a message. Returns an awaitable that gives the message's Ack, or else returns or
        raises the error that kept it from being stored.
        """
        is_bound = self._queues.is_binding
        if publish.qos == 2 and client.session.is_persistent:
            return self.start_storing(self._store_exactly_once(client, publish))
        if not self._waiting_for_room:
            with suppress(MillpondError):  # the task below waits for room, or meets the error again
                delivery = self._messages.send_nowait(publish.payload, **self._record_of(client, publish))
                return (
                    self.start_storing(self._finish_storing(client, publish, delivery))
                    if publish.retain or is_bound
                    else delivery
                )
        self._waiting_for_room += 1
        return self.start_storing(self._store_when_there_is_room(client, publish))

    def _record_of(self, client: Connection, publish: Publish) -> dict[str, Any]:
        """Return the key, headers and partition of a message's record in the log."""
        return {
            "key": publish.topic.encode(),
            "headers": headers_of(publish, client.id, client.order.mark_for_log(now_ms())),
            "partition": partition_of(client.id, len(self._log.ends)),
        }

    def start_storing(self, work: Coroutine[Any, Any, object]) -> asyncio.Task[object]:
        """Start a task that returns its error instead of raising it."""
        return self._background.start_for_result(work, "mqtt-store")

    async def store_copies(self, client: Connection, publish: Publish, retained: Message | None) -> None:
        """Retain a message, and store it in the queues that bind its topic. Both steps begin at once: if one
        waited for the other, a later message could overtake this one.
        """
        retaining = None if retained is None else self.start_storing(self._retained.put(retained))
        if self._queues.is_binding:
            await self._queues.copy_to_queues(client, publish)
        if retaining is not None:
            await result_of(retaining)

    async def _store_when_there_is_room(self, client: Connection, publish: Publish) -> object:
        """Store a message once the producer's buffer has room. Waiting messages keep their order."""
        try:
            delivery = await self._messages.enqueue(publish.payload, **self._record_of(client, publish))
        finally:
            self._waiting_for_room -= 1
        return await self._finish_storing(client, publish, delivery)

    async def _finish_storing(self, client: Connection, publish: Publish, delivery: Awaitable[Ack]) -> Ack:
        """Wait until a message and its retained and queued copies are stored."""
        retained = Message.of(publish, client.id, now_ms()) if publish.retain else None
        await self.store_copies(client, publish, retained)
        return await delivery

    async def _store_exactly_once(self, client: Connection, publish: Publish) -> object:
        """Store a message with QoS 2 exactly once, even if this gateway dies before the PUBREC, and the
        client sends the message again to another gateway.

        For that, the message gets an idempotency key, which is stored with the session before the message is
        written. The key begins with the time at which the message first arrived. That time keeps a repeated
        message from replacing a newer retained one.
        """
        async with client.once:
            received = client.session.received
            if not publish.is_duplicate or publish.packet_id not in received:
                # [MQTT-3.3.1-1]: without DUP this is a new message, even if it reuses a packet id.
                received[publish.packet_id] = f"{now_ms()}-{secrets.token_hex(12)}"
            name = received[publish.packet_id]
            await self._sessions.save(client)
            record = self._record_of(client, publish)
            try:
                result = await self._messages.send_many(
                    [publish.payload],
                    keys=[record["key"]],
                    headers=[record["headers"]],
                    partition=record["partition"],
                    idempotency_key=name,
                )
            except PartialDelivery as error:
                raise error.failed[0] from error
        retained = None
        if publish.retain:
            message = Message.of(publish, client.id, int(name.partition("-")[0]))
            latest = self._retained.message_of(publish.topic)
            if latest is None or latest.at_ms <= message.at_ms:  # otherwise a newer message is retained
                retained = message
        await self.store_copies(client, publish, retained)
        return Ack(MESSAGES, result.partitions[0], result.offsets[0], result.timestamps[0])

    async def store_will(self, will: Message, publish: Publish) -> None:
        """Store a will in the log, and retain it if it has the retain flag. `publish`: the
        will as a packet.
        """
        if will.retain:  # first, so that whoever has got the will also finds it retained
            await self._retained.put(will)  # [MQTT-3.1.2-15]
        await self._messages.send(
            will.payload,
            key=will.topic.encode(),
            headers=headers_of(publish, will.sender, will.after),
            partition=partition_of(will.sender, len(self._log.ends)),
        )
