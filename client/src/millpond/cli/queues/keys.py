"""`millpond queue keys`, and the display of blocked and paused keys."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final

import click

from millpond.cli.app import Command
from millpond.cli.output import print_table
from millpond.cli.queues.options import (
    OF_GROUP,
    with_queue,
)
from millpond.cli.records import json_of
from millpond.cli.session import CommonOptions, common

if TYPE_CHECKING:
    from millpond.client import Client
    from millpond.wire.records.record import TopicPartition

PAGE_KEYS: Final = 1000
"""How many keys are requested at a time."""


@click.command("keys", cls=Command)
@click.argument("topic")
@OF_GROUP
@click.option("--blocked", is_flag=True, help="Only blocked keys.")
@click.option("--paused", is_flag=True, help="Only paused keys.")
@click.option("--limit", type=click.IntRange(min=1), metavar="N", help="At most N keys.  [default: all]")
@common
def list_keys(
    common: CommonOptions, topic: str, *, group: str | None, blocked: bool, paused: bool, limit: int | None
) -> None:
    """List the blocked keys of an ordered queue, and then its paused keys.

    A blocked key's first message waits for its `retry`, a `delay` that a worker asked for, a rate or
    concurrency `limit`, or an `operator` after a permanent failure. A paused key waits for `resume`. A key
    that is both is listed twice.

    Examples:
      millpond queue keys webhooks
      millpond queue keys webhooks --paused -o json | jq -r .key
    """
    kinds = [(blocked_keys, blocked), (paused_keys, paused)]
    listings = [listing for listing, is_chosen in kinds if is_chosen or not (blocked or paused)]

    async def work(client: Client, group: str) -> list[tuple[str, dict[str, Any]]]:
        found = []
        for listing in listings:
            async for key in listing(client, topic, group):
                found.append((group, key))
                if len(found) == limit:
                    return found
        return found

    keys = with_queue(common, topic, group, work)
    if common.as_objects:
        for _, key in keys:
            common.print_object(key)
    else:
        print_keys(keys)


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
            after[each.partition] = each.offset + 1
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
