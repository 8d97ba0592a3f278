"""Raises a tenant's quota by what its deleted topics use, if a promotion keeps them (rule M4).

In the source they no longer counted, so the tenant may have used their room again.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from typing import Final

from millpond._transport.admin import rights
from millpond._transport.backup.calls import read_metadata
from millpond.client import Client
from millpond.mirror._staging import Staging

_TENANT: Final = "tenant:"


async def make_room(
    standby: Client, staging: Staging, deleted: Collection[str], *, is_dry: bool
) -> list[str]:
    """Raise the quotas, once however often this is called. Returns what to tell operators."""
    if not deleted:
        return []
    connection = standby.connection
    head = staging.head
    if head.source_quotas is None:
        stored = await read_metadata(connection, connection.deadline(None))
        head.source_quotas = {
            quota["subject"]: {limit: int(maximum) for limit, maximum in quota["set"].items()}
            for quota in stored.requests.get("quotas", ())
            if quota["subject"].startswith(_TENANT)
        }
        if not is_dry:
            await staging.save()

    notes = []
    for subject, limits in sorted(head.source_quotas.items()):
        prefix = f"{subject.removeprefix(_TENANT)}."
        used = await _used_by(standby, [name for name in deleted if name.startswith(prefix)])
        raised = {limit: maximum + used[limit] for limit, maximum in sorted(limits.items()) if used[limit]}
        if not raised:
            continue
        if not is_dry:
            await rights.change_quota(connection, subject, connection.deadline(None), limits=raised, unset=[])
        before = " ".join(f"{limit}={limits[limit]}" for limit in raised)
        notes.append(
            f"a promotion raises the quota of {subject} by what its deleted topics use;"
            f" once they are gone: millpond quota set {subject} {before}"
        )
    return notes


async def _used_by(standby: Client, topics: Collection[str]) -> Counter[str]:
    """Return how much these topics use, by the name of the limit."""
    used = Counter[str](topics=len(topics))
    for name in topics:
        partitions = (await standby.admin.describe_topic(name)).partitions
        used["partitions"] += len(partitions)
        used["stored_bytes"] += sum(partition.size_bytes or 0 for partition in partitions)
    return used
