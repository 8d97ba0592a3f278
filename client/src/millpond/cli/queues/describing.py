"""`millpond queue list` and `describe`."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

import click

from millpond._core.admin.queue_settings import QueueSettings
from millpond.cli import readers
from millpond.cli.app import Command
from millpond.cli.hints import here
from millpond.cli.output import counted, print_table
from millpond.cli.queues.keys import blocked_object, paused_object, print_keys
from millpond.cli.queues.options import (
    KEYS,
    OF_GROUP,
    no_queue,
)
from millpond.cli.queues.settings import POLL_SECONDS, changed_settings, format_delays, print_settings
from millpond.cli.session import CommonOptions, common, with_client

if TYPE_CHECKING:
    from millpond.admin.activity import QueueFigures
    from millpond.admin.queue_contents import QueueDescription, QueueWorker
    from millpond.admin.queues import QueueListing
    from millpond.client import Client

DESCRIBED_MAX: Final = 50
"""The most queues in a list for which the workers' own settings are fetched."""


@click.command("list", cls=Command)
@click.argument("topic", required=False)
@common
def list_queues(common: CommonOptions, topic: str | None) -> None:
    """List queues for TOPIC or all topics, with their backlog and settings. Alias: `ls`.

    BACKLOG counts unfinished messages, including those WAITING for a retry. For counts as JSON, use
    `describe`.

    Examples:
      millpond queue list
      millpond queue ls -o json | jq -r 'select(.paused) | .topic'
    """

    async def work(client: Client) -> tuple[list[QueueListing], list[Any], list[QueueFigures]]:
        found = await client.admin.list_queues(topic)
        to_describe = [] if common.as_objects else found[:DESCRIBED_MAX]
        asked = (
            client.admin.describe_queue(each.topic, each.group, timeout=POLL_SECONDS) for each in to_describe
        )
        described = await asyncio.gather(*asked, return_exceptions=True)
        return found, described, await _measure(common, client, topic)

    found, described, measured = with_client(common, work)
    settings = {(each.topic, each.group): each.settings for each in found}
    for each in described:
        if not isinstance(each, BaseException):  # an unreachable broker hides only the workers' own settings
            name = each.topic, each.group
            settings[name] = _with_worker_overrides(settings[name], each.members)
    if common.as_objects:
        print_settings(common, settings)
        return
    columns = "BACKLOG OLDEST-SECONDS WAITING DEAD WORKERS".split()
    counts: dict[tuple[str, str], Sequence[object]] = {
        (it.topic, it.group): (readers.backlog_of(it), it.oldest_seconds, it.waiting, it.dead, it.workers)
        for it in measured
    }
    unknown = [None] * len(columns)
    rows = [(*name, *counts.get(name, unknown), changed_settings(each)) for name, each in settings.items()]
    print_table(("TOPIC", "GROUP", *columns, "SETTINGS"), rows)
    readers.print_failing(measured)


async def _measure(common: CommonOptions, client: Client, topic: str | None) -> list[QueueFigures]:
    """Measure the queues of a topic, or all. JSON output does not need this."""
    if common.as_objects:
        return []
    queues, _ = await readers.measure(client, queues=True)
    return [queue for queue in queues if topic in (None, queue.topic)]


@click.command("describe", cls=Command)
@click.argument("topic")
@OF_GROUP
@KEYS
@common
def describe(common: CommonOptions, topic: str, group: str | None, keys: list[bytes] | None) -> None:
    """Show message counts, workers and the longest-blocked keys for the queues on TOPIC.

    Messages are ready for delivery, leased to workers, or waiting for a retry. Dead letters have failed
    permanently; use `redrive` to redeliver them. Until the queue's filter has checked every message, the
    counts are marked as not final, and the JSON field `unjudged` is greater than 0. `keys` lists all blocked
    and paused keys.

    Examples:
      millpond queue describe emails
      millpond queue describe webhooks --key acme
      millpond queue describe emails --group mailers -o json | jq .oldest_seconds
    """
    paused_keys: dict[str, list[bytes]] = {}

    async def work(client: Client) -> tuple[list[QueueDescription], list[QueueFigures]]:
        groups = [group] if group else [each.group for each in await client.admin.list_queues(topic)]
        if not groups and not common.as_objects:
            print(no_queue(client, topic))
        described = [await client.admin.describe_queue(topic, each, keys=keys) for each in groups]
        for each in described:
            if keys and each.order == "key" and not common.as_objects:
                paused_keys[each.group] = await client.admin.paused_keys(topic, each.group, keys=keys)
        return described, [each for each in await _measure(common, client, topic) if each.group in groups]

    found, measured = with_client(common, work)
    if common.as_objects:
        for each in found:
            common.print_object(_description_object(each))
        return
    if not found:
        return
    columns = "GROUP READY LEASED WAITING DEAD EXPIRED OLDEST-SECONDS WORKERS PAUSED".split()
    if keys:  # expired messages are not counted by key
        columns.remove("EXPIRED")
    if any(each.order != "none" for each in found):
        columns.append("ORDER")
    print_table(
        columns, [[each.as_dict()[name.lower().replace("-", "_")] for name in columns] for each in found]
    )
    workers = [(each.group, *_worker_row(member)) for each in found for member in each.members]
    if workers:
        print()
        columns = "GROUP WORKER ADDRESS CONCURRENCY LEASED ORDER RETRIES RATE FAIR".split()
        print_table(columns, workers)
    for each in found:
        if each.unjudged:
            print(
                f"\nThe counts of {each.group} are not final: its filter has yet to check "
                f"{counted(each.unjudged, 'message')}."
            )
        unsettled = each.ready - each.unjudged + each.leased + each.waiting
        if each.depth is not None and unsettled >= each.depth:
            print(f"\n{each.group} is full, and refuses new messages: its depth is {each.depth:,}.")
        if each.full:
            print(
                f"\nNothing new begins in {counted(each.full, 'partition')} of {each.group}: 10,000 messages "
                "are with workers there."
            )
    reasons = [(each.group, count, reason) for each in found for reason, count in each.reasons.items()]
    if reasons:
        print()
        print_table(("GROUP", "FAILURES", "REASON"), reasons)
    _print_keys_of(found, paused_keys if keys else None)
    readers.print_failing(measured)


def _print_keys_of(queues: Sequence[QueueDescription], paused: Mapping[str, list[bytes]] | None) -> None:
    """Print the blocked keys of these queues, and their totals. If keys were selected, `paused` has those
    that are paused, by group.
    """
    rows = [(it.group, blocked_object(vars(key))) for it in queues for key in it.blocked]
    for group, keys in (paused or {}).items():
        named = [each["key"] for its, each in rows if its == group and each["waits_for"] == "resume"]
        rows += [(group, each) for each in map(paused_object, keys) if each["key"] not in named]
    if rows:
        print()
        print_keys(rows)
    for each in queues:
        if paused is None and (each.blocked_keys or each.paused_keys):
            totals = (
                f"{counted(each.blocked_keys, 'blocked key')} and {counted(each.paused_keys, 'paused key')}"
            )
            print(f"\n{each.group} has {totals}.")
            print(f"    list them: millpond queue keys {each.topic} --group {each.group}{here('{b}')}")


def _description_object(queue: QueueDescription) -> dict[str, Any]:
    return queue.as_dict() | {"blocked": [blocked_object(vars(each)) for each in queue.blocked]}


def _with_worker_overrides(settings: QueueSettings, members: Sequence[QueueWorker]) -> QueueSettings:
    """Return the settings in effect: the queue's, overridden by those on which all its workers agree."""
    changed: dict[str, Any] = {}
    for name in ("order", "retries", "rate", *(() if settings.fair else ("fair",))):
        brought = {getattr(member, name) for member in members}
        if len(brought) == 1 and (value := brought.pop()) is not None:
            changed[name] = value
    return replace(settings, **changed)


def _worker_row(member: Any) -> tuple[object, ...]:
    who = f"{member.process or member.client_id or 'worker'} ({member.id[:8]})"
    retries = None if member.retries is None else format_delays(member.retries)
    return (
        who,
        member.address,
        member.concurrency,
        member.leased,
        member.order,
        retries,
        member.rate,
        member.fair,
    )
