"""`millpond queue`: list, describe, change and repair work queues."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from functools import reduce
from typing import TYPE_CHECKING, Any, Final, TypeVar

import click

from millpond._core.admin.queue_settings import QUEUE_SETTINGS, Kind, QueueSettings, Setting
from millpond.cli import leftovers, queue_keys, readers
from millpond.cli.app import CommandGroup
from millpond.cli.hints import here
from millpond.cli.output import counted, print_table, say
from millpond.cli.records import json_of, json_of_headers
from millpond.cli.session import CommonOptions, common, with_client
from millpond.cli.values import MILLISECONDS, TIMES, Seconds, check_not_future, retries_of, time_of
from millpond.errors import InvalidConfig, MillpondError

if TYPE_CHECKING:
    from millpond.admin.activity import QueueFigures
    from millpond.admin.queue_contents import QueueDescription, QueueMessage, QueueWorker
    from millpond.admin.queues import QueueListing
    from millpond.client import Client

STATES: Final = ("ready", "leased", "waiting", "dead")
DESCRIBED_MAX: Final = 50
"""The most queues in a list for which the workers' own settings are fetched."""
DELAYS_SHOWN_MAX: Final = 30
POLL_SECONDS: Final = 3.0
VALUE_CHARACTERS: Final = 60
"""The most characters of a value shown in a table."""

T = TypeVar("T")
Decorator = Callable[[Callable[..., Any]], Callable[..., Any]]


class QueueGroup(CommandGroup):
    """Accepts `ls` for `list`."""

    aliases = {"ls": "list"}  # noqa: RUF012 - as the base class declares it


def _parse_since(
    _context: click.Context, _parameter: click.Parameter, text: str | None
) -> int | datetime | None:
    if text is None:
        return None
    if MILLISECONDS.fullmatch(text):
        return int(text)
    try:
        return time_of(text, datetime.now(UTC))
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


def _parse_keys(
    _context: click.Context, _parameter: click.Parameter, texts: Sequence[str]
) -> list[bytes] | None:
    return [os.fsencode(text) for text in texts] or None


def _combine_options(*options: Decorator) -> Decorator:
    return lambda command: reduce(lambda made, option: option(made), reversed(options), command)


_OF_GROUP: Final = click.option(
    "--group", metavar="GROUP", help="Worker group.  [default: the topic's only group]"
)
_KEYS: Final = click.option(
    "--key",
    "keys",
    multiple=True,
    callback=_parse_keys,
    metavar="KEY",
    help="Only messages with this key. Can be repeated.",
)
_FILTERS: Final = _combine_options(
    click.option("--since", callback=_parse_since, metavar="TIME", help="Only messages newer than TIME."),
    click.option(
        "--reason", metavar="TEXT", help="Only messages whose latest error contains TEXT (case-sensitive)."
    ),
    _KEYS,
)
_ID: Final = click.option(
    "--id", "message_id", metavar="ID", help="Only the message with this ID, such as emails-0-17."
)
_DRY_RUN: Final = click.option(
    "--dry-run", is_flag=True, help="Count the messages without changing anything."
)
_CHANGES: Final = _combine_options(
    _ID,
    click.option("--limit", type=click.IntRange(min=1), metavar="N", help="At most N messages."),
    _DRY_RUN,
)
_READ_AS: Final[Mapping[Kind, Mapping[str, Any]]] = {
    "waits": {"callback": retries_of},
    "seconds": {"type": Seconds(min=0)},
    "count": {"type": int},
    "number": {"type": float},
    "flag": {"default": None},
    "text": {},
}
_HINTS: Final = {
    "retries": " For example, 5,1m,1h; 3x means three retries with the default delays.",
    "webhook_secret": "  [default: generated and printed]",
}


def _option_of(name: str, setting: Setting) -> Decorator:
    flag = name.replace("_", "-")
    read_as = _READ_AS[setting.kind]
    if setting.choices:
        read_as = {"type": click.Choice(setting.choices)}
    return click.option(
        f"--{flag}/--no-{flag}" if setting.kind == "flag" else f"--{flag}",
        metavar=setting.form or None,
        help=setting.meaning + _HINTS.get(name, ""),
        **read_as,
    )


_SETTINGS: Final = _combine_options(*(_option_of(*each) for each in QUEUE_SETTINGS.items()))


@click.group("queue", cls=QueueGroup)
def command() -> None:
    """List, describe, change and repair work queues.

    A queue is a group of workers on a topic. It is created when its first worker connects.

    Examples:
      millpond queue ls
      millpond queue describe emails
      millpond queue redrive emails --since -1h --reason ConnectionRefusedError --dry-run
    """


@command.command("list")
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
        _print_settings(common, settings)
        return
    columns = "BACKLOG OLDEST-SECONDS WAITING DEAD WORKERS".split()
    counts: dict[tuple[str, str], Sequence[object]] = {
        (it.topic, it.group): (readers.backlog_of(it), it.oldest_seconds, it.waiting, it.dead, it.workers)
        for it in measured
    }
    unknown = [None] * len(columns)
    rows = [(*name, *counts.get(name, unknown), _changed_settings(each)) for name, each in settings.items()]
    print_table(("TOPIC", "GROUP", *columns, "SETTINGS"), rows)
    readers.print_failing(measured)


async def _measure(common: CommonOptions, client: Client, topic: str | None) -> list[QueueFigures]:
    """Measure the queues of a topic, or all. JSON output does not need this."""
    if common.as_objects:
        return []
    queues, _ = await readers.measure(client, queues=True)
    return [queue for queue in queues if topic in (None, queue.topic)]


def _changed_settings(settings: QueueSettings) -> str:
    """Return the settings that differ from the defaults, as `name=value`."""
    values = zip(_COLUMNS, _settings_row(settings), _settings_row(QueueSettings()), strict=True)
    changed = [
        f"{name.lower()}={str(value).lower() if isinstance(value, bool) else value}"
        for name, value, default in values
        if value != default
    ]
    return " ".join(changed) or "defaults"


@command.command("describe")
@click.argument("topic")
@_OF_GROUP
@_KEYS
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
            print(_no_queue(client, topic))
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
    rows = [(it.group, queue_keys.blocked_object(vars(key))) for it in queues for key in it.blocked]
    for group, keys in (paused or {}).items():
        named = [each["key"] for its, each in rows if its == group and each["waits_for"] == "resume"]
        rows += [(group, each) for each in map(queue_keys.paused_object, keys) if each["key"] not in named]
    if rows:
        print()
        queue_keys.print_keys(rows)
    for each in queues:
        if paused is None and (each.blocked_keys or each.paused_keys):
            totals = (
                f"{counted(each.blocked_keys, 'blocked key')} and {counted(each.paused_keys, 'paused key')}"
            )
            print(f"\n{each.group} has {totals}.")
            print(f"    list them: millpond queue keys {each.topic} --group {each.group}{here('{b}')}")


def _description_object(queue: QueueDescription) -> dict[str, Any]:
    return queue.as_dict() | {"blocked": [queue_keys.blocked_object(vars(each)) for each in queue.blocked]}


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
    retries = None if member.retries is None else _format_delays(member.retries)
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


def _format_delays(delays: Iterable[float]) -> str:
    texts = [f"{delay:g}" for delay in delays]
    if len(texts) == 1:
        return f"{texts[0]}s"  # as `--retries` needs it
    if len(texts) > DELAYS_SHOWN_MAX:
        return f"{','.join(texts[:3])},… ({len(texts)} in all)"
    return ",".join(texts) or "none"


@command.command("keys")
@click.argument("topic")
@_OF_GROUP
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
    kinds = [(queue_keys.blocked_keys, blocked), (queue_keys.paused_keys, paused)]
    listings = [listing for listing, is_chosen in kinds if is_chosen or not (blocked or paused)]

    async def work(client: Client, group: str) -> list[tuple[str, dict[str, Any]]]:
        found = []
        for listing in listings:
            async for key in listing(client, topic, group):
                found.append((group, key))
                if len(found) == limit:
                    return found
        return found

    keys = _with_queue(common, topic, group, work)
    if common.as_objects:
        for _, key in keys:
            common.print_object(key)
    else:
        queue_keys.print_keys(keys)


@command.command("alter")
@click.argument("topic")
@_OF_GROUP
@_SETTINGS
@click.option(
    "--unset", multiple=True, metavar="SETTING", help="A setting to reset to its default. Can be repeated."
)
@common
def alter(
    common: CommonOptions, topic: str, *, group: str | None, unset: tuple[str, ...], **settings: Any
) -> None:
    """Change a queue's settings without restarting its workers.

    With --group, you can configure a queue before its first worker connects.

    Examples:
      millpond queue alter emails --retries 5,60,3600 --rate 50
      millpond queue alter emails --group mailers --depth 100000 --unset rate
    """
    unset = tuple(key.replace("-", "_") for key in unset)
    if unknown := [key for key in unset if key not in settings]:
        raise click.BadParameter(f"{unknown[0]!r} is not one of {', '.join(settings)}", param_hint="--unset")
    changed = {key: value for key, value in settings.items() if value is not None}
    if twice := [key for key in unset if key in changed]:
        raise click.UsageError(f"{twice[0]} is both given and unset")
    if not changed and not unset:
        raise click.UsageError("give at least one setting, such as --rate 50")

    async def work(client: Client, group: str) -> tuple[QueueListing, str | None]:
        altered = await _change_with_webhook_secret(
            changed, lambda: client.admin.alter_queue(topic, group, **changed, **dict.fromkeys(unset))
        )
        if "retries" in changed:
            with suppress(MillpondError):  # the change has succeeded
                queue = await client.admin.describe_queue(topic, group, timeout=POLL_SECONDS)
                if own := sum(member.retries is not None for member in queue.members):
                    say(f"millpond: overridden by the retries set in {counted(own, 'connected worker')}")
        return altered

    found, secret = _with_queue(common, topic, group, work)
    _print_settings(common, {(found.topic, found.group): found.settings}, secret)


@command.command("defaults")
@click.argument("pattern", required=False)
@_SETTINGS
@click.option("--remove", is_flag=True, help="Remove the defaults for PATTERN.")
@common
def defaults(common: CommonOptions, pattern: str | None, *, remove: bool, **settings: Any) -> None:
    """Show the default settings for new queues, or set them for topics that match PATTERN.

    In PATTERN, * matches any string; the longest matching pattern wins. The settings replace all previous
    defaults for PATTERN. Existing queues do not change.

    Examples:
      millpond queue defaults
      millpond queue defaults 'mail-*' --retries 60,3600 --order key
      millpond queue defaults 'mail-*' --remove
    """
    changed = {key: value for key, value in settings.items() if value is not None}
    if bool(changed) + remove > 1 or (pattern is None) != (not changed and not remove):
        raise click.UsageError("give PATTERN with settings, or with --remove, or nothing to see what is set")

    async def work(client: Client) -> tuple[dict[str, QueueSettings], str | None]:
        secret = None
        if pattern is not None:
            _, secret = await _change_with_webhook_secret(
                changed, lambda: client.admin.set_queue_defaults(pattern, **changed)
            )
        return await client.admin.queue_defaults(), secret

    found, secret = with_client(common, work)
    if common.as_objects:
        for name, each in found.items():
            is_new = name == pattern and secret is not None
            common.print_object(
                {"pattern": name, **each.as_dict(), **({"webhook_secret": secret} if is_new else {})}
            )
        return
    print_table(("PATTERN", *_COLUMNS), [(name, *_settings_row(each)) for name, each in found.items()])
    _print_secret(secret)


@command.command("peek", epilog=TIMES)
@click.argument("topic")
@_OF_GROUP
@click.option(
    "--state",
    type=click.Choice(STATES),
    default="ready",
    show_default=True,
    help="Only messages in this state.",
)
@_FILTERS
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

    messages = _with_queue(common, topic, group, work)
    if common.as_objects:
        for each in messages:
            common.print_object(_message_object(each))
        return
    rows = [
        (each.id, each.state, each.attempts, _value_preview(each.record.value), each.reason)
        for each in messages
    ]
    print_table(("ID", "STATE", "FAILURES", "VALUE", "REASON"), rows)


@command.command("retry", epilog=TIMES)
@click.argument("topic")
@_OF_GROUP
@_FILTERS
@_ID
@_DRY_RUN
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

    _print_count(common, topic, "retried", _with_queue(common, topic, group, work), dry_run=only["dry_run"])


@command.command("replay", epilog=TIMES)
@click.argument("topic")
@_OF_GROUP
@click.option(
    "--since", callback=_parse_since, required=True, metavar="TIME", help="Replay messages sent since TIME."
)
@click.option("--until", callback=_parse_since, metavar="TIME", help="Only messages sent before TIME.")
@_KEYS
@_DRY_RUN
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
    """Redeliver finished messages, including purged messages and dead letters.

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

        return int(_with_queue(common, topic, group, work))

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


@command.command("redrive", epilog=TIMES)
@click.argument("topic")
@_OF_GROUP
@_FILTERS
@_CHANGES
@click.option(
    "--reorder-keys",
    is_flag=True,
    help="In an ordered queue, also redrive dead letters whose originals retention has deleted."
    " They run alongside other messages of their keys.",
)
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

    _print_count(common, topic, "redriven", _with_queue(common, topic, group, work), dry_run=only["dry_run"])


@command.command("purge", epilog=TIMES)
@click.argument("topic")
@_OF_GROUP
@click.option(
    "--state", type=click.Choice(STATES), help="Only messages in this state.  [default: all but dead]"
)
@_FILTERS
@_CHANGES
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

    _with_queue(common, topic, group, work)


@command.command("pause")
@click.argument("topic")
@_OF_GROUP
@_KEYS
@common
def pause(common: CommonOptions, topic: str, group: str | None, keys: list[bytes] | None) -> None:
    """Stop delivering messages to workers until `resume`. Workers finish their current messages.

    --key needs a queue with `--order key`. A key can be paused before it has messages.

    Examples:
      millpond queue pause emails
      millpond queue pause webhooks --key acme
    """

    async def work(client: Client, group: str) -> str:
        await client.admin.pause_queue(topic, group, keys=keys)
        return group

    _print_done(common, topic, _with_queue(common, topic, group, work), "paused", keys)


@command.command("resume")
@click.argument("topic")
@_OF_GROUP
@_KEYS
@common
def resume(common: CommonOptions, topic: str, group: str | None, keys: list[bytes] | None) -> None:
    """Resume message delivery from a paused queue, or for paused keys.

    If a --key is not paused, but held by a failed message with --on-dead pause, that message is skipped;
    `retry` runs it again instead. Without --key, paused keys stay paused.

    Examples:
      millpond queue resume emails
      millpond queue resume webhooks --key acme
    """

    async def work(client: Client, group: str) -> str:
        paused = keys and await client.admin.paused_keys(topic, group, keys=keys, limit=len(keys))
        if skipped := await client.admin.resume_queue(topic, group, keys=keys):
            say(f"millpond: skipped {counted(skipped, 'failed message')}")
        elif keys and not paused:
            say("millpond: no such key was paused; see `millpond queue keys`")
        settings = {each.group: each.settings for each in await client.admin.list_queues(topic)}
        if (left := settings.get(group, QueueSettings())).paused:
            say("millpond: the whole queue is still paused; resume it without --key")
        elif left.paused_keys and not keys:
            say(f"millpond: {counted(left.paused_keys, 'key')} still paused; see `millpond queue keys`")
        return group

    _print_done(common, topic, _with_queue(common, topic, group, work), "resumed", keys)


@command.command("delete")
@click.argument("topic")
@_OF_GROUP
@common
def delete(common: CommonOptions, topic: str, group: str | None) -> None:
    """Delete a queue's settings and progress, but not its topic. Stop its workers first.

    Examples:
      millpond queue delete emails --group mailers
    """

    async def work(client: Client, group: str) -> str:
        await client.admin.delete_queue(topic, group)
        return group

    _print_done(common, topic, _with_queue(common, topic, group, work), "deleted")


# --- helpers ------------------------------------------------------------------------------------------


def _with_queue(
    common: CommonOptions, topic: str, group: str | None, work: Callable[[Client, str], Awaitable[Any]]
) -> Any:
    """Run `work` with a client and `group`, which defaults to the topic's only queue."""

    async def named(client: Client) -> Any:
        if group is not None:
            return await work(client, group)
        groups = [each.group for each in await client.admin.list_queues(topic)]
        if not groups:
            raise click.ClickException(_no_queue(client, topic))
        if len(groups) > 1:
            raise click.ClickException(
                f"{topic} has several queues: add --group {' or --group '.join(groups)}"
            )
        return await work(client, groups[0])

    return with_client(common, named)


def _no_queue(client: Client, topic: str) -> str:
    """Explain why a topic has no queue."""
    from millpond._core.queue_topics import owner_of  # noqa: PLC0415 - `--help` does not need it

    if (owner := owner_of(topic, client.connection.view.topics)) != topic:
        return (
            f"{topic} is part of the queue {owner}; use {owner}, which covers all priorities and dead letters"
        )
    return f"{topic} has no queue: no worker has connected yet"


_COLUMNS: Final = [it.upper().replace("_", "-") for it in {"order": None} | QueueSettings().as_dict()]


def _settings_row(settings: QueueSettings) -> list[object]:
    values = settings.as_dict()
    retries = values["retries"]
    values["retries"] = None if retries is None else _format_delays(retries)
    return [values[name.lower().replace("-", "_")] for name in _COLUMNS]


async def _change_with_webhook_secret(
    changed: dict[str, Any], change: Callable[[], Awaitable[T]]
) -> tuple[T, str | None]:
    """Change settings. If a webhook needs a secret, and none was given, make one and return it, too."""
    from millpond.admin.queues import new_webhook_secret  # noqa: PLC0415 - most commands do without the client

    try:
        return await change(), None
    except InvalidConfig as error:
        if error.key != "webhook_secret" or "webhook_secret" in changed:
            raise
    changed["webhook_secret"] = new_webhook_secret()
    return await change(), changed["webhook_secret"]


def _print_settings(
    common: CommonOptions, queues: Mapping[tuple[str, str], QueueSettings], secret: str | None = None
) -> None:
    """Print the settings of queues. `secret`: a new webhook secret, which is never shown again."""
    if common.as_objects:
        for (topic, group), settings in queues.items():
            more = {} if secret is None else {"webhook_secret": secret}
            common.print_object({"topic": topic, "group": group, **settings.as_dict(), **more})
        return
    print_table(
        ("TOPIC", "GROUP", *_COLUMNS), [(*name, *_settings_row(each)) for name, each in queues.items()]
    )
    _print_secret(secret)


def _print_secret(secret: str | None) -> None:
    if secret is not None:
        print(f"\nThe webhook needs this secret to verify requests. It is not shown again:\n{secret}")


def _print_count(common: CommonOptions, topic: str, what: str, count: int, *, dry_run: bool) -> None:
    if common.as_objects:
        common.print_object({"topic": topic, what: count, "dry_run": dry_run})
    elif dry_run:
        print(f"{counted(count, 'message')} would be {what}")
    else:
        print(f"{what} {counted(count, 'message')}")


def _print_done(
    common: CommonOptions, topic: str, group: str, what: str, keys: list[bytes] | None = None
) -> None:
    if common.as_objects:
        selection = {"keys": list(map(json_of, keys))} if keys else {}
        common.print_object({"topic": topic, "group": group, what: True, **selection})
    else:
        which = f"{counted(len(set(keys)), 'key')} in " if keys else ""
        print(f"{what} {which}queue {group} of {topic}")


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
