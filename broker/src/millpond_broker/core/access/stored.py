"""Converts rights to plain values and back, for the snapshots that `core/metadata/access.py` makes."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from millpond_broker.core.access.changes import sorted_read_only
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
        members=sorted_read_only({party: tuple(its) for party, its in values.get("members", {}).items()}),
        quotas=sorted_read_only(
            {subject: sorted_read_only(its) for subject, its in values.get("quotas", {}).items()}
        ),
    )
