"""The interface between the MQTT gateway and its work queues, which serve `$queue/…` and `$admin/…`.

`queues.work_queues` implements `Queues`. The queues call `Client`, which `connection` implements. To *settle*
a job is to ack, nack or reject it.
"""

from __future__ import annotations

from collections.abc import Awaitable
from typing import Final, NamedTuple, Protocol

from millpond_gateway.mqtt.packets import Properties, Publish, ReasonCode, Subscription
from millpond_gateway.shared.cluster import Cluster


class TooLarge(Exception):
    """The packet exceeds the client's Maximum Packet Size, so it can never be delivered to that client."""


class Gone(ConnectionError):
    """The client's connection has ended."""


class Unavailable(Exception):
    """The cluster cannot store the message for now. The connection ends without an acknowledgement, so that
    the client sends it again. The error's text tells the client why.
    """


class Answer(NamedTuple):
    """The outcome of a request. Clients of version 5 get the text as the reason string."""

    reason: ReasonCode = ReasonCode.SUCCESS
    text: str = ""


SUCCESS: Final = Answer()


class Delivery(Protocol):
    """A message on its way to a client."""

    @property
    def publish(self) -> Publish:
        """The packet to send. The connection adds its packet id."""
        ...

    def acknowledged(self, reason: ReasonCode) -> None:
        """Handle the client's PUBACK, PUBCOMP or failing PUBREC. This is called at most once for a delivery,
        and never for QoS 0.
        """
        ...


class Client(Protocol):
    """A connected client, as queues see it. It is the same object from its first call to `disconnected`."""

    @property
    def id(self) -> str:
        """The client id. One that the gateway assigned is `mqtt-` and random characters."""
        ...

    @property
    def is_v5(self) -> bool:
        """Whether the client speaks version 5. Older clients have no properties, and settle a job by its
        PUBACK or PUBCOMP.
        """
        ...

    @property
    def receive_max(self) -> int | None:
        """The client's Receive Maximum: how many messages with QoS 1 and 2 it takes at once. None if
        unset.
        """
        ...

    @property
    def cluster(self) -> Cluster:
        """The connection to the cluster, with this client's rights."""
        ...

    async def deliver(self, delivery: Delivery) -> None:
        """Send a message, once the client's Receive Maximum and its socket have room.

        Raises TooLarge and Gone.
        """
        ...

    def deliver_now(self, delivery: Delivery) -> bool:
        """Like `deliver`, but return False instead of waiting for room."""
        ...

    async def wait_for_room(self) -> None:
        """Wait until `deliver_now` is worth another try. If the client is gone, this may never return."""
        ...

    def end(self, answer: Answer) -> None:
        """End the connection, for instance because the client has lost its rights."""
        ...


class Queues(Protocol):
    """The service for `$queue/…` and `$admin/…`."""

    @property
    def is_binding(self) -> bool:
        """Whether any queue binds ordinary topics, so that `copy_to_queues` has to be called for messages."""
        ...

    def owns(self, topic: str) -> bool:
        """Whether queues serve this topic or filter, including `$share/GROUP/$queue/…`."""
        ...

    def rights_for_settings(self, topic: str, payload: bytes) -> list[tuple[str, str]]:
        """Return the rights that a message with settings for a queue needs, beyond the right to publish it.
        Each is a pair: "read" and a topic filter, or "write" and a topic.
        """
        ...

    def start_job(self, client: Client, publish: Publish) -> Awaitable[Answer] | None:
        """The fast path of `publish`, which needs no task: begin to store a job, and return what to await for
        the answer. On return, the job has its place in the queue's order. The result must be awaited, at any
        time.

        Returns None unless the message is a valid job without a delay. The caller then uses `publish`.
        """
        ...

    async def publish(self, client: Client, publish: Publish) -> Answer:
        """Handle a PUBLISH to a topic that queues own. PUBACK or PUBREC follow with the reason when this
        returns, so the message must be durable by then. A message with QoS 2 is passed on once, however often
        it was sent.

        Several calls may be under way for one client. They begin in the order in which their messages came.
        Raises Unavailable.
        """
        ...

    async def subscribe(self, client: Client, subscription: Subscription, properties: Properties) -> Answer:
        """Start delivering for a subscription. The answer's reason is the granted QoS, or a failure.

        It is called again when a client comes back to a session that has the subscription, with the same
        options and properties, and when a client repeats a subscription, which replaces the one before.
        """
        ...

    async def unsubscribe(self, client: Client, topic_filter: str) -> Answer:
        """Stop delivering for a subscription."""
        ...

    async def disconnected(self, client: Client, *, is_clean: bool) -> None:
        """End the deliveries to a client that has gone. `is_clean`: the client sent a DISCONNECT."""
        ...

    async def copy_to_queues(self, client: Client, publish: Publish) -> None:
        """Store a message of an ordinary topic in the queues that bind it. The gateway acknowledges the
        message only after this has returned.

        Raises Unavailable.
        """
        ...
