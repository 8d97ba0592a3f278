"""Where a consumer is, for reads from replicas nearby."""

from __future__ import annotations

import os
from typing import Final

from millpond.wire.errors import InvalidConfig

RACK_VARIABLE: Final = "MILLPOND_RACK"


def rack_of(read_from: str, rack: str | None) -> str:
    """Return the rack to read in; empty: only from leaders."""
    if read_from == "leader":
        return ""
    if read_from != "nearest":
        raise ValueError(f"read_from must be 'leader' or 'nearest', not {read_from!r}")
    rack = rack or os.environ.get(RACK_VARIABLE, "")
    if not rack:
        reason = f"read_from='nearest' needs to know where this client is: rack=…, or {RACK_VARIABLE}"
        raise InvalidConfig(key="rack", reason=reason)
    return rack
