"""The webhook for messages that have failed for good: its request body, signature and allowed addresses.

Requests are signed as in Standard Webhooks (https://www.standardwebhooks.com), for which there are libraries
in many languages.

`queues/webhooks.py` decides when to call a webhook, and `queues/web_requests.py` makes the request.
"""

from __future__ import annotations

import base64
import hmac
import json
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address
from typing import Final, NamedTuple

SECRET_PREFIX: Final = "whsec_"  # noqa: S105 - not a secret
TYPE: Final = "queue.messages_died"
REASON_CHARACTERS_MAX: Final = 300

Network = IPv4Network | IPv6Network
_PUBLIC_IPV6: Final = IPv6Network("2000::/3")


class Dead(NamedTuple):
    """A message that has failed for good."""

    id: str
    attempts: int
    reason: str


def is_allowed(address: str, networks: Iterable[Network]) -> bool:
    """Whether a webhook may use this address: a public one, or one in these networks.

    Without this check, anyone who may change a queue could reach everything that a broker can reach.
    """
    found: IPv4Address | IPv6Address = ip_address(address.partition("%")[0])
    if isinstance(found, IPv6Address) and found.ipv4_mapped is not None:
        found = found.ipv4_mapped
    if any(found in network for network in networks):
        return True
    if isinstance(found, IPv6Address) and (found not in _PUBLIC_IPV6 or found.sixtofour is not None):
        return False  # some of these IPv6 ranges lead to private networks
    return found.is_global and not found.is_multicast


def body(topic: str, group: str, dead: Sequence[Dead], count: int, now_ms: int) -> bytes:
    """The request body. `count` is the number of all dead messages; `dead` lists the first ones."""
    at = datetime.fromtimestamp(now_ms / 1000, UTC).isoformat(timespec="milliseconds")
    messages = [each._replace(reason=each.reason[:REASON_CHARACTERS_MAX])._asdict() for each in dead]
    data = {"topic": topic, "group": group, "count": count, "messages": messages}
    told = {"type": TYPE, "timestamp": at.replace("+00:00", "Z"), "data": data}
    return json.dumps(told, separators=(",", ":")).encode()


def secret_bytes(secret: str) -> bytes:
    """Decode the signing key from a webhook secret. Raises ValueError."""
    if not secret.startswith(SECRET_PREFIX):
        raise ValueError(f"does not begin with {SECRET_PREFIX}")
    return base64.b64decode(secret.removeprefix(SECRET_PREFIX), validate=True)


def signature(secret: str, number: str, now_ms: int, told: bytes) -> dict[str, str]:
    """Return the Standard Webhooks headers that sign the body `told`. `number` is the request's id, which
    retries keep.
    """
    at = str(now_ms // 1000)
    signed = hmac.digest(secret_bytes(secret), f"{number}.{at}.".encode() + told, "sha256")
    return {
        "webhook-id": number,
        "webhook-timestamp": at,
        "webhook-signature": f"v1,{base64.b64encode(signed).decode()}",
    }
