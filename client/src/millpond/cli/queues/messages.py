"""The `millpond queue` commands that peek at, retry, skip, replay, redrive and purge messages."""

from __future__ import annotations

import sys
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final

import click

from millpond.cli import leftovers
from millpond.cli.app import Command
from millpond.cli.output import counted, print_table, say
from millpond.cli.queues.options import (
    CHANGES,
    DRY_RUN,
    FILTERS,
    ID,
    KEYS,
    OF_GROUP,
    REORDER_KEYS,
    STATES,
    parse_since,
    with_queue,
)
from millpond.cli.records import json_of, json_of_headers
from millpond.cli.session import CommonOptions, common
from millpond.cli.values import TIMES, check_not_future

if TYPE_CHECKING:
    from millpond.admin.queue_contents import QueueMessage
    from millpond.client import Client

VALUE_CHARACTERS: Final = 60
"""The most characters of a value shown in a table."""


@click.command("peek", cls=Command, epilog=TIMES)
@click.argument("topic")
@OF_GROUP
@click.option(
    "--state",
    type=click.Choice(STATES),
    default="ready",
    show_default=True,
    help="Only messages in this state.",
)
@FILTERS
@click.option(
    "--limit", type=click.IntRange(min=1), default=100, show_default=True, help="At most N messages."
)
@common
def peek(common: CommonOptions, topic: str, *, group: str | None, **only: Any) -> None:
    """Inspect messages in a queue without consuming them.

    Examples:
      millpond queue peek emails
      millpond queue peek emails --state dead --since -1h -o json | jq -r .reason
    """

    async def work(client: Client, group: str) -> list[QueueMessage]:
        found = await client.admin.peek(topic, group, **only)
        for state in () if found or common.as_objects else STATES:
            other: dict[str, Any] = only | {"state": state, "limit": 1}
            if state != only["state"] and await client.admin.peek(topic, group, **other):
                say(f"millpond: some matching messages are {state}; to list them, use --state {state}")
        return found

    messages = with_queue(common, topic, group, work)
    if common.as_objects:
        for each in messages:
            common.print_object(_message_object(each))
        return
    rows = [
        (each.id, each.state, each.attempts, _value_preview(each.record.value), each.reason)
        for each in messages
    ]
    print_table(("ID", "STATE", "FAILURES", "VALUE", "REASON"), rows)


@click.command("retry", cls=Command, epilog=TIMES)
@click.argument("topic")
@OF_GROUP
@FILTERS
@ID
@DRY_RUN
@common
def retry(
    common: CommonOptions, topic: str, *, group: str | None, message_id: str | None, **only: Any
) -> None:
    """Retry waiting messages now, instead of after their delay.

    This also reruns a failed message that holds its key with --on-dead pause. The attempt counts toward the
    retry limit. For dead letters, use `redrive`.

    Examples:
      millpond queue retry emails
      millpond queue retry webhooks --key acme
      millpond queue retry emails --reason ConnectionRefusedError --dry-run
    """

    async def work(client: Client, group: str) -> int:
        return await client.admin.retry_now(topic, group, id=message_id, **only)

    _print_count(common, topic, "retried", with_queue(common, topic, group, work), dry_run=only["dry_run"])


@click.command("replay", cls=Command, epilog=TIMES)
@click.argument("topic")
@OF_GROUP
@click.option(
    "--since", callback=parse_since, required=True, metavar="TIME", help="Replay messages sent since TIME."
)
@click.option("--until", callback=parse_since, metavar="TIME", help="Only messages sent before TIME.")
@KEYS
@REORDER_KEYS
@DRY_RUN
@click.option("--yes", is_flag=True, help="Skip the interactive confirmation prompt.")
@common
def replay(
    common: CommonOptions,
    topic: str,
    *,
    group: str | None,
    since: int | datetime,
    dry_run: bool,
    yes: bool,
    **only: Any,
) -> None:
    """Redeliver finished messages, including purged and dead ones, but not cancelled ones.

    Prints the message count first and, in a terminal, asks for confirmation. Other groups are not affected.
    Task queues cannot be replayed.

    Examples:
      millpond queue replay orders --since -1d --dry-run
      millpond queue replay orders --group ledger --since -1d
      millpond queue replay webhooks --key acme --since -2d --until -1d
    """
    start = since if isinstance(since, datetime) else datetime.fromtimestamp(min(since / 1000, 2**32), UTC)
    check_not_future(start, "--since", "for the last hour, write --since -1h")

    def run(*, dry_run: bool) -> int:
        async def work(client: Client, group: str) -> int:
            count = await client.admin.replay(topic, group, since=since, dry_run=dry_run, **only)
            if dry_run:
                await _print_replay_notes(client, topic, group, start, count, keys=only["keys"])
            return count

        return int(with_queue(common, topic, group, work))

    count = run(dry_run=True)
    preview = f"{counted(count, 'finished message')} to replay, including any that were purged or are dead"
    click.echo(preview, err=common.as_objects)
    if count and not dry_run:
        if sys.stdin.isatty() and not yes:
            click.confirm("Deliver them again?", abort=True, err=True)
        previewed = count
        count = run(dry_run=False)
        if count < previewed:
            say(f"millpond: skipped {counted(previewed - count, 'message')} that can no longer be replayed")
    _print_count(common, topic, "replayed", count, dry_run=dry_run)


async def _print_replay_notes(
    client: Client, topic: str, group: str, since: datetime, count: int, *, keys: list[bytes] | None
) -> None:
    age_s = (datetime.now(UTC) - since).total_seconds()
    for queue in await client.admin.list_queues(topic):
        if queue.group == group and (ttl := queue.settings.ttl) and ttl < age_s:
            say(f"millpond: messages older than the queue's ttl of {ttl:,.10g} s are not replayed")
    described = await client.admin.describe_queue(topic, group)
    unfinished = described.ready + described.leased + described.waiting + count
    if count and described.depth is not None and unfinished >= described.depth:
        say(
            f"millpond: the replay fills the queue: {unfinished:,} unfinished messages, with a depth of"
            f" {described.depth:,}; sends will fail with QueueFull until workers catch up"
        )
    if keys:
        described = await client.admin.describe_queue(topic, group, keys=keys)
    if dead := described.dead:
        say(
            f"millpond: the queue keeps its {counted(dead, 'dead letter')};"
            " a redrive would run replayed ones again"
        )


@click.command("skip", cls=Command)
@click.argument("topic")
@OF_GROUP
@click.option(
    "--id", "message_id", required=True, metavar="ID", help="The message, as `queue keys` lists it."
)
@common
def skip(common: CommonOptions, topic: str, *, group: str | None, message_id: str) -> None:
    """Turn a message that has failed with --on-dead pause into a dead letter, so that its key continues.

    If that message does not hold its key, as after a skip, nothing changes and the count is 0.

    Examples:
      millpond queue skip entries --id entries-0-17
    """

    async def work(client: Client, group: str) -> int:
        return int(await client.admin.skip_message(topic, group, id=message_id))

    count = with_queue(common, topic, group, work)
    if not count and not common.as_objects:
        say(f"millpond: {message_id} does not wait for an operator; see `millpond queue keys {topic}`")
    _print_count(common, topic, "skipped", count, dry_run=False)


@click.command("redrive", cls=Command, epilog=TIMES)
@click.argument("topic")
@OF_GROUP
@FILTERS
@CHANGES
@REORDER_KEYS
@common
def redrive(
    common: CommonOptions, topic: str, *, group: str | None, message_id: str | None, **only: Any
) -> None:
    """Retry some or all dead letters by returning them to the queue.

    In an ordered queue, each message takes its key's turn. Use `retry` for messages still awaiting a retry,
    and `replay` for finished messages.

    Examples:
      millpond queue redrive emails
      millpond queue redrive emails --since -1h --reason ConnectionRefusedError --dry-run
      millpond queue redrive emails --id emails-0-17
    """

    async def work(client: Client, group: str) -> int:
        return await client.admin.redrive(topic, group, id=message_id, **only)

    _print_count(common, topic, "redriven", with_queue(common, topic, group, work), dry_run=only["dry_run"])


@click.command("purge", cls=Command, epilog=TIMES)
@click.argument("topic")
@OF_GROUP
@click.option(
    "--state", type=click.Choice(STATES), help="Only messages in this state.  [default: all but dead]"
)
@FILTERS
@CHANGES
@common
def purge(
    common: CommonOptions, topic: str, *, group: str | None, message_id: str | None, **only: Any
) -> None:
    """Discard messages from a queue without processing them. Other groups still receive them.

    All priorities are purged. The output lists what remains, such as dead letters and scheduled messages, and
    how to remove it.

    Examples:
      millpond queue purge emails --dry-run
      millpond queue purge emails --state dead --reason "no such address"
    """
    dry_run = only.pop("dry_run")
    is_whole = message_id is None and all(value is None for value in only.values())
    purged_states = STATES[:-1] if only["state"] is None else (only["state"],)
    # After a dry run, the counts of those states still include the messages that would be purged.
    states = tuple(state for state in STATES if not (dry_run and state in purged_states))
    selectors = {name: only[name] for name in ("since", "reason", "keys")} | {"id": message_id}

    async def work(client: Client, group: str) -> None:
        count = await client.admin.purge(topic, group, id=message_id, dry_run=dry_run, **only)
        _print_count(common, topic, "purged", count, dry_run=dry_run)
        await leftovers.report(
            leftovers.after_purge(client, topic, group, states, selectors, is_whole=is_whole)
        )

    with_queue(common, topic, group, work)


def _print_count(common: CommonOptions, topic: str, what: str, count: int, *, dry_run: bool) -> None:
    if common.as_objects:
        common.print_object({"topic": topic, what: count, "dry_run": dry_run})
    elif dry_run:
        print(f"{counted(count, 'message')} would be {what}")
    else:
        print(f"{what} {counted(count, 'message')}")


def _value_preview(value: bytes | None) -> str | None:
    if value is None:
        return None
    text = " ".join(value.decode(errors="replace").split())
    return text if len(text) <= VALUE_CHARACTERS else f"{text[: VALUE_CHARACTERS - 1]}…"


def _message_object(message: QueueMessage) -> dict[str, Any]:
    record = message.record
    return {
        "id": message.id,
        "state": message.state,
        "attempts": message.attempts,
        "reason": message.reason,
        "due": message.due,
        "waits_for": message.waits_for,
        "worker": message.worker,
        "topic": record.topic,
        "partition": record.partition,
        "offset": record.offset,
        "timestamp": record.timestamp,
        "key": json_of(record.key),
        "value": json_of(record.value),
        "headers": json_of_headers(record.headers),
    }
