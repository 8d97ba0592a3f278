"""A connected client's session, as a state machine: packets, messages and the time go in, and packets come
out. It does no I/O.

The session keeps its place in the log as offsets (`progress`). If the client cannot take more messages, the
rest stays in the log, and the session is `behind` until `routing.catching_up` has replayed them.

`table` creates and stores the session, and `connection` drives it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any, Final

from millpond_gateway.mqtt.messages import Message
from millpond_gateway.mqtt.packets import (
    NO_PROPERTIES,
    Connect,
    Packet,
    Puback,
    Pubcomp,
    Pubrec,
    Pubrel,
    ReasonCode,
    Subscription,
    Version,
)
from millpond_gateway.mqtt.packets.fields import Malformed
from millpond_gateway.mqtt.routing.filters import SHARE
from millpond_gateway.mqtt.routing.routes import Route
from millpond_gateway.mqtt.sessions.incoming import Incoming
from millpond_gateway.mqtt.sessions.outgoing import SENT_MAX, Outgoing, OutgoingMessage
from millpond_gateway.mqtt.sessions.progress import Progress
from millpond_gateway.mqtt.sessions.stored import (
    HeldSubscription,
    StoredSession,
    UnacknowledgedMessage,
    only_to_release,
)
from millpond_gateway.mqtt.sessions.writer import Writer

V3_EXPIRY_SECONDS: Final = 45 * 24 * 3600
"""The uptime for which a client of version 3.1.1, which cannot choose an expiry, may stay away."""
KEEP_ALIVE_FACTOR: Final = 1.5
"""A client is disconnected after this many keep-alive intervals without a packet ([MQTT-3.1.2-22])."""
STUCK_TICKS: Final = 5
"""A session counts as lagging once the same message has stayed unacknowledged for this many ticks. The
session pool ticks for each heartbeat.
"""
SUBSCRIBED_BYTES_MAX: Final = 900_000
"""The limit for the subscriptions of a transient session. It is as much as fits into the record of a
persistent session.
"""
OWED_BYTES_MAX: Final = SUBSCRIBED_BYTES_MAX
"""The limit for subscriptions that await retained messages. It lets all subscriptions of a session wait at
the same time, once each.
"""
SUBSCRIPTION_BYTES: Final = 30
PROPERTY_BYTES: Final = 8
"""The bytes that a subscription and a user property count for, in addition to their texts. That is about what
they take in a stored session.
"""


def expiry_of(connect: Connect) -> int:
    """Return for how many seconds the session outlives its connection ([MQTT-3.1.2-23])."""
    if connect.version is Version.V5_0:
        return connect.properties.session_expiry_s or 0
    return 0 if connect.clean_start else V3_EXPIRY_SECONDS


class MqttSession:
    """A connected client's subscriptions and messages in flight. `before`: the stored session to resume."""

    def __init__(self, client_id: str, connect: Connect, before: StoredSession | None = None) -> None:
        self.id: Final = client_id
        self.writer: Final = Writer(connect)
        self.expiry_s = expiry_of(connect)
        self.epoch = 0.0
        """Orders this connection among those of the same client. See `StoredSession.epoch`."""
        self.owner = ""
        """The principal that has opened the session. See `StoredSession.owner`."""
        self._is_old_bridge = connect.is_bridge and not self.is_v5
        self.keep_alive_s = connect.keep_alive_s
        self.outgoing: Final = Outgoing()
        self.outgoing.receive_max = min(connect.properties.receive_max or SENT_MAX, SENT_MAX)
        self.received: Final[dict[int, str]] = {} if before is None else dict(before.received)
        """By packet id, the idempotency keys of the client's messages with QoS 2 whose PUBREL has not
        arrived.
        """
        self.incoming: Final = Incoming(limits=self.is_v5)
        self.subscriptions: Final[dict[str, HeldSubscription]] = (
            {} if before is None else dict(before.subscriptions)
        )
        """The subscriptions by filter. Only `add_subscription` and `remove_subscription` change them."""
        self._subscribed_bytes = sum(map(_size_of, self.subscriptions.values()))
        self._owed: deque[HeldSubscription] = deque()
        """Subscriptions whose retained messages are still to be sent, in the order in which they came."""
        self._owed_bytes = 0
        self.progress: Final = Progress(() if before is None else before.done)
        self.behind: Final[dict[int, int]] = {}
        """For each partition in which the client is behind, the offset from which to replay the log."""
        self.is_apart = False
        """Whether the session is stored with offsets of its own. Otherwise, after a crash of the gateway, it
        also resumes from the settled offsets in its session pool's heartbeat.
        """
        self.retained_again: Final[list[UnacknowledgedMessage]] = []
        """Retained messages that were unsent or unacknowledged when an earlier connection ended."""
        self._resent: dict[tuple[int, int], UnacknowledgedMessage] = {}
        """By partition and offset, the messages that were in flight on an earlier connection, and that the
        replay has not reached yet. They are sent again with their old packet ids.
        """
        self._firsts: dict[int, int] = {}
        """Each partition's first unacknowledged offset, as of the last `tick`."""
        self._stuck_ticks = 0
        will = connect.will
        self.will = None if will is None else will
        self.will_delay_s = 0 if will is None else will.properties.will_delay_s or 0
        if before is not None:
            self._restore_in_flight(before.sent)

    def _restore_in_flight(self, sent: Sequence[UnacknowledgedMessage]) -> None:
        """Restore the unacknowledged messages of an earlier connection, and keep their packet ids in use."""
        for each in sent:
            if each.is_released:
                due = OutgoingMessage(_placeholder_message(), 2, packet_id=each.packet_id, is_released=True)
                self.outgoing.sent[each.packet_id] = due
                if each.partition >= 0:
                    self.progress.done.add((each.partition, each.offset))
                continue
            if each.packet_id:
                self.outgoing.reserved.add(each.packet_id)
            if each.partition >= 0:
                self._resent[each.partition, each.offset] = each
            else:
                self.retained_again.append(each)

    @property
    def is_v5(self) -> bool:
        """Whether the client speaks version 5."""
        return self.writer.version is Version.V5_0

    @property
    def is_persistent(self) -> bool:
        """Whether the session outlives its connection."""
        return self.expiry_s > 0

    def is_silent(self, heard_at: float, now: float) -> bool:
        """Whether the client was silent for longer than its keep-alive allows ([MQTT-3.1.2-22])."""
        return 0 < self.keep_alive_s * KEEP_ALIVE_FACTOR < now - heard_at

    # --- subscriptions ------------------------------------------------------------------------------------

    def with_implied_options(self, subscription: Subscription) -> Subscription:
        """Return a subscription with the options that a bridge expects, but cannot ask for before version 5.
        The bridge gets retain flags as they were published. It does not get its own messages back, which
        would otherwise circle for ever.
        """
        if not self._is_old_bridge:
            return subscription
        return replace(
            subscription, no_local=not subscription.filter.startswith(SHARE), retain_as_published=True
        )

    def add_subscription(self, held: HeldSubscription) -> None:
        """Add a subscription, or replace the one with the same filter."""
        before = self.subscriptions.get(held.subscription.filter)
        self._subscribed_bytes += _size_of(held) - (0 if before is None else _size_of(before))
        self.subscriptions[held.subscription.filter] = held

    def remove_subscription(self, topic_filter: str) -> bool:
        """Remove a subscription. Returns whether there was one."""
        held = self.subscriptions.pop(topic_filter, None)
        if held is not None:
            self._subscribed_bytes -= _size_of(held)
        return held is not None

    @property
    def has_too_many_subscriptions(self) -> bool:
        """Whether the subscriptions exceed the limit for a transient session."""
        return self._subscribed_bytes > SUBSCRIBED_BYTES_MAX

    def can_owe_retained(self, held: HeldSubscription) -> bool:
        """Whether this subscription has room among those that wait for retained messages."""
        return self._owed_bytes + _size_of(held) <= OWED_BYTES_MAX

    def owe_retained(self, held: HeldSubscription) -> None:
        """Queue a subscription whose retained messages are still to be sent."""
        self._owed.append(held)
        self._owed_bytes += _size_of(held)

    @property
    def owes_retained(self) -> bool:
        """Whether any subscription awaits its retained messages."""
        return bool(self._owed)

    def take_owed_retained(self) -> Iterator[HeldSubscription]:
        """Take the subscriptions that await retained messages, including those added during the iteration."""
        while self._owed:
            held = self._owed.popleft()
            self._owed_bytes -= _size_of(held)
            yield held

    # --- messages for the client --------------------------------------------------------------------------

    def offer(self, message: Message, wanted: Route[Any]) -> OutgoingMessage | None:
        """Offer a message that matches the client's subscriptions.

        If the client gets it with QoS 0, it is returned, and the caller sends it. Otherwise it is queued for
        `take_sendable`, or left in the log if the session is behind or its queue is full.
        """
        due = self._outgoing_for(message, wanted)
        if due is None or not due.qos:
            return due
        if message.partition in self.behind:
            return None
        self._queue_or_fall_behind(due)
        return None

    def fall_behind(self, ends: Sequence[int]) -> None:
        """Stop taking messages as the pool dispatches them. The messages from the offsets `ends` on have to
        be replayed. A partition in which the session is already behind keeps its offset.
        """
        for partition, end in enumerate(ends):
            self.behind.setdefault(partition, end)

    def cut_from(self, partition: int, end: int) -> list[HeldSubscription]:
        """Forget a partition's offsets from `end` on, because the log may give them to new messages. Messages
        that are already in the client's queue are still sent. Returns the subscriptions that have changed.
        """
        self.progress.cut_from(partition, end)
        if partition in self.behind:
            self.behind[partition] = min(self.behind[partition], end)
        for due in (*self.outgoing.sent.values(), *self.outgoing.waiting):
            if due.message.partition == partition and due.message.offset >= end:
                due.is_lost = True
        for place, sent in list(self._resent.items()):
            if sent.is_beyond(partition, end):
                self._give_up(self._resent.pop(place))
        cut = (held.cut_from(partition, end) for held in self.subscriptions.values())
        changed = [held for held in cut if held != self.subscriptions[held.subscription.filter]]
        for held in changed:
            self.add_subscription(held)
        return changed

    def catch_up(self, message: Message, wanted: Route[Any]) -> None:
        """Queue a message that was replayed from the log. A message that the client would get with QoS 0 is
        skipped.
        """
        partition = message.partition
        offset = message.offset
        if offset < self.behind.get(partition, offset + 1) or self.progress.skip_if_acknowledged(
            partition, offset
        ):
            return
        due = self._outgoing_for(message, wanted)
        if due is None or not due.qos:
            return
        self.outgoing.queue_held_back(before=message)
        if (sent := self._resent.pop((partition, offset), None)) is not None:
            due.packet_id, due.is_duplicate = sent.packet_id, True  # [MQTT-4.4.0-1], [MQTT-3.3.1-1]
        self._queue(due)

    def _outgoing_for(self, message: Message, wanted: Route[Any]) -> OutgoingMessage | None:
        """Apply a route's options to a message. Returns None if the client is not to get the message."""
        if message.sender == self.id:
            if wanted.own is None:
                return None  # [MQTT-3.8.3-3]
            wanted = wanted.own
        partition = message.partition
        if 0 <= partition < len(wanted.since) and message.offset < wanted.since[partition]:
            return None
        qos = min(message.qos, wanted.qos)  # [MQTT-3.8.4-8]
        retain = message.retain and wanted.retain_as_published  # [MQTT-3.3.1-12] and -13
        return OutgoingMessage(message, qos, retain, wanted.subscription_ids)

    def _queue_or_fall_behind(self, due: OutgoingMessage) -> None:
        """Queue a message, or mark the session as behind if its queue is full."""
        if self.outgoing.is_full:
            self.behind[due.message.partition] = due.message.offset
        else:
            self._queue(due)

    def _queue(self, due: OutgoingMessage) -> None:
        message = due.message
        if message.offset >= 0 and self.is_persistent:
            self.progress.mark_taken(message.partition, message.offset)
        self.outgoing.add(due)

    def outgoing_retained(self, message: Message, held: HeldSubscription) -> OutgoingMessage:
        """Return a retained message as it is sent for a new subscription ([MQTT-3.3.1-9])."""
        identifiers = (held.identifier,) if held.identifier else ()
        return OutgoingMessage(message, min(message.qos, held.subscription.qos), True, identifiers)

    def take_sendable(self, now_ms: int) -> Iterator[tuple[OutgoingMessage, bytes]]:
        """Take queued messages while there is credit, and yield each with its bytes."""
        while (due := self.outgoing.take_next()) is not None:
            if due.is_released:
                yield due, self.writer.encode_packet(Pubrel(due.packet_id))
                continue
            data = self.writer.encode_message(due, now_ms)
            if data is None:  # expired or too large: it counts as sent [MQTT-3.1.2-25]
                self.outgoing.discard_unsent(due)
                self._record_progress(due)
            else:
                yield due, data

    def pubrels_to_resend(self) -> Iterator[bytes]:
        """Yield the PUBRELs that a returning client gets before anything else ([MQTT-4.4.0-1])."""
        for due in self.outgoing.sent.values():
            if due.is_released:
                yield self.writer.encode_packet(Pubrel(due.packet_id))

    def finish_replay(self) -> None:
        """Finish a replay: forget the earlier connection's messages that were not found in the log."""
        for sent in self._resent.values():
            self._give_up(sent)
        self._resent.clear()
        self.outgoing.queue_held_back()
        self.outgoing.reserved &= {due.packet_id for due in self.outgoing.waiting}

    def _give_up(self, sent: UnacknowledgedMessage) -> None:
        """Give up an unacknowledged message that the log no longer has. With QoS 2, a PUBREL is sent in its
        place, so that the client frees the packet id (see `only_to_release`).
        """
        if sent.qos == 2:
            due = OutgoingMessage(_placeholder_message(), 2, packet_id=sent.packet_id, is_released=True)
            self.outgoing.add(due)

    # --- packets of the client ----------------------------------------------------------------------------

    def acknowledge(self, packet: Puback | Pubrec | Pubcomp) -> Packet | None:
        """Handle a PUBACK, PUBREC or PUBCOMP. Returns the PUBREL to send, if any. Raises Malformed."""
        answer: Packet | None = None
        reason = packet.reason
        if isinstance(packet, Pubrec):
            answer, due = self.outgoing.on_pubrec(packet.packet_id, reason)
        elif isinstance(packet, Puback):
            due = self.outgoing.on_puback(packet.packet_id)
        else:
            due = self.outgoing.on_pubcomp(packet.packet_id)
            reason = ReasonCode.SUCCESS
        if due is not None:
            self._record_progress(due)
            if due.delivery is not None:
                due.delivery.acknowledged(reason)
        return answer

    def _record_progress(self, due: OutgoingMessage) -> None:
        is_in_log = due.message.offset >= 0 and not due.is_lost
        if due.qos and is_in_log and self.is_persistent:
            self.progress.mark_acknowledged(due.message.partition, due.message.offset)

    def change_expiry(self, expiry_s: int | None) -> None:
        """Apply the expiry of a DISCONNECT. Raises Malformed if it would make a transient session persist."""
        if expiry_s is None:
            return
        if expiry_s and not self.expiry_s:
            what = "a session that ends with its connection cannot be kept after all"
            raise Malformed(what, ReasonCode.PROTOCOL_ERROR)
        self.expiry_s = expiry_s

    def release(self, packet_id: int) -> Pubcomp:
        """Handle a PUBREL, which may be for a message that arrived on an earlier connection."""
        reason = self.incoming.release(packet_id)
        if self.received.pop(packet_id, None) is not None:
            reason = ReasonCode.SUCCESS
        return Pubcomp(packet_id, reason)

    # --- what the cluster keeps ---------------------------------------------------------------------------

    @property
    def is_lagging(self) -> bool:
        """Whether the session would hold back its pool's settled offsets, and so needs offsets of its own."""
        return bool(self.behind) or self._stuck_ticks >= STUCK_TICKS

    def tick(self) -> None:
        """Count the consecutive ticks for which the same message has been unacknowledged."""
        firsts = self.progress.first_unacknowledged
        is_stuck = any(self._firsts.get(partition) == offset for partition, offset in firsts.items())
        self._stuck_ticks = self._stuck_ticks + 1 if is_stuck else 0
        self._firsts = firsts

    def resume_offsets(self, ends: Sequence[int]) -> tuple[int, ...]:
        """Return each partition's first offset that the client may lack. `ends`: how far the pool has
        read.
        """
        firsts = self.progress.first_unacknowledged
        return tuple(
            min(end, firsts.get(partition, end), self.behind.get(partition, end))
            for partition, end in enumerate(ends)
        )

    def to_stored(
        self, pool_id: str, ends: Sequence[int], epochs: Sequence[int], will: Message | None, log_id: str = ""
    ) -> StoredSession:
        """Return the state that another gateway needs to resume the session. `ends` and `epochs`: how far the
        pool has read each partition of the log, and in which leader epoch. `log_id` names that log.
        """
        epochs = tuple(epochs) if self.is_persistent else ()
        sent = [
            _to_sent_entry(due)
            for due in self.outgoing.sent.values()
            if _can_be_read_again(due) or due.qos == 2
        ]
        waiting = [_to_sent_entry(due) for due in self.outgoing.waiting if due.qos and due.message.offset < 0]
        return StoredSession(
            pool_id=pool_id,
            owner=self.owner,
            epoch=self.epoch,
            expiry_s=self.expiry_s,
            counts_uptime=self.is_persistent and not self.is_v5,
            subscriptions=self.subscriptions if self.is_persistent else {},
            at=self.resume_offsets(ends) if self.is_persistent else (),
            at_epochs=epochs,
            epochs=epochs,
            log_id=log_id if self.is_persistent else "",
            is_apart=self.is_apart,
            done=tuple(sorted(self.progress.done)),
            sent=(*sent, *self._resent.values(), *waiting) if self.is_persistent else (),
            received=dict(self.received),
            will=will,
            will_delay_s=self.will_delay_s,
        )


def _size_of(held: HeldSubscription) -> int:
    properties = sum(
        len(name) + len(value) + PROPERTY_BYTES for name, value in held.properties.user_properties
    )
    return SUBSCRIPTION_BYTES + len(held.subscription.filter) + properties


def _can_be_read_again(due: OutgoingMessage) -> bool:
    """Whether a resumed session can read a message again, to resend it. Messages of a queue or a shared
    subscription are redelivered by that queue or consumer group instead.
    """
    return due.delivery is None and not due.is_lost


def _to_sent_entry(due: OutgoingMessage) -> UnacknowledgedMessage:
    if not _can_be_read_again(due):
        return only_to_release(due.packet_id)
    message = due.message
    topic = "" if message.offset >= 0 else message.topic
    return UnacknowledgedMessage(
        due.packet_id, due.qos, message.partition, message.offset, topic, due.is_released
    )


def _placeholder_message() -> Message:
    """Return a placeholder for a released message, whose content is no longer needed."""
    return Message("", b"", qos=2, retain=False, properties=NO_PROPERTIES, sender="", at_ms=0)
