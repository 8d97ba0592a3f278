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
    without_zone, _, _ = address.partition("%")
    ip: IPv4Address | IPv6Address = ip_address(without_zone)
    if isinstance(ip, IPv6Address) and ip.ipv4_mapped is not None:
        ip = ip.ipv4_mapped
    if any(ip in network for network in networks):
        return True
    if isinstance(ip, IPv6Address):
        may_lead_to_private_network = ip not in _PUBLIC_IPV6 or ip.sixtofour is not None
        if may_lead_to_private_network:
            return False
    return ip.is_global and not ip.is_multicast


def body(topic: str, group: str, dead: Sequence[Dead], count: int, now_ms: int) -> bytes:
    """The request body. `count` is the number of all dead messages; `dead` lists the first ones."""
    timestamp = datetime.fromtimestamp(now_ms / 1000, UTC).isoformat(timespec="milliseconds")
    messages = [message._replace(reason=message.reason[:REASON_CHARACTERS_MAX])._asdict() for message in dead]
    data = {"topic": topic, "group": group, "count": count, "messages": messages}
    payload = {"type": TYPE, "timestamp": timestamp.replace("+00:00", "Z"), "data": data}
    return json.dumps(payload, separators=(",", ":")).encode()


def secret_bytes(secret: str) -> bytes:
    """Decode the signing key from a webhook secret. Raises ValueError."""
    if not secret.startswith(SECRET_PREFIX):
        raise ValueError(f"does not begin with {SECRET_PREFIX}")
    return base64.b64decode(secret.removeprefix(SECRET_PREFIX), validate=True)


def signature(secret: str, request_id: str, now_ms: int, request_body: bytes) -> dict[str, str]:
    """Return the Standard Webhooks headers that sign a request. Its retries keep the `request_id`."""
    timestamp = str(now_ms // 1000)
    signed = hmac.digest(secret_bytes(secret), f"{request_id}.{timestamp}.".encode() + request_body, "sha256")
    return {
        "webhook-id": request_id,
        "webhook-timestamp": timestamp,
        "webhook-signature": f"v1,{base64.b64encode(signed).decode()}",
    }
