"""`millpond topic`: create, list, describe, alter, move, trim, erase from and delete topics."""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from typing import TYPE_CHECKING, Any, BinaryIO, Final, Literal

import click

from millpond._core.admin.rebalance import Move
from millpond._core.mistaken_times import is_future
from millpond.cli import leftovers, readers
from millpond.cli.app import CommandGroup
from millpond.cli.erasing import ERASE_SECONDS, ErasureProgress, erase_options, print_erasure
from millpond.cli.hints import here
from millpond.cli.inputs import read_text
from millpond.cli.output import counted, print_table, say
from millpond.cli.progress import MoveBar
from millpond.cli.session import CommonOptions, common, with_client
from millpond.cli.tolerance import warn_of_fewer_replicas
from millpond.cli.values import TIMES, Mebibytes, position, settings_of
from millpond.wire.amounts import setting_in_words, without_unit
from millpond.wire.errors import Forbidden, InvalidConfig
from millpond.wire.names import BROKER_ID_MAX, is_reserved_name

if TYPE_CHECKING:
    from millpond._transport.admin.topics import CompactedPartition
    from millpond.admin import PartitionDescription, TopicDescription
    from millpond.client import Client

_DELETING: Final = frozenset(("retention_ms", "retention_bytes", "cleanup_policy"))


class TopicGroup(CommandGroup):
    """Accepts `ls` for `list`."""

    aliases = {"ls": "list"}  # noqa: RUF012 - as the base class declares it


@click.group("topic", cls=TopicGroup)
def command() -> None:
    """Create, list, describe, alter, move, compact, trim and delete topics, and erase keys.

    Examples:
      millpond topic create orders --partitions 6 --config retention_ms=86400000
      millpond topic ls
      millpond topic describe orders -o json
    """


_partitions_max = 100_000
_NUMBER = click.IntRange(min=1, max=_partitions_max)


@command.command("create")
@click.argument("name")
@click.option("--partitions", type=_NUMBER, help="Number of partitions.  [default: 3]")
@click.option(
    "--replicas", type=_NUMBER, help="Replication factor.  [default: one replica per broker, at most 3]"
)
@click.option(
    "--min-insync",
    type=_NUMBER,
    help="Number of replicas that must store a record before it is acknowledged.  [default: a majority]",
)
@click.option("--config", metavar="KEY=VALUE", multiple=True, help="A topic setting. Can be repeated.")
@click.option(
    "--exist-ok",
    is_flag=True,
    help="Accept an existing topic with at least --partitions that has, or once had, the other given values.",
)
@common
def create(
    common: CommonOptions,
    name: str,
    *,
    partitions: int | None,
    replicas: int | None,
    min_insync: int | None,
    config: tuple[str, ...],
    exist_ok: bool,
) -> None:
    """Create the topic NAME.

    Prints the partition and replica counts. Only this command creates topics: producing to or consuming from
    a nonexistent topic is an error.

    Examples:
      millpond topic create orders
      millpond topic create audit --partitions 1 --config retention_ms=-1 --config flush=interval
    """
    settings = settings_of(config)

    async def work(client: Client) -> TopicDescription:
        return await client.admin.create_topic(
            name,
            partitions=partitions,
            replicas=replicas,
            min_insync=min_insync,
            config=settings,
            exist_ok=exist_ok,
        )

    topic = with_client(common, work)
    if common.as_objects:
        common.print_object({**_as_json(topic), "replicas": topic.replicas, "min_insync": topic.min_insync})
        return
    print(f"{'declared' if exist_ok else 'created'} topic {_topic_summary(topic)}")
    for key in settings:
        print(f"  {key} = {topic.config.get(key)}")


def _as_json(topic: TopicDescription) -> dict[str, Any]:
    """Return the description of a topic, with the settings in a fixed order."""
    described = topic.as_dict()
    return {**described, "config": dict(sorted(described["config"].items()))}


def _topic_summary(topic: TopicDescription) -> str:
    return (
        f"{topic.name}: {counted(len(topic.partitions), 'partition')}, {counted(topic.replicas, 'replica')},"
        f" min-insync {topic.min_insync}"
    )


@command.command("list")
@click.option("--internal", is_flag=True, help="Include internal topics, whose names begin with __.")
@common
def list_topics(common: CommonOptions, internal: bool) -> None:
    """List topics by name. Alias: `ls`.

    Examples:
      millpond topic list
      millpond topic ls -o json | jq -r .name
    """

    async def work(client: Client) -> list[TopicDescription]:
        await _warn_of_old_view(client)
        return await client.admin.list_topics(internal=internal)

    topics = with_client(common, work)
    if common.as_objects:
        for topic in topics:
            common.print_object(_as_json(topic))
        return
    rows = [(topic.name, len(topic.partitions), topic.replicas, topic.min_insync) for topic in topics]
    print_table(("NAME", "PARTITIONS", "REPLICAS", "MIN-INSYNC"), rows)


@command.command("describe")
@click.argument("name")
@click.option(
    "--all", "shows_all", is_flag=True, help="On a terminal, also show settings with default values."
)
@common
def describe(common: CommonOptions, name: str, shows_all: bool) -> None:
    """Show the settings, partitions and readers of the topic NAME.

    Shows each partition's leader, replicas, and log start and end offsets. Consumers can read up to the high
    watermark. Offsets that no leader could report appear as -, or null with -o json. Readers are the topic's
    consumer groups and work queues. A group's lag covers all the topics it reads.

    Examples:
      millpond topic describe orders
      millpond topic describe orders -o json | jq '.partitions[].high_watermark'
    """

    async def work(client: Client) -> None:
        await _warn_of_old_view(client)
        topic = await client.admin.describe_topic(name)
        _print_topic(common, topic, hides_defaults=sys.stdout.isatty() and not shows_all)
        is_reachable = all(partition.high_watermark is not None for partition in topic.partitions)
        if is_reachable and not common.as_objects:
            readers.print_readers(name, *await readers.measure(client, queues=True, groups=True))

    with_client(common, work)


async def _warn_of_old_view(client: Client) -> None:
    """If the broker that answers has lost touch with the controller, say how old its view is."""
    from millpond._transport.admin.topics import out_of_touch  # noqa: PLC0415 - `--help` does not load gRPC

    if (found := await out_of_touch(client.connection, client.connection.deadline(None))) is not None:
        age = "broker {} has had no contact with a controller for {:,.0f} s".format(*found)
        say(here(f"millpond: {age}; this is the last known state; see: millpond cluster status{{b}}"))


def _print_topic(common: CommonOptions, topic: TopicDescription, *, hides_defaults: bool = False) -> None:
    if common.as_objects:
        common.print_object(_as_json(topic))
        return
    print(_topic_summary(topic))
    print(f"id: {topic.id}")
    if throttle := max(partition.throttle for partition in topic.partitions):
        print(f"rebalance throttle: {round(throttle / (1 << 20), 4):g} MiB/s")
    settings = [f"{key}={value}" for key, value in sorted(topic.config.items())]
    if hides_defaults:
        from millpond.cli.definitions.planning_topics import DEFAULT_SETTINGS  # noqa: PLC0415 - slow to load

        defaults = {f"{key}={value}" for key, value in DEFAULT_SETTINGS.items()}
        changed = [each for each in settings if each not in defaults]
        settings = [*(changed or ["defaults"]), "(--all shows every setting)"]
    print("config: " + " ".join(settings))
    columns = "PARTITION LEADER EPOCH REPLICAS ISR ELR LOG-START HIGH-WATERMARK LOG-END".split()
    print_table(columns, [tuple(partition.as_dict().values()) for partition in topic.partitions])
    for name, partitions in topic.priority_partitions.items():
        print(f"\n{name}:")
        print_table(columns, [tuple(partition.as_dict().values()) for partition in partitions])


@command.command("delete")
@click.argument("name")
@common
def delete(common: CommonOptions, name: str) -> None:
    """Permanently delete the topic NAME and all its records.

    Its priority topics, dead letters and scheduled messages are deleted with it.

    Examples:
      millpond topic delete orders
    """

    async def work(client: Client) -> tuple[list[str], list[str]]:
        from millpond._core.queue_topics import related_topics  # noqa: PLC0415 - `--help` does not need it

        related = related_topics(name, client.connection.view.topics)
        await client.admin.delete_topic(name)
        left = [each for each in related if each in client.connection.view.topics]
        return [each for each in related if each not in left], left

    deleted, left = with_client(common, work)
    if common.as_objects:
        common.print_object({"name": name, "deleted": True})
    else:
        for each in (name, *deleted):
            print(f"deleted topic {each}")
    for each in left:
        say(here(f"millpond: not deleted: {each}; to delete: millpond topic delete {each}{{b}}"))


@command.command("alter")
@click.argument("name")
@click.option(
    "--partitions",
    type=_NUMBER,
    help="New number of partitions. It can only increase, and a multiple keeps the order of each key.",
)
@click.option(
    "--reorder-keys",
    is_flag=True,
    help="Add partitions or change key_hash even if the order of keyed records cannot be kept.",
)
@click.option("--config", metavar="KEY=VALUE", multiple=True, help="A topic setting. Can be repeated.")
@click.option(
    "--unset", metavar="KEY", multiple=True, help="A setting to reset to its default. Can be repeated."
)
@click.option(
    "--min-insync",
    type=_NUMBER,
    help="Number of replicas that must store a record before it is acknowledged.",
)
@click.option(
    "--replicas",
    type=_NUMBER,
    help="New replication factor. By default, min-insync becomes a majority of it.",
)
@click.option(
    "--throttle",
    type=Mebibytes(0, 1e6, min_open=True),
    metavar="MIB",
    help="With --replicas: copy rate in MiB per second, on top of new writes.",
)
@click.option("--yes", is_flag=True, help="Skip the interactive confirmation prompt.")
@common
def alter(
    common: CommonOptions,
    name: str,
    *,
    partitions: int | None,
    reorder_keys: bool,
    config: tuple[str, ...],
    unset: tuple[str, ...],
    min_insync: int | None,
    replicas: int | None,
    throttle: float | None,
    yes: bool,
) -> None:
    """Change the settings or replication factor of the topic NAME, or add partitions.

    If a new retention or cleanup policy deletes records now, the command prints their number first and, in a
    terminal, asks for confirmation.

    With --replicas, the command waits until the new replicas are in sync, while producers and consumers keep
    running. If it is interrupted, rerun it to finish.

    Examples:
      millpond topic alter orders --config retention_ms=3600000
      millpond topic alter orders --partitions 12 --unset retention_ms
      millpond topic alter orders --min-insync 1
      millpond topic alter orders --replicas 3 --throttle 20
    """
    settings = settings_of(config)
    if both := settings.keys() & set(unset):
        raise click.UsageError(f"{min(both)!r} cannot be both set and unset")
    changes_settings = partitions is not None or bool(settings or unset)
    if not changes_settings and min_insync is None and replicas is None:
        raise click.UsageError(
            "nothing to change: use --partitions, --replicas, --min-insync, --config or --unset"
        )
    if reorder_keys and partitions is None and "key_hash" not in (*settings, *unset):
        raise click.UsageError("--reorder-keys is only for --partitions and key_hash")
    if throttle is not None and replicas is None:
        raise click.UsageError("--throttle is only for --replicas")
    rate = None if throttle is None else round(throttle * (1 << 20))

    async def work(client: Client) -> TopicDescription:
        alter_topic = partial(
            client.admin.alter_topic,
            name,
            partitions=partitions,
            config=settings,
            unset=unset,
            reorder_keys=reorder_keys,
        )
        if replicas is None:
            return await alter_topic(min_insync=min_insync)
        set_replicas = partial(
            client.admin.set_replicas, name, replicas, min_insync=min_insync, throttle=rate
        )
        planned = await set_replicas(dry_run=True)  # rejects bad numbers before anything changes
        if changes_settings:
            await alter_topic()
        warn_of_fewer_replicas(planned, client.connection.view.topics, replicas, min_insync)
        with MoveBar() as bar:
            await set_replicas(on_progress=bar.show)
        return await client.admin.describe_topic(name)

    if _DELETING.intersection((*settings, *unset)):
        warnings = with_client(common, lambda client: _deletions(client, name, settings, unset))
        for warning in warnings:
            say(f"millpond: {warning}")
        if warnings and sys.stdin.isatty() and not yes:
            click.confirm("Change the topic?", abort=True, err=True)
    topic = with_client(common, work)
    if common.as_objects:
        common.print_object(_as_json(topic))
        return
    print(f"altered topic {_topic_summary(topic)}")
    for key in (*settings, *unset):
        print(f"  {key} = {topic.config.get(key)}")


async def _deletions(
    client: Client, name: str, settings: dict[str, str], unset: tuple[str, ...]
) -> list[str]:
    """Describe the records that these changes would delete now."""
    from millpond.gateways import count_deleted  # noqa: PLC0415 - help needs none of it

    defaults = {it.name: it.default for it in await client.admin.topic_settings() if it.name in unset}
    warnings = []
    for key, text in (settings | defaults).items():
        # The change itself rejects a wrong value, and a caller may alter a topic that it cannot describe.
        with suppress(ValueError, InvalidConfig, Forbidden):
            value = without_unit(key, text)
            if key in _DELETING and (count := await count_deleted(client, name, key, value)) != 0:
                records = "records" if count is None else f"up to {counted(count, 'record')}"
                warnings.append(f"{key} of {setting_in_words(key, value)} deletes {records} of {name} now")
    return warnings


def _parse_broker_ids(_context: click.Context, _parameter: click.Parameter, value: str) -> tuple[int, ...]:
    words = [word.strip() for word in value.split(",")]
    if not all(word.isascii() and word.isdecimal() for word in words):
        raise click.BadParameter(
            f"{value!r} is not a list of broker ids; separate them with commas, as in 1,2,3"
        )
    return tuple(map(click.IntRange(max=BROKER_ID_MAX), words))


@command.command("reassign")
@click.argument("name")
@click.option("--partition", type=click.IntRange(min=0), required=True, help="The partition to move.")
@click.option(
    "--replicas",
    callback=_parse_broker_ids,
    metavar="ID[,ID…]",
    required=True,
    help="IDs of the target brokers. The first is the preferred leader.",
)
@click.option("--wait/--no-wait", default=True, show_default=True, help="Wait until the move is complete.")
@common
def reassign(
    common: CommonOptions, name: str, *, partition: int, replicas: tuple[int, ...], wait: bool
) -> None:
    """Move a partition of the topic NAME, in all priorities, to other brokers.

    Producers and consumers are not interrupted. New replicas are added first, and the old ones are removed
    once the new ones are in sync. To cancel a move, reassign the partition to its original replicas.

    Examples:
      millpond topic reassign orders --partition 0 --replicas 2,3,1
      millpond topic reassign orders --partition 4 --replicas 1,2 --no-wait
    """

    async def work(client: Client) -> TopicDescription:
        topic = await client.connection.topic(name, client.connection.deadline(None))
        moves = [
            Move(name, partition, it.target, replicas) for it in topic.partitions if it.partition == partition
        ]
        warn_of_fewer_replicas(moves, {name: topic})
        await client.admin.reassign(name, {partition: replicas}, wait=wait)
        return await client.admin.describe_topic(name)

    _print_topic(common, with_client(common, work))


@command.command("compact")
@click.argument("name")
@click.option("--dry-run", is_flag=True, help="Only show what would be removed.")
@click.option("--partition", type=click.IntRange(min=0), help="Compact only this partition.  [default: all]")
@common
def compact(common: CommonOptions, name: str, *, dry_run: bool, partition: int | None) -> None:
    """Compact the topic NAME now, keeping only the latest record for each key.

    The topic's cleanup_policy must be `compact` or `both`. Compaction runs automatically once half the data
    is new; this command starts it immediately on every replica and waits for completion. Prints each
    partition's size, what was removed, and a warning for each replica that could not be compacted.

    Examples:
      millpond topic compact settings --dry-run
      millpond topic compact settings --partition 0
    """

    async def work(client: Client) -> dict[int, CompactedPartition]:
        return await client.admin.compact_topic(name, dry_run=dry_run, partition=partition)

    results = sorted(with_client(common, work).items())
    if not common.as_objects:
        columns = ("PARTITION", "BYTES", "REMOVABLE-BYTES" if dry_run else "REMOVED-BYTES", "RECORDS")
        print_table(columns, [(number, *result) for number, result in results])
        return
    for number, result in results:
        row = {"topic": name, "partition": number, "dry_run": dry_run, **result._asdict()}
        common.print_object(row)


@command.command("give-up")
@click.argument("name")
@click.option(
    "--partition", type=click.IntRange(min=0), required=True, help="The partition that has stopped."
)
@common
def give_up(common: CommonOptions, name: str, partition: int) -> None:
    """Discard records in the topic NAME that are corrupt on every replica.

    The partition resumes with the remaining records. Prints the lost offsets.

    Examples:
      millpond topic give-up orders --partition 2
    """

    async def work(client: Client) -> list[range]:
        return await client.admin.give_up_damaged(name, partition=partition)

    lost = with_client(common, work)
    if common.as_objects:
        for part in lost:
            common.print_object(
                {"topic": name, "partition": partition, "first_offset": part.start, "next_offset": part.stop}
            )
    elif lost:
        print_table(("FIRST-LOST", "LAST-LOST"), [(part[0], part[-1]) for part in lost])
    else:
        say(f"nothing was given up: no damaged batch has stopped {name}-{partition}")


@command.command("erase")
@click.argument("name")
@click.option("--key", "keys", multiple=True, metavar="KEY", help="A key. Can be repeated.")
@click.option(
    "--keys-from",
    "files",
    multiple=True,
    type=click.File("rb"),
    help="A text file with one key on each line, or - for standard input.",
)
@click.option("--dry-run", is_flag=True, help="Only count what would be erased.")
@erase_options
def erase(
    common: CommonOptions, name: str, *, keys: tuple[str, ...], files: tuple[BinaryIO, ...], dry_run: bool
) -> None:
    """Permanently erase the records of keys from the topic NAME, on every broker's disk.

    This covers priorities, dead letters, scheduled messages and failure reasons. Unfinished messages are
    dropped, and later records are kept. The command names the keys that it has not found. If anything may
    remain, such as on a broker that is down, it says so and fails. It can be interrupted and repeated.

    Examples:
      millpond topic erase events --key ann --dry-run
      millpond topic erase events --key ann --key bob
      millpond topic erase events --keys-from closed-accounts.txt
    """
    lines = [line.encode() for file in files for line in read_text(file).split("\n") if line]
    if not keys and not lines:
        raise click.UsageError("--keys-from has no keys" if files else "give --key or --keys-from")

    async def work(client: Client) -> None:
        erasure = await client.admin.erase(
            name,
            keys=[*map(os.fsencode, keys), *lines],
            dry_run=dry_run,
            progress=ErasureProgress(),
            timeout=ERASE_SECONDS if common.timeout is None else common.timeout,
        )
        print_erasure(common, erasure, dry_run=dry_run)

    with_client(common, work)


@command.command("trim", epilog=TIMES)
@click.argument("name")
@click.option(
    "--before",
    callback=position("end"),
    metavar="OFFSET|TIME",
    required=True,
    help="The first offset or time to keep; `end` removes all currently readable records.",
)
@click.option("--partition", type=click.IntRange(min=0), help="Trim only this partition.  [default: all]")
@click.option("--dry-run", is_flag=True, help="Only show what would be deleted.")
@common
def trim(
    common: CommonOptions,
    name: str,
    *,
    before: int | datetime | Literal["end"],
    partition: int | None,
    dry_run: bool,
) -> None:
    """Permanently delete the oldest records from the topic NAME.

    Prints each partition's new start offset and the number of deleted and remaining offsets. Without
    --partition, a trim to a time or the end covers all priorities. Dead letters and scheduled messages are
    not trimmed. The output lists them, along with any queues that lose unfinished messages.

    Examples:
      millpond topic trim orders --before 1000 --partition 0
      millpond topic trim orders --before -7d --dry-run
      millpond topic trim orders --before 2026-11-21T08:00:00Z
    """
    if is_future(before, datetime.now(UTC)):
        say("millpond: --before is in the future, so it covers even the newest records")

    async def work(client: Client) -> None:
        old = await client.admin.describe_topic(name)
        deadline = client.connection.deadline(None)
        plan = await client.admin._plan_trim(name, before, partition, deadline, dry_run=dry_run)  # noqa: SLF001 - the public call has no preview
        starts = {topic.name: offsets for topic, offsets in plan}
        unfinished = await leftovers.unfinished_before(client, name, starts)
        if not dry_run:
            starts = await client.admin._trim(plan, client.connection.deadline(None))  # noqa: SLF001 - likewise
        for topic, offsets in starts.items():
            if topic != name and not common.as_objects:
                print(f"\n{topic}:")
            logs = old.partitions if topic == name else old.priority_partitions.get(topic, ())
            _print_trim(common, topic, logs, offsets, dry_run=dry_run)
        if dry_run and not common.as_objects:
            print("dry run: nothing was changed")
        for messages in unfinished:
            say(f"millpond: {'would delete' if dry_run else 'deleted'} {messages}")
        if not is_reserved_name(name):
            await leftovers.report(leftovers.after_trim(client, name, before, partition, dry_run=dry_run))

    with_client(common, work)


def _print_trim(
    common: CommonOptions,
    topic: str,
    old: tuple[PartitionDescription, ...],
    log_starts: dict[int, int],
    *,
    dry_run: bool,
) -> None:
    logs = dict(enumerate(old))
    rows = []
    for number in sorted(log_starts):
        start = log_starts[number]
        log = logs.get(number)
        deleted = remaining = None
        if log is not None and log.log_start is not None and log.high_watermark is not None:
            start = max(start, log.log_start)
            deleted, remaining = start - log.log_start, max(0, log.high_watermark - start)
        rows.append({"partition": number, "log_start": start, "deleted": deleted, "remaining": remaining})
    if not common.as_objects:
        print_table(("PARTITION", "LOG-START", "DELETED", "REMAINING"), [list(row.values()) for row in rows])
        return
    for row in rows:
        common.print_object({"topic": topic, **row, "dry_run": dry_run})
