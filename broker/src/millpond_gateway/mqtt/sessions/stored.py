"""The stored form of a session, from which any gateway can resume it: JSON, keyed by client id.

All offsets are those of the log `mqtt.messages`.
"""

from __future__ import annotations

import json
from base64 import b64decode, b64encode
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import zip_longest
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

    def cut_from(self, partition: int, end: int) -> HeldSubscription:
        """Return this subscription with its first offset in a partition lowered to `end`, if
        it was higher.
        """
        return self._replace(since=_at_most(self.since, partition, end))


class UnacknowledgedMessage(NamedTuple):
    """A message that is unacknowledged, or was about to be sent. Its content is not stored. When the client
    returns, the message is read again: from the log, or by its topic if it is a retained message.
    """

    packet_id: int
    qos: int
    partition: int = -1
    offset: int = -1
    topic: str = ""
    is_released: bool = False

    def is_beyond(self, partition: int, end: int) -> bool:
        """Whether the message is in this partition, at `end` or later."""
        return self.partition == partition and self.offset >= end


@dataclass(slots=True, kw_only=True)
class StoredSession:
    """The part of a session that outlives its connection."""

    pool_id: str = ""
    """The id of the session pool that has the connection, stored as `hub`; empty if the client is offline."""
    owner: str = ""
    """The principal that has opened the session; empty if the cluster does not require security."""
    epoch: float = 0
    """Orders the connections of this client: it is the time in ms at which this connection began. A
    connection with a higher epoch has taken over from all others. The value has a fraction, since a client
    can reach two gateways within one millisecond. It has nothing to do with the leader epochs below.
    """
    expiry_s: int = 0
    """For how long the session is kept after the connection has ended."""
    counts_uptime: bool = False
    """Whether `expiry_s` counts only the time in which the client could have connected. That is so for
    clients before version 5, whose expiry the gateway chooses.
    """
    away_since_ms: int = 0
    """When the client went offline, in wall-clock time. Its will's delay and its expiry count from here."""
    subscriptions: dict[str, HeldSubscription] = field(default_factory=dict)
    at: tuple[int, ...] = ()
    """For each partition, the first offset that the client may not have received."""
    at_epochs: tuple[int, ...] = ()
    """The leader epoch of each offset in `at`. These can differ from `epochs`, because `at` may come from a
    pool's heartbeat. An epoch that is absent or -1 is unknown.
    """
    epochs: tuple[int, ...] = ()
    """For each partition, the leader epoch of the offsets in `subscriptions`, `done` and `sent`. An epoch
    that is absent or -1 is unknown.
    """
    log_id: str = ""
    """The id of the log whose leader epochs those are, stored as `log`. Older gateways leave it out."""
    is_apart: bool = False
    """Whether only `at` says what the client has received. Otherwise the client also has everything below the
    settled offsets in its pool's heartbeat. This matters only while `pool_id` is set.
    """
    done: tuple[tuple[int, int], ...] = ()
    """The partition and offset of each message that was acknowledged while an earlier one was not."""
    sent: tuple[UnacknowledgedMessage, ...] = ()
    """The messages that have to be sent, or sent again, when the client returns."""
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
        """When an offline client's session expires by the calendar, or None if it never does."""
        return None if self.expiry_s == FOREVER_SECONDS else self.away_since_ms + 1000 * self.expiry_s

    def advance(self, settled: Sequence[int], epochs: Sequence[int]) -> None:
        """Move `at` on to a pool's settled offsets. An offset of a later leader epoch counts as further."""
        own = zip_longest(self.at_epochs[: len(self.at)], self.at, fillvalue=-1)
        of_pool = zip_longest(epochs[: len(settled)], settled, fillvalue=-1)
        furthest = [max(pair) for pair in zip_longest(own, of_pool, fillvalue=(-1, 0))]
        self.at_epochs = tuple(epoch for epoch, _ in furthest)
        self.at = tuple(offset for _, offset in furthest)

    def highest_offsets(self) -> dict[int, int]:
        """Return, by partition, an offset above all messages that the session refers to."""
        found = dict(enumerate(self.at))
        ends = [each for held in self.subscriptions.values() for each in enumerate(held.since)]
        ends += [(partition, offset + 1) for partition, offset in self.done]
        ends += [(each.partition, each.offset + 1) for each in self.sent if each.partition >= 0]
        for partition, end in ends:
            found[partition] = max(end, found.get(partition, 0))
        return found

    def without_lost(self, at_ends: Mapping[int, int], ends: Mapping[int, int]) -> StoredSession:
        """Return the session without the offsets of records that the log has lost.

        Both arguments have, by partition, the offset at which a leader epoch ended: `at_ends` for the epochs
        in `at_epochs`, and `ends` for those in `epochs`.
        """
        cut = replace(self)
        for partition, end in at_ends.items():
            cut.at = _at_most(cut.at, partition, end)
        for partition, end in ends.items():
            cut.subscriptions = {
                name: held.cut_from(partition, end) for name, held in cut.subscriptions.items()
            }
            cut.done = tuple(each for each in cut.done if each[0] != partition or each[1] < end)
            kept = [each for each in cut.sent if not each.is_beyond(partition, end)]
            lost = [each for each in cut.sent if each.is_beyond(partition, end)]
            cut.sent = (*kept, *(only_to_release(each.packet_id) for each in lost if each.qos == 2))
        return cut

    def to_bytes(self) -> bytes:
        """Encode the session as JSON, without empty fields."""
        held = [_subscription_to_json(each) for each in self.subscriptions.values()]
        found: dict[str, Any] = {
            "hub": self.pool_id,
            "owner": self.owner,
            "epoch": self.epoch,
            "expiry": self.expiry_s,
            "uptime": self.counts_uptime,
            "away": self.away_since_ms,
            "subscriptions": held,
            "at": self.at,
            "at_epochs": None if self.at_epochs == self.epochs else self.at_epochs,
            "epochs": self.epochs,
            "log": self.log_id,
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
            pool_id=found.get("hub", ""),
            owner=found.get("owner", ""),
            epoch=found.get("epoch", 0),
            expiry_s=found.get("expiry", 0),
            counts_uptime=found.get("uptime", False),
            away_since_ms=found.get("away", 0),
            subscriptions={each.subscription.filter: each for each in held},
            at=tuple(found.get("at", ())),
            at_epochs=tuple(found.get("at_epochs", found.get("epochs", ()))),
            epochs=tuple(found.get("epochs", ())),
            log_id=found.get("log", ""),
            is_apart=found.get("apart", False),
            done=tuple((partition, offset) for partition, offset in found.get("done", ())),
            sent=tuple(UnacknowledgedMessage(*each) for each in found.get("sent", ())),
            received={int(packet_id): name for packet_id, name in found.get("received", {}).items()},
            will=None if will is None else decode_message(b64decode(will)),
            will_delay_s=found.get("will_delay", 0),
        )


def only_to_release(packet_id: int) -> UnacknowledgedMessage:
    """Return an entry that only makes the gateway send a PUBREL, for a message with QoS 2 that cannot be read
    again.

    The PUBREL makes the client forget the packet id. Otherwise the client would take the next message with
    that id for a repetition, and acknowledge it without processing it.
    """
    return UnacknowledgedMessage(packet_id, 2, is_released=True)


def _at_most(offsets: tuple[int, ...], partition: int, end: int) -> tuple[int, ...]:
    return tuple(min(offset, end) if number == partition else offset for number, offset in enumerate(offsets))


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
