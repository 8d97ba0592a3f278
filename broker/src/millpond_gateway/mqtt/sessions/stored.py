"""The stored form of a session, from which any gateway can resume it: JSON, keyed by client id."""

from __future__ import annotations

import json
from base64 import b64decode, b64encode
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from millpond_gateway.mqtt.messages import Message, decode_message, encode_message
from millpond_gateway.mqtt.packets import NO_PROPERTIES, Properties, Subscription

FOREVER_SECONDS: Final = 0xFFFF_FFFF
"""The expiry interval of a session that does not expire."""


class HeldSubscription(NamedTuple):
    """A session's subscription. `since` has, for each partition, the first offset that it covers."""

    subscription: Subscription
    properties: Properties = NO_PROPERTIES
    since: tuple[int, ...] = ()

    @property
    def identifier(self) -> int:
        """The subscription identifier, or 0."""
        return self.properties.subscription_ids[0] if self.properties.subscription_ids else 0


class UnacknowledgedMessage(NamedTuple):
    """A message that is unacknowledged, or was about to be sent. When the client returns, it is read again:
    from the log, or by its topic if it is a retained message.
    """

    packet_id: int
    qos: int
    partition: int = -1
    offset: int = -1
    topic: str = ""
    is_released: bool = False


@dataclass(slots=True, kw_only=True)
class StoredSession:
    """The part of a session that outlives its connection."""

    hub: str = ""
    """The id of the hub that has the connection; empty if the client is offline."""
    owner: str = ""
    """The principal that has opened the session; empty if the cluster does not require security."""
    epoch: float = 0
    """Orders the connections of this client, by their time in ms. A later one has taken over from all earlier
    ones. It has a fraction, since a client can reach two gateways within one millisecond.
    """
    expiry_s: int = 0
    """For how long the session is kept after the connection has ended."""
    away_since_ms: int = 0
    subscriptions: dict[str, HeldSubscription] = field(default_factory=dict)
    at: tuple[int, ...] = ()
    """For each partition, the first offset that the client may not have received."""
    is_apart: bool = False
    """While the client is connected: whether only `at` counts. Otherwise the client also has everything below
    its hub's settled offsets.
    """
    done: tuple[tuple[int, int], ...] = ()
    sent: tuple[UnacknowledgedMessage, ...] = ()
    received: dict[int, str] = field(default_factory=dict)
    """The packet ids of the client's unreleased messages with QoS 2, each with its idempotency key."""
    will: Message | None = None
    will_delay_s: int = 0

    @property
    def will_due_ms(self) -> int | None:
        """When an offline client's will has to be published, or None if it has no will."""
        return (
            None if self.will is None else self.away_since_ms + 1000 * min(self.will_delay_s, self.expiry_s)
        )

    @property
    def expires_at_ms(self) -> int | None:
        """When an offline client's session expires, or None if it never does."""
        return None if self.expiry_s == FOREVER_SECONDS else self.away_since_ms + 1000 * self.expiry_s

    def to_bytes(self) -> bytes:
        """Encode the session as JSON, without empty fields."""
        held = [_subscription_to_json(each) for each in self.subscriptions.values()]
        found: dict[str, Any] = {
            "hub": self.hub,
            "owner": self.owner,
            "epoch": self.epoch,
            "expiry": self.expiry_s,
            "away": self.away_since_ms,
            "subscriptions": held,
            "at": self.at,
            "apart": self.is_apart,
            "done": self.done,
            "sent": self.sent,
            "received": self.received,
            "will": None if self.will is None else b64encode(encode_message(self.will)).decode(),
            "will_delay": self.will_delay_s,
        }
        return json.dumps(
            {key: value for key, value in found.items() if value}, ensure_ascii=False, separators=(",", ":")
        ).encode()

    @classmethod
    def from_bytes(cls, data: bytes) -> StoredSession:
        """Decode a session. Raises ValueError, KeyError or TypeError for anything else."""
        found = json.loads(data)
        will = found.get("will")
        held = [_subscription_from_json(each) for each in found.get("subscriptions", ())]
        return cls(
            hub=found.get("hub", ""),
            owner=found.get("owner", ""),
            epoch=found.get("epoch", 0),
            expiry_s=found.get("expiry", 0),
            away_since_ms=found.get("away", 0),
            subscriptions={each.subscription.filter: each for each in held},
            at=tuple(found.get("at", ())),
            is_apart=found.get("apart", False),
            done=tuple((partition, offset) for partition, offset in found.get("done", ())),
            sent=tuple(UnacknowledgedMessage(*each) for each in found.get("sent", ())),
            received={int(packet_id): name for packet_id, name in found.get("received", {}).items()},
            will=None if will is None else decode_message(b64decode(will)),
            will_delay_s=found.get("will_delay", 0),
        )


def _subscription_to_json(held: HeldSubscription) -> list[Any]:
    each = held.subscription
    options = each.qos | each.no_local << 2 | each.retain_as_published << 3 | each.retain_handling << 4
    return [each.filter, options, held.identifier, held.properties.user_properties, held.since]


def _subscription_from_json(found: list[Any]) -> HeldSubscription:
    name, options, identifier, users, since = found
    subscription = Subscription(name, options & 3, options & 4 != 0, options & 8 != 0, options >> 4)
    properties = NO_PROPERTIES
    if identifier or users:
        properties = Properties(
            subscription_ids=(identifier,) if identifier else (),
            user_properties=tuple((key, value) for key, value in users),
        )
    return HeldSubscription(subscription, properties, tuple(since))
