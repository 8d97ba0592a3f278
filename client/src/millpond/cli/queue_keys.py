"""Lists and prints the blocked and paused keys of a work queue, for `millpond queue`."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final

from millpond.cli.output import print_table
from millpond.cli.records import json_of

if TYPE_CHECKING:
    from millpond.client import Client
    from millpond.wire.records.record import TopicPartition

PAGE_KEYS: Final = 1000
"""How many keys are requested at a time."""


def blocked_object(fields: dict[str, Any]) -> dict[str, Any]:
    """Return the JSON object for the fields of a `BlockedKey`."""
    names = ("waits_for", "id", "timestamp", "attempts", "reason", "due")
    return {"key": json_of(fields["key"])} | {name: fields[name] for name in names}


def paused_object(key: bytes) -> dict[str, Any]:
    """Return the JSON object for a paused key."""
    return {"key": json_of(key), "waits_for": "resume"}


async def blocked_keys(client: Client, topic: str, group: str) -> AsyncIterator[dict[str, Any]]:
    """Yield the JSON object of each blocked key."""
    after: dict[TopicPartition, int] = {}
    while page := await client.admin.blocked_keys(topic, group, limit=PAGE_KEYS, after=after):
        for each in page:
            after[each.partition] = max(each.offset + 1, after.get(each.partition, 0))
            yield blocked_object(vars(each))


async def paused_keys(client: Client, topic: str, group: str) -> AsyncIterator[dict[str, Any]]:
    """Yield the JSON object of each paused key."""
    after = None
    while page := await client.admin.paused_keys(topic, group, limit=PAGE_KEYS, after=after):
        after = page[-1]
        for key in page:
            yield paused_object(key)


def print_keys(keys: Iterable[tuple[str, dict[str, Any]]]) -> None:
    """Print a table of keys, each given as its group and its JSON object. Keys are not shortened."""
    columns = ("GROUP", "KEY", "WAITS-FOR", "ID", "FAILURES", "NEXT-ATTEMPT", "REASON")
    print_table(columns, [(group, *_row_of(key)) for group, key in keys])


def _row_of(key: dict[str, Any]) -> tuple[object, ...]:
    due = key.get("due") and datetime.fromtimestamp(key["due"] / 1000, UTC).isoformat(timespec="seconds")
    return key["key"], key["waits_for"], key.get("id"), key.get("attempts"), due, key.get("reason") or None
