"""Rights as plain values, for snapshots of the metadata."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from millpond_broker.core.access.changes import ordered
from millpond_broker.core.access.rules import NO_RIGHTS, Kind, Operation, Rights, Rule


def to_values(rights: Rights) -> dict[str, Any]:
    """Convert rights to plain values, leaving out empty parts."""
    parts: dict[str, Any] = {
        "rules": [list(rule) for rule in rights.rules],
        "members": {party: list(members) for party, members in rights.members.items()},
        "quotas": {subject: dict(quota) for subject, quota in rights.quotas.items()},
    }
    return {name: part for name, part in parts.items() if part}


def from_values(values: Mapping[str, Any]) -> Rights:
    """Convert the result of `to_values` back to rights."""
    if not values:
        return NO_RIGHTS
    return Rights(
        rules=tuple(
            Rule(subject, Operation(operation), Kind(kind), name)
            for subject, operation, kind, name in values.get("rules", ())
        ),
        members=ordered({party: tuple(its) for party, its in values.get("members", {}).items()}),
        quotas=ordered({subject: ordered(its) for subject, its in values.get("quotas", {}).items()}),
    )
