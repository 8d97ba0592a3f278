"""Which rights it takes to be shown a secret, or a text that may quote users' data.

A method's rights (`rpc.rights`) say who gets an answer at all. Some answers go to everybody who may know that
a queue exists, but have parts that not all of those callers may see. `rights_to_see` decides about those
parts, and about stored records.

`rpc.gate` and `access.authorizer` apply the result.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from types import MappingProxyType
from typing import Final

from millpond.wire.mqtt_rights import WEBHOOKS
from millpond_broker.core.access.rules import CLUSTER, Kind, Operation, Resource


class Content(enum.Enum):
    """The kinds of content for which the right to describe their topic or queue is not enough."""

    RECORDS = enum.auto()
    FAILURE_TEXTS = enum.auto()
    """Exceptions often quote the message or the arguments that caused them."""
    WEBHOOK_ADDRESS = enum.auto()
    """The addresses of many services contain a credential."""


OF_SETTINGS: Final[Mapping[str, Content]] = MappingProxyType({"webhook": Content.WEBHOOK_ADDRESS})
"""The kind of content of each queue setting that only some callers may see. The settings in
`queues.settings.SECRETS` are shown to nobody.
"""


def rights_to_see(
    content: Content, topic: Resource = CLUSTER, group: Resource = CLUSTER
) -> tuple[tuple[Operation, Resource], ...]:
    """Return the rights that a caller needs, all of them, to be shown this content of a topic or its queue.

    The defaults for new queues belong to no topic or group, so the rights on the cluster count for them.
    """
    match content:
        case Content.RECORDS if _holds_secrets(topic):
            return ((Operation.ADMINISTER, topic),)
        case Content.RECORDS:
            return ((Operation.VIEW, topic),)
        case Content.FAILURE_TEXTS:
            return (*rights_to_see(Content.RECORDS, topic), (Operation.VIEW, group))
        case Content.WEBHOOK_ADDRESS:
            return ((Operation.ADMINISTER, group),)


def _holds_secrets(topic: Resource) -> bool:
    """Whether this is the topic in which MQTT gateways keep webhooks with their secrets. Each tenant has such
    a topic, under its prefix.
    """
    return topic.kind is Kind.TOPIC and f".{topic.name}".endswith(f".{WEBHOOKS}")
