"""Names the topics through which replies come back to requesters.

In a secured cluster each principal has its own. The rules for REPLIES apply to these topics too, except that
they let a principal read only its own.
"""

from __future__ import annotations

import re
from hashlib import sha256
from typing import Final

from millpond.wire.companions import BUILT_IN_TOPICS, REPLIES

OWN_PARTITIONS: Final = 2
"""The partitions of a principal's reply topic. They are few, since a cluster may have many principals."""
SETTINGS: Final = {
    "retention_ms": str(10 * 60_000),
    "segment_bytes": str(16 << 20),
    "flush": "interval",
}
"""Settings of a reply topic. A reply is read at once or never, so it is not worth an fsync."""

_OWN: Final = re.compile(rf"((?:[^.]+\.)?{re.escape(REPLIES)})-[0-9a-f]{{32}}")


def replies_of(principal: str, shared: str = REPLIES) -> str:
    """Return the name of a principal's reply topic. `shared` may have a tenant's prefix."""
    return f"{shared}-{sha256(principal.encode()).hexdigest()[:32]}"


def without_principal(topic: str) -> str:
    """Return REPLIES for a principal's reply topic, with the same tenant. Other names are unchanged."""
    return own[1] if (own := _OWN.fullmatch(topic)) else topic


def is_built_in(topic: str) -> bool:
    """Whether the SDK or a gateway creates this topic for itself."""
    return without_principal(topic) in BUILT_IN_TOPICS
