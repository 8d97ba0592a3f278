"""`millpond group`: list, describe, reset and delete consumer groups."""

from __future__ import annotations

import sys
from contextlib import suppress
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Any, Literal

import click

from millpond.cli.app import CommandGroup
from millpond.cli.hints import here
from millpond.cli.output import counted, print_table, printable, say
from millpond.cli.readers import measure
from millpond.cli.session import CommonOptions, common, with_client
from millpond.cli.values import TIMES, check_not_future, position
from millpond.errors import InvalidRequest, MillpondError

if TYPE_CHECKING:
    from millpond.admin.groups import GroupDescription, GroupListing, HeldUp, _Reset
    from millpond.client import Client


class GroupGroup(CommandGroup):
    """Accepts `ls` for `list`."""

    aliases = {"ls": "list"}  # noqa: RUF012 - as the base class declares it


@click.group("group", cls=GroupGroup)
def command() -> None:
    """List, describe, reset and delete consumer groups.

    Examples:
      millpond group ls
      millpond group describe billing
      millpond group reset-offsets billing --topic orders --to -1h --dry-run
    """


@command.command("list")
@common
def list_groups(common: CommonOptions) -> None:
    """List consumer groups by name, with their lag. Alias: `ls`.

    Lag values are a few seconds old, and appear as - until first measured. For lag as JSON, use `describe`.

    Examples:
      millpond group list
      millpond group ls -o json | jq -r .group
    """

    async def work(client: Client) -> tuple[list[GroupListing], dict[str, tuple[object, ...]]]:
        groups = await client.admin.list_groups()
        if common.as_objects:
            return groups, {}
        _, measured = await measure(client, groups=True)
        return groups, {each.group: (each.lag_records, each.lag_seconds) for each in measured}

    groups, lags = with_client(common, work)
    if common.as_objects:
        for group in groups:
            common.print_object(group.as_dict())
        return
    rows = [(each.group, *lags.get(each.group, (None, None)), each.state, each.members) for each in groups]
    print_table(("GROUP", "LAG", "LAG-SECONDS", "STATE", "MEMBERS"), rows)


@command.command("describe")
@click.argument("group")
@common
def describe(common: CommonOptions, group: str) -> None:
    """Show the members of GROUP, and its offset and lag in each partition.

    COMMITTED is the offset of the next record the group will read. Lag is shown as the number of unread
    records and the age of the first one in seconds. A member is considered stuck if it is alive but has not
    committed for a minute while its lag grows. Partitions where an open transaction blocks the group are
    listed below the table.

    Examples:
      millpond group describe billing
      millpond group describe billing -o json | jq '[.offsets[].lag_records] | add'
    """

    async def work(client: Client) -> tuple[GroupDescription, list[str]]:
        found = await client.admin.describe_group(group, partial=not common.as_objects)
        if not found.members and not found.offsets:
            with suppress(MillpondError):  # the queues are only a hint
                return found, [it.topic for it in await client.admin.list_queues() if it.group == group]
        return found, []

    found, queue_topics = with_client(common, work)
    for topic in queue_topics:
        say(
            here(
                f"millpond: this group is a work queue; for its workers: millpond queue describe {topic}{{b}}"
            )
        )
    if common.as_objects:
        common.print_object(found.as_dict())
        return
    print(f"{printable(found.group)}: {found.state}, {counted(len(found.members), 'member')}")
    readers = {key: member for member in found.members for key in member.partitions}
    rows: list[tuple[object, ...]] = []
    for each in found.offsets:
        reader = readers.get((each.topic, each.partition))  # type: ignore[call-overload]  # it is equal to a tuple
        who = None if reader is None else f"{reader.client_id} at {reader.address} ({reader.id[:8]})"
        who = f"{who}, stuck" if reader is not None and reader.stuck else who
        lag = each.lag_records, each.lag_seconds
        rows.append((each.topic, each.partition, each.committed, each.log_end, *lag, who))
    print_table("TOPIC PARTITION COMMITTED LOG-END LAG LAG-SECONDS MEMBER".split(), rows)
    for key in found.offline:
        print(f"{key.topic}-{key.partition} has no leader, so its lag is unknown")
    for each in found.offsets:
        if each.held_up is not None:
            print(f"{each.topic}-{each.partition} is held up {_describe_blocking_transaction(each.held_up)}")
    if found.members:
        print()
        members = [(it.id[:8], it.host, it.pid, it.address, len(it.partitions)) for it in found.members]
        print_table(("MEMBER", "HOST", "PID", "ADDRESS", "PARTITIONS"), members)


def _describe_blocking_transaction(held_up: HeldUp) -> str:
    name = held_up.transactional_id
    which = "a transaction" if name is None else f"transaction {name!r}"
    age = "" if held_up.seconds is None else f", open for {held_up.seconds:.1f} s"
    return f"at offset {held_up.offset} by {which}{age}"


@command.command("reset-offsets", epilog=TIMES)
@click.argument("group")
@click.option("--topic", required=True, help="The topic whose offsets are reset.")
@click.option(
    "--partition", type=click.IntRange(min=0), multiple=True, help="Only this partition.  [default: all]"
)
@click.option(
    "--to",
    callback=position("beginning", "end"),
    metavar="beginning|end|OFFSET|TIME",
    help="Position to resume from.",
)
@click.option("--shift", type=int, metavar="N", help="Shift offsets forward by N records, or back with -N.")
@click.option(
    "--dry-run", is_flag=True, help="Print the offsets without changing them. Members may be running."
)
@click.option("--yes", is_flag=True, help="Skip the interactive confirmation prompt.")
@common
def reset_offsets(
    common: CommonOptions,
    group: str,
    *,
    topic: str,
    partition: tuple[int, ...],
    to: int | datetime | Literal["beginning", "end"] | None,
    shift: int | None,
    dry_run: bool,
    yes: bool,
) -> None:
    """Reset the offsets of GROUP to replay or skip records. Stop its members first.

    Prints the old and new offsets. Out-of-range offsets are clamped to the beginning or end of the log.
    Future times are rejected, as are offsets past the end that look like timestamps. In a terminal, the
    command asks for confirmation if the group has only read other topics.

    Examples:
      millpond group reset-offsets billing --topic orders --to beginning
      millpond group reset-offsets billing --topic orders --to -1h --dry-run
      millpond group reset-offsets billing --topic orders --partition 2 --shift -100
    """
    if (to is None) == (shift is None):
        raise click.UsageError("give one of --to and --shift")
    check_not_future(to, "--to", "to skip all records, write --to end")

    async def work(client: Client, *, dry_run: bool) -> tuple[_Reset, list[str]]:
        from millpond._core.queue_topics import related_topics  # noqa: PLC0415 - `--help` does not need it

        try:
            reset = await client.admin._reset(  # noqa: SLF001 - the public call returns only the new offsets
                group, topic, to=to, shift=shift, partitions=partition or None, dry_run=dry_run
            )
        except InvalidRequest:
            if any(queue.group == group for queue in await client.admin.list_queues(topic)):
                advice = "use `millpond queue replay` or `millpond queue purge`"
                raise click.ClickException(
                    f"{group!r} is a work queue, which has no offsets; {advice}"
                ) from None
            raise
        return reset, related_topics(topic, client.connection.view.topics)

    reset, related = with_client(common, partial(work, dry_run=True))
    if reset.topics and topic not in reset.topics:
        say(f"millpond: the group has no offsets in {topic}, only in {', '.join(sorted(reset.topics))}")
        if not (dry_run or yes) and sys.stdin.isatty():
            click.confirm(f"Set offsets in {topic}?", abort=True, err=True)
    if not dry_run:
        reset, related = with_client(common, partial(work, dry_run=False))
    rows = [(*key, reset.old[key], offset) for key, offset in reset.new.items()]
    if common.as_objects:
        for name, number, old, new in rows:
            row: dict[str, Any] = {"group": group, "topic": name, "partition": number, "offset": new}
            common.print_object({**row, "dry_run": dry_run, "old_offset": old})
    else:
        first = 0 if any(name != topic for name, *_ in rows) else 1
        columns = ("TOPIC", "PARTITION", "OFFSET", "OLD-OFFSET", "CHANGE")
        cells = [(name, number, new, old, _describe_move(old, new)) for name, number, old, new in rows]
        print_table(columns[first:], [each[first:] for each in cells])
        if dry_run:
            print("dry run: nothing was changed")
    _print_reset_notes(reset, to, related)


def _describe_move(old: int | None, new: int) -> str | None:
    if old is None or old == new:
        return None
    return f"skips {new - old:,}" if new > old else f"replays {old - new:,}"


def _print_reset_notes(reset: _Reset, to: object, related: list[str]) -> None:
    """Say where a reset differs from what the user may expect."""
    if isinstance(to, int) and (clamped := sum(offset != to for offset in reset.new.values())):
        say(f"millpond: offset {to} is outside {counted(clamped, 'partition')}; using the nearest offset")
    for name in related:
        if name in reset.topics and not any(key.topic == name for key in reset.new):
            say(f"millpond: not reset: {name}, which the group also reads")


@command.command("delete")
@click.argument("group")
@common
def delete(common: CommonOptions, group: str) -> None:
    """Delete GROUP and its offsets. Stop its members first.

    Examples:
      millpond group delete billing
    """

    async def work(client: Client) -> None:
        await client.admin.delete_group(group)

    with_client(common, work)
    if common.as_objects:
        common.print_object({"group": group, "deleted": True})
    else:
        print(f"deleted group {printable(group)}")
