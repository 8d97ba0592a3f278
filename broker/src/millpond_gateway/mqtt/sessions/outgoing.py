"""Messages on their way to one client (sections 4.3, 4.4 and 4.9). It does no I/O and knows no clock.

A message is first *waiting* in the client's queue. With QoS 1 or 2 it is then *in flight*, until the client
acknowledges it. Each `session.MqttSession` has one `Outgoing`, which `connection` also calls.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from typing import Final

from millpond_gateway.mqtt.messages import Message
from millpond_gateway.mqtt.packets import Pubrel, ReasonCode
from millpond_gateway.mqtt.packets.fields import Malformed
from millpond_gateway.mqtt.queue_port import Delivery

PACKET_ID_MAX: Final = 65_535
WAITING_MAX: Final = 1000
"""How many messages wait in memory for a client. Further messages stay in the log, and are replayed once
these have been sent.
"""
WAITING_BYTES_MAX: Final = 1 << 20
SENT_MAX: Final = 128
"""The most messages in flight to one client, even if the client allows more. Each of them takes room in the
stored session.
"""


@dataclass(slots=True, eq=False)
class OutgoingMessage:
    """A message for one client, with the QoS and flags of its subscriptions, and its delivery state."""

    message: Message
    qos: int
    retain: bool = False
    subscription_ids: tuple[int, ...] = ()
    delivery: Delivery | None = None
    """Set if the message comes from a queue or a shared subscription."""
    packet_id: int = 0
    is_duplicate: bool = False
    is_released: bool = False
    """With QoS 2: whether PUBREC has arrived, so that PUBREL is resent instead of the PUBLISH."""
    is_lost: bool = False
    """Whether the log has lost the message's record, so that its offset may belong to another
    message by now.
    """


def _precedes(live: Message, logged: Message) -> bool:
    """Whether a message with QoS 0 was published before one in the log. Their timestamps can be equal."""
    mark = live.after
    if mark is not None and mark.place == str(logged.partition) and logged.offset < mark.number:
        return False
    return live.at_ms <= logged.at_ms


class Outgoing:
    """A client's queued messages, and those in flight: sent with QoS 1 or 2, and not yet acknowledged."""

    __slots__ = (
        "_held_back",
        "_held_back_bytes",
        "_last_id",
        "_waiting_bytes",
        "receive_max",
        "reserved",
        "sent",
        "waiting",
    )

    def __init__(self) -> None:
        self.receive_max = SENT_MAX
        self.waiting: deque[OutgoingMessage] = deque()
        self.sent: dict[int, OutgoingMessage] = {}
        """The messages in flight by packet id, in the order in which they were sent."""
        self.reserved: set[int] = set()
        """Packet ids of messages that were sent on an earlier connection, and will be sent again."""
        self._waiting_bytes = 0
        self._held_back: list[OutgoingMessage] = []
        """Messages with QoS 0 that are held back while the client is behind, until the earlier messages have
        been replayed from the log.
        """
        self._held_back_bytes = 0
        self._last_id = 0

    @property
    def is_full(self) -> bool:
        """Whether the queue is full."""
        return len(self.waiting) >= WAITING_MAX or self._waiting_bytes >= WAITING_BYTES_MAX

    @property
    def is_drained(self) -> bool:
        """Whether the queue is short enough to be refilled from the log."""
        return len(self.waiting) <= WAITING_MAX // 4 and self._waiting_bytes <= WAITING_BYTES_MAX // 4

    @property
    def has_credit(self) -> bool:
        """Whether the client's Receive Maximum allows another message. [MQTT-3.3.4-9], [MQTT-4.9.0-1]
        and -2.
        """
        return len(self.sent) < self.receive_max

    def add(self, due: OutgoingMessage) -> None:
        """Queue a message."""
        self.waiting.append(due)
        self._waiting_bytes += len(due.message.payload)

    def queue_in_order(self, due: OutgoingMessage, *, is_behind: bool) -> bool:
        """Queue a message with QoS 0 behind earlier messages. Returns False if the caller has to send it at
        once. That is the case if no message waits, and also if too many wait, because overtaking is better
        than being lost.

        `is_behind`: the client still has earlier messages to get from the log.
        """
        if is_behind:
            if len(self._held_back) >= WAITING_MAX or self._held_back_bytes >= WAITING_BYTES_MAX:
                return False
            self._held_back.append(due)
            self._held_back_bytes += len(due.message.payload)
        elif 0 < len(self.waiting) < 2 * WAITING_MAX and self._waiting_bytes < 2 * WAITING_BYTES_MAX:
            self.add(due)
        else:
            return False
        return True

    def queue_held_back(self, before: Message | None = None) -> None:
        """Queue the held-back messages with QoS 0 that precede a message from the log, or all of them."""
        while self._held_back and (before is None or _precedes(self._held_back[0].message, before)):
            due = self._held_back.pop(0)
            self._held_back_bytes -= len(due.message.payload)
            self.add(due)

    def take_next(self) -> OutgoingMessage | None:
        """Take the next queued message. One with QoS 1 or 2 needs credit, and gets a packet id."""
        if not self.waiting or (self.waiting[0].qos and not self.has_credit):
            return None
        due = self.waiting.popleft()
        self._waiting_bytes -= len(due.message.payload)
        if due.qos:
            self.put_in_flight(due)
        return due

    def put_in_flight(self, due: OutgoingMessage) -> None:
        """Put a message in flight, with an unused packet id or the one that it had on an earlier connection.

        [MQTT-2.2.1-4], [MQTT-4.3.2-1], [MQTT-4.3.3-1], [MQTT-4.4.0-1].
        """
        assert len(self.sent) + len(self.reserved) < PACKET_ID_MAX, "few are under way at the same time"
        if due.packet_id:
            self.reserved.discard(due.packet_id)
        else:
            packet_id = self._last_id % PACKET_ID_MAX + 1
            while packet_id in self.sent or packet_id in self.reserved:
                packet_id = packet_id % PACKET_ID_MAX + 1
            self._last_id = due.packet_id = packet_id
        self.sent[due.packet_id] = due

    def discard_unsent(self, due: OutgoingMessage) -> None:
        """Take a message out of flight that was not sent after all, because it had expired or was too
        large.
        """
        self.sent.pop(due.packet_id, None)

    def on_puback(self, packet_id: int) -> OutgoingMessage | None:
        """Handle a PUBACK. Returns the message that it settles, or None for an unknown packet id."""
        due = self.sent.get(packet_id)
        if due is None:
            return None
        if due.qos != 1:
            raise Malformed("PUBACK for a message with QoS 2", ReasonCode.PROTOCOL_ERROR)  # [MQTT-3.3.4-1]
        return self.sent.pop(packet_id)

    def on_pubrec(self, packet_id: int, reason: ReasonCode) -> tuple[Pubrel | None, OutgoingMessage | None]:
        """Handle a PUBREC. Returns the PUBREL to send, or else the message that the client has refused.
        [MQTT-4.3.3-4], [MQTT-4.4.0-2].
        """
        due = self.sent.get(packet_id)
        if due is None:
            return Pubrel(packet_id, ReasonCode.PACKET_IDENTIFIER_NOT_FOUND), None
        if due.qos != 2:
            raise Malformed("PUBREC for a message with QoS 1", ReasonCode.PROTOCOL_ERROR)
        if reason.is_failure:
            return None, self.sent.pop(packet_id)
        due.is_released = True  # [MQTT-4.3.3-6]: its PUBLISH is not sent again
        return Pubrel(packet_id), None

    def on_pubcomp(self, packet_id: int) -> OutgoingMessage | None:
        """Handle a PUBCOMP. Returns the message that it settles, or None for an unknown packet id."""
        due = self.sent.get(packet_id)
        return self.sent.pop(packet_id) if due is not None and due.is_released else None
