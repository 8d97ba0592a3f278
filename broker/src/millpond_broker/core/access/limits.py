"""The limits of quotas: what a principal or a tenant may use.

A client that exceeds a *rate* is delayed. A request that would exceed any other limit is refused. Topics and
groups belong to a tenant by their names, so limits on what is stored are for tenants; a principal alone has
rates and connections.

`core.access.changes` validates quotas by this table, and `access.quotas` enforces them.
"""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Final, NamedTuple

from millpond_broker.core.access.rules import TENANT

LIMIT_MAX: Final = (1 << 63) - 1
WARNING: Final = 0.8
"""The fraction of a limit at which administrators are warned."""


class Limit(NamedTuple):
    """One kind of quota limit: its unit, whether it is a rate, and who can have it."""

    unit: str
    is_rate: bool = False
    is_for_tenants: bool = True
    """Whether only tenants can have this limit."""


LIMITS: Final[Mapping[str, Limit]] = MappingProxyType(
    {
        "write_rate": Limit("bytes/s", is_rate=True, is_for_tenants=False),
        "read_rate": Limit("bytes/s", is_rate=True, is_for_tenants=False),
        "connections": Limit("connections", is_for_tenants=False),
        "stored_bytes": Limit("bytes"),
        "topics": Limit("topics"),
        "partitions": Limit("partitions"),
        "groups": Limit("groups"),
    }
)
"""The limits, by the names that commands and snapshots use."""


def why_invalid_limit(subject: str, limit: str, value: int) -> str | None:
    """Return why a quota cannot have this limit, or None if it can."""
    if limit not in LIMITS:
        return "there is no such limit"
    if LIMITS[limit].is_for_tenants and not subject.startswith(TENANT):
        return "is a limit of tenants; a principal has rates and connections"
    if not 1 <= value <= LIMIT_MAX:
        return f"{value} is not within 1 to {LIMIT_MAX}"
    return None
