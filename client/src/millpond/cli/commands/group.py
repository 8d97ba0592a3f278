"""`millpond group`: run, inspect, repair and delete consumer groups."""

from __future__ import annotations

import shlex
import sys
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from typing import TYPE_CHECKING, Any, Literal

import click

from millpond.cli.app import CommandGroup
from millpond.cli.group_run import run
from millpond.cli.hints import here
from millpond.cli.job_text import time_text
from millpond.cli.output import counted, print_table, printable, say
from millpond.cli.readers import measure
from millpond.cli.session import TIMEOUT_SECONDS, CommonOptions, common, common_with, with_client
from millpond.cli.values import TIMES, check_not_future, position
from millpond.errors import Forbidden, InvalidRequest, MillpondError

if TYPE_CHECKING:
    from millpond.admin.groups import GroupDescription, GroupListing, GroupOffset, HeldUp, _Reset
    from millpond.client import Client

_common_with_wait = common_with(
    "How many seconds to wait for the cluster, and for the members to finish their current calls."
    f"  [default: {TIMEOUT_SECONDS:g}, and until the group removes a member that hangs]"
)


class GroupGroup(CommandGroup):
    """Accepts `ls` for `list`."""

    aliases = {"ls": "list"}  # noqa: RUF012 - as the base class declares it


@click.group("group", cls=GroupGroup)
def command() -> None:
    """Run, inspect, repair and delete consumer groups.

    Examples:
      millpond group ls
      millpond group describe billing
      millpond group skip billing --topic orders --partition 0 --offset 41
      millpond group reset-offsets billing --topic orders --to -1h --dry-run
    """


command.add_command(run)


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
    committed for a minute while its lag grows. Below the table are the records on which members have failed,
    the skipped records, and the open transactions that block the group.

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
    if any(each.is_estimate and each.lag_records for each in found.offsets):
        print("the lag includes records that a compaction or an erase has removed")
    for key in found.offline:
        print(f"{key.topic}-{key.partition} has no leader, so its lag is unknown")
    for each in found.offsets:
        if each.held_up is not None:
            print(f"{each.topic}-{each.partition} is held up {_describe_blocking_transaction(each.held_up)}")
        if each.waits_for is not None:
            parent = f"{each.topic}-{each.waits_for}"
            print(
                f"{each.topic}-{each.partition} waits until the group has committed {parent} up to offset"
                f" {each.waits_until}, where the topic grew"
            )
        _print_failure_and_skips(group, each)
    if found.state == "paused":
        print(printable(here(f"to resume the group: millpond group resume {shlex.quote(group)}{{b}}")))
    if found.members:
        print()
        members = [(it.id[:8], it.host, it.pid, it.address, len(it.partitions)) for it in found.members]
        print_table(("MEMBER", "HOST", "PID", "ADDRESS", "PARTITIONS"), members)


def _print_failure_and_skips(group: str, offset: GroupOffset) -> None:
    from millpond._core.consumer.remedies import skip_command  # noqa: PLC0415 - `--help` does not need it
    from millpond.wire.records.record import TopicPartition  # noqa: PLC0415 - likewise

    key = TopicPartition(offset.topic, offset.partition)
    if (failure := offset.failure) is not None:
        since = time_text(datetime.fromtimestamp(failure.since / 1000, UTC))
        error = ": ".join(filter(None, (failure.error_type, failure.message)))
        print(
            printable(f"{key.topic}-{key.partition} fails at offset {failure.offset} since {since}: {error}")
        )
        where = f"{key.topic} --partition {key.partition} --from {failure.offset} --max-records 1"
        print(printable(f"  to see the record: millpond consume {where}{here('{b}')}"))
        skipping = f"{skip_command(group, key, failure.offset)}{here('{b}')}"
        print(printable(f"  only if the record itself is at fault: {skipping}"))
    if offset.skipped:
        print(f"{key.topic}-{key.partition} skips offsets: {', '.join(map(str, offset.skipped))}")


def _waiting(common: CommonOptions) -> dict[str, Any]:
    """Return the options with which a change waits for the members, and names them."""

    def progress(members: list[str]) -> None:
        say(printable(f"millpond: waiting for the current call of {', '.join(members)}"))

    return {"progress": progress, "timeout": common.timeout}


def _record_options(function: Any) -> Any:
    topic = click.option("--topic", required=True, help="The record's topic.")
    partition = click.option("--partition", required=True, type=click.IntRange(min=0), help="Its partition.")
    offset = click.option("--offset", required=True, type=click.IntRange(min=0), help="Its offset.")
    return topic(partition(offset(function)))


def _print_change(common: CommonOptions, text: str, **fields: object) -> None:
    if common.as_objects:
        common.print_object(fields)
    else:
        print(printable(text.format(**fields)))


async def _offsets_for_notes(client: Client, group: str) -> dict[tuple[str, int], GroupOffset]:
    """Return the group's offsets by topic and partition, or none without permission to see them."""
    try:
        found = await client.admin.describe_group(group, partial=True)
    except Forbidden:
        return {}
    return {(each.topic, each.partition): each for each in found.offsets}


def _is_passed(state: GroupOffset, offset: int) -> bool:
    return state.committed is not None and offset < state.committed


@command.command("skip")
@click.argument("group")
@_record_options
@_common_with_wait
def skip(common: CommonOptions, group: str, *, topic: str, partition: int, offset: int) -> None:
    """Have GROUP leave out one record, now and after any reset.

    No other record is skipped, and the members keep running. `describe` lists the group's skips.

    Examples:
      millpond group skip billing --topic orders --partition 0 --offset 41
    """

    async def work(client: Client) -> dict[tuple[str, int], GroupOffset]:
        before = await _offsets_for_notes(client, group)
        await client.admin.skip_record(group, topic, partition=partition, offset=offset, **_waiting(common))
        return before

    before = with_client(common, work)
    text = "group {group} skips {topic}-{partition} offset {offset}"
    _print_change(common, text, group=group, topic=topic, partition=partition, offset=offset, skipped=True)
    state = before.get((topic, partition))
    if state is None or offset in state.skipped or (state.failure and state.failure.offset == offset):
        return
    failing = [
        f"{it.topic}-{it.partition} offset {it.failure.offset}" for it in before.values() if it.failure
    ]
    if failing:
        say(f"millpond: the group fails at {', '.join(failing)}, not at this record")
    if _is_passed(state, offset):
        say("millpond: the group has already passed this record, so only a replay will leave it out")
    if failing or _is_passed(state, offset):
        record = f"{shlex.quote(group)} --topic {topic} --partition {partition} --offset {offset}"
        say(printable(f"millpond: to undo the skip: millpond group unskip {record}{here('{b}')}"))


@command.command("unskip")
@click.argument("group")
@_record_options
@_common_with_wait
def unskip(common: CommonOptions, group: str, *, topic: str, partition: int, offset: int) -> None:
    """Remove a skip from GROUP. If the group has passed the record, it gets it only after a reset.

    Examples:
      millpond group unskip billing --topic orders --partition 0 --offset 41
    """

    async def work(client: Client) -> dict[tuple[str, int], GroupOffset]:
        before = await _offsets_for_notes(client, group)
        await client.admin.unskip_record(group, topic, partition=partition, offset=offset, **_waiting(common))
        return before

    before = with_client(common, work)
    text = "group {group} does not skip {topic}-{partition} offset {offset}"
    _print_change(common, text, group=group, topic=topic, partition=partition, offset=offset, skipped=False)
    if (state := before.get((topic, partition))) is None:
        return
    if offset not in state.skipped:
        describing = f"millpond group describe {shlex.quote(group)}{here('{b}')}"
        say(printable(f"millpond: there was no such skip; list the skips with: {describing}"))
    elif _is_passed(state, offset):
        where = f"{shlex.quote(group)} --topic {topic} --partition {partition} --to {offset}{here('{b}')}"
        advice = f"to replay it and all later ones: millpond group reset-offsets {where}"
        say(printable(f"millpond: the group may have passed this record; {advice}"))


@command.command("pause")
@click.argument("group")
@_common_with_wait
def pause(common: CommonOptions, group: str) -> None:
    """Stop delivering records to the members of GROUP, which keep running.

    Once the command returns, no member is processing a record.

    Examples:
      millpond group pause billing
    """
    with_client(common, lambda client: client.admin.pause_group(group, **_waiting(common)))
    _print_change(common, "paused group {group}", group=group, paused=True)


@command.command("resume")
@click.argument("group")
@common
def resume(common: CommonOptions, group: str) -> None:
    """Resume GROUP after a pause.

    Examples:
      millpond group resume billing
    """
    with_client(common, lambda client: client.admin.resume_group(group))
    _print_change(common, "resumed group {group}", group=group, paused=False)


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
@click.option("--dry-run", is_flag=True, help="Print the offsets without changing them.")
@click.option("--yes", is_flag=True, help="Skip the interactive confirmation prompt.")
@_common_with_wait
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
    """Reset the offsets of GROUP to replay or skip records.

    Running members finish their current calls, and then continue at the new offsets.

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
                group,
                topic,
                to=to,
                shift=shift,
                partitions=partition or None,
                dry_run=dry_run,
                **_waiting(common),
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
    _print_change(common, "deleted group {group}", group=group, deleted=True)
