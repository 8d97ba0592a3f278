"""Shared subscriptions (section 4.8.2): each message goes to one of the clients that share them.

The session pools whose clients share a subscription form a consumer group of the log, so each partition is
served by one pool. An unacknowledged message is redelivered to another client, even after the loss of a
gateway. If only offline clients with persistent sessions have the subscription, its messages wait in the log.

Messages with QoS 0 do not pass the group: `session_pool`, which owns the `Shares`, gives them to
`next_client_for`.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import logging
import math
import re
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from dataclasses import replace
from typing import Final

import millpond
from millpond import TopicPartition
from millpond.errors import MillpondError
from millpond_gateway.mqtt.connection import Connection
from millpond_gateway.mqtt.messages import Message
from millpond_gateway.mqtt.packets import Publish, ReasonCode
from millpond_gateway.mqtt.queue_port import Answer, Gone, TooLarge
from millpond_gateway.mqtt.routing.filters import matches, parse_shared_filter
from millpond_gateway.mqtt.routing.log import MESSAGES, messages_of
from millpond_gateway.mqtt.routing.trees import FilterTree
from millpond_gateway.mqtt.sessions.outgoing import OutgoingMessage
from millpond_gateway.mqtt.sessions.progress import Progress
from millpond_gateway.mqtt.sessions.stored import HeldSubscription
from millpond_gateway.mqtt.sessions.table import now_ms
from millpond_gateway.shared.tasks import Background, result_of

COMMIT_SECONDS: Final = 1.0
BUSY_SECONDS: Final = 0.05
"""How long to wait before looking again for a client with room."""
REVOKE_SECONDS: Final = 3.0
"""How long clients may take to acknowledge the messages of a partition that moves to another pool."""
SHARES_MAX: Final = 500
"""The limit of shared subscriptions in one pool. Each has its own consumer of the log."""

_log: Final = logging.getLogger("millpond")


class _Delivery:
    """A message of a shared subscription that is in flight to one client."""

    __slots__ = ("_share", "client", "message", "publish")

    def __init__(self, share: Share, client: Connection, message: Message, publish: Publish) -> None:
        self._share = share
        self.client = client
        self.message = message
        self.publish = publish

    def acknowledged(self, _: ReasonCode) -> None:
        """Settle the message, whatever the reason code is. [MQTT-4.8.2-6]."""
        self._share.acknowledged(self)


class Share:
    """One shared subscription at this pool: a consumer of the log that hands messages to clients in turn."""

    def __init__(self, name: str, topic_filter: str, background: Background) -> None:
        self.name: Final = name
        self.topic_filter: Final = topic_filter
        self._background = background
        self.members: Final[dict[Connection, HeldSubscription]] = {}
        """The subscribers, in round-robin order."""
        self._under_way: dict[_Delivery, None] = {}
        """The deliveries that wait for a client's acknowledgement, in the order in which they were sent."""
        self._progress = Progress()
        self._unsettled: dict[tuple[int, int], Message] = {}
        """By partition and offset, the messages whose acknowledgements `_progress` waits for."""
        self._reached: dict[int, int] = {}
        """For each partition, the offset after the last batch that was handed to clients."""
        self._committed: dict[int, int] = {}
        self._topics: dict[str, bool] = {}
        """A cache of whether each topic matches the filter."""

    async def open(self, client: millpond.Client) -> None:
        """Join the share's consumer group. A new group begins at the end of the log."""
        self._consumer = await client.consumer(
            MESSAGES,
            group=group_of(self.name),
            start="end",
            commit="manual",
            on_gap="warn",
            on_revoke=self._commit_before_revocation,
            trouble_timeout=math.inf,
        )
        self._tasks = [
            self._background.start(self._consume(), "mqtt-share"),
            self._background.start(self._commit_regularly(), "mqtt-share-commit"),
        ]

    async def close(self) -> None:
        """Commit and leave the group. Unacknowledged messages go to other pools or the next subscriber."""
        for task in self._tasks:
            task.cancel()
        with suppress(MillpondError):
            await self._commit()
        await self._consumer.close()

    def _matches(self, topic: str) -> bool:
        found = self._topics.get(topic)
        if found is None:
            if len(self._topics) > 10_000:
                self._topics.clear()
            found = self._topics[topic] = matches(self.topic_filter, topic)
        return found

    async def _consume(self) -> None:
        async for batch in self._consumer.batches():
            partition = batch.partition
            if len(batch):
                self._go_back_to(partition, batch.offsets[0])
            for message, _ in messages_of(batch, self._matches):
                self._progress.mark_taken(partition, message.offset)
                self._unsettled[partition, message.offset] = message
                await self._deliver_to_next_client(message)
            self._reached[partition] = batch.next_offset

    def _go_back_to(self, partition: int, position: int) -> None:
        """Forget a partition's offsets from the consumer's `position` on, if the consumer has gone back. It
        goes back when the log has lost records.
        """
        if position >= self._reached.get(partition, 0):
            return
        self._reached[partition] = position
        self._committed[partition] = min(position, self._committed.get(partition, 0))
        self._forget_messages(partition, position)

    def _forget_messages(self, partition: int, start: int) -> None:
        self._progress.cut_from(partition, start)
        for number, offset in list(self._unsettled):
            if number == partition and offset >= start:
                del self._unsettled[number, offset]

    def _settle(self, message: Message) -> None:
        place = message.partition, message.offset
        # If the entry is gone or is another message, the offset was cut, and may have been given anew.
        if self._unsettled.get(place) is message:
            del self._unsettled[place]
            self._progress.mark_acknowledged(*place)

    async def _deliver_to_next_client(self, message: Message) -> None:
        """Send a message to the next client that has room."""
        while self.members:
            client = next((each for each in self.members if each.has_room), None)
            if client is None:
                await asyncio.sleep(BUSY_SECONDS)
                continue
            held = self.members.pop(client)
            self.members[client] = held  # moves the client to the end of the rotation
            publish = _publish_for(message, held)
            if publish is None:
                break
            delivery = _Delivery(self, client, message, publish)
            self._under_way[delivery] = None
            try:
                await client.deliver(delivery)
            except Gone:
                self._under_way.pop(delivery, None)
                self.members.pop(client, None)
                continue
            except TooLarge:
                pass
            else:
                if publish.qos:
                    return  # `acknowledged` follows
            self._under_way.pop(delivery, None)
            break
        else:
            return  # no member is left, so the message stays unsettled and is not committed
        self._settle(message)

    def acknowledged(self, delivery: _Delivery) -> None:
        """Record that a client has acknowledged a message."""
        if self._under_way.pop(delivery, 0) is None:
            self._settle(delivery.message)

    def remove_client(self, client: Connection) -> None:
        """Remove a client that has disconnected or unsubscribed. Others get its unacknowledged messages."""
        self.members.pop(client, None)
        again = [delivery for delivery in self._under_way if delivery.client is client]
        for delivery in again:
            del self._under_way[delivery]
        if again and self.members:
            self._background.start(
                self._redeliver([delivery.message for delivery in again]), "mqtt-share-again"
            )

    async def _redeliver(self, messages: list[Message]) -> None:
        for message in messages:
            await self._deliver_to_next_client(message)

    def next_client_for(self, message: Message) -> tuple[Connection, OutgoingMessage] | None:
        """Choose the next client for a message with QoS 0, without waiting for room."""
        for client in list(self.members):
            held = self.members.pop(client)
            self.members[client] = held
            if not client.is_ended:
                identifiers = (held.identifier,) if held.identifier else ()
                retain = message.retain and held.subscription.retain_as_published
                return client, OutgoingMessage(message, 0, retain, identifiers)
        return None

    # --- offsets ------------------------------------------------------------------------------------------

    async def _commit_regularly(self) -> None:
        while True:
            await asyncio.sleep(COMMIT_SECONDS)
            with suppress(MillpondError):  # the next commit includes these offsets
                await self._commit()

    async def _commit(self, revoked: Collection[int] = ()) -> None:
        """Commit, for each assigned or revoked partition, the offset below which all messages are settled."""
        for topic, partition in self._consumer.assignment:
            self._go_back_to(partition, self._consumer.position(topic, partition))
        firsts = self._progress.first_unacknowledged
        offsets = {
            partition: firsts.get(partition, self._reached.get(partition, 0))
            for partition in (*revoked, *(key.partition for key in self._consumer.assignment))
        }
        new = {each: offset for each, offset in offsets.items() if offset > self._committed.get(each, 0)}
        if new:
            await self._consumer.commit(
                {TopicPartition(MESSAGES, each): offset for each, offset in new.items()}
            )
            self._committed |= new

    async def _commit_before_revocation(self, partitions: list[TopicPartition]) -> None:
        """Wait briefly for acknowledgements and commit, before these partitions are given up."""
        gone = {partition for _, partition in partitions}
        with suppress(TimeoutError):
            async with asyncio.timeout(REVOKE_SECONDS):
                while gone & self._progress.first_unacknowledged.keys():  # noqa: ASYNC110 - a rare case, and a short one
                    await asyncio.sleep(BUSY_SECONDS)
        with suppress(MillpondError):
            await self._commit(gone)
        for partition in gone:
            self._reached.pop(partition, None)
            self._committed.pop(partition, None)
            self._forget_messages(partition, 0)


class Shares:
    """All shared subscriptions of a pool's clients."""

    def __init__(
        self,
        client: millpond.Client,
        background: Background,
        is_kept: Callable[[str], bool],
        changed: Callable[[], None],
    ) -> None:
        """`is_kept` says whether another pool or an offline client has a shared subscription. `changed` is
        called when `names` changes.
        """
        self._client = client
        self._background = background
        self._is_kept = is_kept
        self._changed = changed
        self._shares: dict[str, Share] = {}
        self._opening: dict[str, asyncio.Task[object]] = {}
        self._tree: FilterTree[str, Share] = FilterTree()

    @property
    def names(self) -> Collection[str]:
        """The shared subscriptions that this pool's clients have."""
        return self._shares.keys()

    async def subscribe(self, client: Connection, held: HeldSubscription) -> Answer:
        """Add a client to a shared subscription. Raises MillpondError."""
        name = held.subscription.filter
        shared = parse_shared_filter(name)
        assert shared is not None, "it was checked"
        share = self._shares.get(name)
        if share is None:
            if len(self._shares) >= SHARES_MAX:
                return Answer(
                    ReasonCode.QUOTA_EXCEEDED, f"this gateway has {SHARES_MAX} shared subscriptions"
                )
            share = self._shares[name] = Share(name, shared[1], self._background)
            self._opening[name] = self._background.start_for_result(
                self._open_share(share), "mqtt-share-open"
            )
        share.members[client] = held
        if name in self._opening:
            await result_of(self._opening[name])
        return Answer(ReasonCode(held.subscription.qos))

    async def _open_share(self, share: Share) -> None:
        try:
            await share.open(self._client)
        except BaseException:  # of any kind, also a cancellation; it is raised again
            del self._shares[share.name]
            raise
        finally:
            del self._opening[share.name]
        self._tree.put(share.topic_filter, share.name, share)
        self._changed()
        self._remove_if_empty(share)  # its clients may have gone meanwhile

    def remove_client(self, client: Connection, name: str | None = None) -> None:
        """Remove a client from the named shared subscription, or from all."""
        for share in [*self._shares.values()]:
            if client in share.members and name in (None, share.name):
                share.remove_client(client)
                self._remove_if_empty(share)

    def _remove_if_empty(self, share: Share) -> None:
        if not share.members and share.name not in self._opening:
            del self._shares[share.name]
            self._tree.remove(share.topic_filter, share.name)
            self._changed()
            self._background.start(self._close_share(share), "mqtt-share-close")

    async def _close_share(self, share: Share) -> None:
        """Close a shared subscription, and delete its consumer group unless another client still has that
        subscription.
        """
        await share.close()
        if not self._is_kept(share.name) and share.name not in self._shares:
            # An error means that another pool has just joined the group, or that the group was never stored.
            with suppress(MillpondError):
                await self._client.admin.delete_group(group_of(share.name))

    async def close(self) -> None:
        """Close all shared subscriptions, after their clients' connections were ended. One that is still
        being opened is not awaited: `_open_share` closes it, since it has no clients.
        """
        opened = [share for share in self._shares.values() if share.name not in self._opening]
        for share in opened:
            await share.close()

    def matching(self, topic: str) -> Iterator[Share]:
        """Yield the shared subscriptions that match a topic."""
        return (share for _, share in self._tree.match(topic))


def group_of(name: str) -> str:
    """Return the consumer group of a shared subscription. `millpond group` shows its lag under this name."""
    readable = re.sub(r"[^a-zA-Z0-9._-]+", "_", name.removeprefix("$share/"))[:80]
    return f"mqtt-share-{readable}-{hashlib.sha256(name.encode()).hexdigest()[:12]}"


def stored_filter_bytes(name: str) -> bytes:
    """Return the bytes to search for in a stored session, to see whether it has this shared subscription."""
    return json.dumps(name, ensure_ascii=False).encode()


def _publish_for(message: Message, held: HeldSubscription) -> Publish | None:
    """Return the PUBLISH of a message for one subscription, or None if the message has expired."""
    left_s = message.expires_in_s(now_ms())
    if left_s is not None and left_s < 1:
        return None
    properties = message.properties
    if held.identifier or left_s is not None:
        identifiers = (held.identifier,) if held.identifier else ()
        properties = replace(properties, message_expiry_s=left_s, subscription_ids=identifiers)
    qos = min(message.qos, held.subscription.qos)  # [MQTT-4.8.2-3]
    retain = message.retain and held.subscription.retain_as_published
    return Publish(message.topic, message.payload, qos, retain, properties=properties)
