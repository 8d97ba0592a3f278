"""How long a broker may say nothing on a watch of the metadata."""

from __future__ import annotations

from typing import Final

IDLE_MS: Final = 2000
"""How often a broker is asked for an update if nothing changes. Hundreds of clients may watch one broker,
and each message costs it more than a tenth of a millisecond.
"""
SILENCES: Final = 3
"""How many of these updates a broker may miss before the client tries the next address,"""
LATE_SECONDS: Final = 2.0
"""and how late one of them may be."""


def patience_s(idle_s: float) -> float | None:
    """The silence after which a broker is considered hung. `idle_s`: how often it sends; 0 means never."""
    return min(SILENCES * idle_s, idle_s + LATE_SECONDS) if idle_s else None
