"""`millpond consume` prints the records of a topic on standard output."""

from __future__ import annotations

import asyncio
import math
import os
import sys
from collections.abc import Awaitable, Callable, Sequence
from datetime import datetime
from itertools import zip_longest
from typing import TYPE_CHECKING, Any, Final, Literal

import click

from millpond._core.mistaken_times import time_resembling
from millpond.cli.app import Command
from millpond.cli.output import say
from millpond.cli.records import FIELDS, Decoded, exact_bytes, json_lines, plain_lines, yaml_documents
from millpond.cli.session import TIMEOUT_SECONDS, CommonOptions, common_with, with_client
from millpond.cli.streams import Sink
from millpond.cli.values import TIMES, position

if TYPE_CHECKING:
    from millpond import Client, Consumer, TopicPartition
    from millpond.cli.last_records import Search, Stored

BUFFER_BYTES: Final = 8 << 20
"""The limit for records that are read ahead: enough for a fast reader, and little for a slow one."""
LAST_MAX: Final = 10_000
"""The most records of --last, which are all held in memory."""

Start = int | datetime | Literal["beginning", "end"]
Formatter = Callable[[Any, Decoded, Decoded], bytes]
Until = int | datetime | Literal["end"]


def _parse_fields(
    _context: click.Context, _parameter: click.Parameter, text: str | None
) -> tuple[str, ...] | None:
    if text is None:
        return None
    fields = tuple(text.split(","))
    for field in fields:
        if field not in FIELDS:
            raise click.BadParameter(f"{field!r} is not one of {', '.join(FIELDS)}")
    return fields


@click.command("consume", cls=Command, epilog=TIMES)
@click.argument("topic")
@click.option(
    "--group",
    metavar="GROUP",
    help="Consume as a member of this group, resuming from its offsets.",
)
@click.option(
    "--partition",
    "partitions",
    type=click.IntRange(min=0),
    multiple=True,
    help="Read only this partition, without priority topics. Can be repeated.  [default: all]",
)
@click.option(
    "--from",
    "start",
    callback=position("beginning", "end"),
    default="beginning",
    show_default=True,
    metavar="beginning|end|OFFSET|TIME",
    help="Where to start in each partition.",
)
@click.option(
    "--until",
    callback=position("end"),
    metavar="end|OFFSET|TIME",
    help="Where to stop in each partition (exclusive).",
)
@click.option(
    "--last",
    type=click.IntRange(1, LAST_MAX),
    help="Print the last N records across all partitions, oldest first. With --follow, keep reading.",
)
@click.option("--key", metavar="K", help="Print only records with exactly this key.")
@click.option(
    "--field",
    "json_fields",
    multiple=True,
    metavar="PATH[=VALUE]",
    help="Print only records whose value has this JSON field, such as order.status=failed. Can be repeated.",
)
@click.option("--contains", metavar="TEXT", help="Print only records with TEXT in the key, value or headers.")
@click.option("--max-records", type=click.IntRange(min=0), metavar="N", help="Stop after N records.")
@click.option(
    "--follow/--no-follow",
    default=None,
    help="Wait for new records at the end.  [default: only on a terminal]",
)
@click.option(
    "--print",
    "fields",
    callback=_parse_fields,
    metavar="FIELD,…",
    help=f"Fields to print, separated by tabs: {', '.join(FIELDS)}.  [default: value]",
)
@click.option("--exact", is_flag=True, help="Print values exactly as stored, without adding newlines.")
@click.option(
    "--isolation",
    type=click.Choice(["committed", "uncommitted"]),
    default="committed",
    show_default=True,
    help="With uncommitted, also print records from open and aborted transactions.",
)
@click.option(
    "--on-gap",
    type=click.Choice(["warn", "raise"]),
    help="Skip unread records that were deleted, or fail.  [default: fail, unless they were trimmed]",
)
@common_with(
    f"How many seconds to wait for the cluster.  [default: {TIMEOUT_SECONDS:g}; with --follow: to connect]"
)
def command(
    common: CommonOptions,
    topic: str,
    *,
    group: str | None,
    partitions: tuple[int, ...],
    start: Start,
    until: Until | None,
    last: int | None,
    key: str | None,
    json_fields: tuple[str, ...],
    contains: str | None,
    max_records: int | None,
    follow: bool | None,
    fields: tuple[str, ...] | None,
    exact: bool,
    isolation: str,
    on_gap: str | None,
) -> None:
    """Print records from TOPIC.

    Each value is printed unchanged, followed by a newline. With -o json each record is an object with topic,
    partition, offset, timestamp, key, value and headers, which `millpond produce --input json` can read.
    Bytes that are not UTF-8 are written as {"base64": "…"}. Records within a partition are printed in order.
    Control characters are escaped on a terminal; pipes and files receive raw bytes.

    Avro and Protobuf values are printed as JSON. With -o json, "decoded" holds the JSON and "value" holds the
    bytes. A key with a schema also has "decoded_key".

    --key, --field and --contains search as the console does. --field and --contains ignore case, and look
    into Avro and Protobuf values. A record must match all of them. --last and --max-records count matches.

    With --group, --from applies only to partitions without a committed offset. Offsets of printed records are
    committed every second and on exit.

    Without --follow, the command waits for open transactions and stops after the records that were committed
    when it started. With --follow, it resumes after a cluster outage, unless the outage exceeds --timeout.

    Examples:
      millpond consume orders
      millpond consume orders --last 10
      millpond consume orders --key customer-7 --field status=failed --no-follow
      millpond consume orders --follow --from end
      millpond consume orders --from -1h --print timestamp,key,value
      millpond consume orders --partition 0 --from 1200 --max-records 10 -o json
      millpond consume orders --from 2026-11-21 --until 2026-11-22
      millpond consume images --partition 0 --from 7 --max-records 1 --exact > cat.png
      millpond consume orders -o json | millpond produce copy --input json
      millpond consume orders --group billing --follow
    """
    _check_exclusions(group, partitions, until, follow=follow)
    is_search = key is not None or bool(json_fields) or contains is not None
    if is_search and group is not None:
        raise click.UsageError("--group excludes a search, which would commit records without printing them")
    if last is not None:
        _check_exclusions_of_last(isolation)
        follow = bool(follow)
        start = "end"
    sink = Sink()
    if follow is None:
        follow = sink.interactive and until is None
        if start == "end" and not follow and until is None and group is None:
            say("millpond: there are no records after the end; add --follow to wait for new ones")
    formatter = _exact_formatter(common, fields) if exact else _formatter(common, fields)
    options: dict[str, Any] = {
        "start": start,
        "buffer_bytes": BUFFER_BYTES,
        "trouble_timeout": outage_timeout_s(common, follow=follow),
        "isolation": isolation,
        "stop": until if until is not None else None if follow else "end",
        "partitions": partitions or None,
        "group": group,
        "on_gap": on_gap,
    }

    async def work(client: Client) -> None:
        printed = () if exact else fields or FIELDS
        decodes_keys = common.as_objects and "key" in printed
        lines = _with_decoding(client, formatter, decodes="value" in printed, decodes_keys=decodes_keys)
        search = _search(client, key, json_fields, contains or "") if is_search else None
        if isinstance(until, int) and (time := time_resembling(until)):
            highest = await client.admin.list_offsets(topic, at="end", partitions=partitions or None)
            if until > max(highest.values(), default=0):
                say(f"millpond: {topic} ends before offset {until}; if you mean a time, write --until {time}")
                options["stop"] = "end"  # reads the same records, without a second warning from the SDK
        ends: dict[TopicPartition, int] = {}
        if last is not None:
            ends = await _print_last(client, topic, partitions, last, lines=lines, sink=sink, search=search)
            if not follow:
                return
        async with asyncio.TaskGroup() as tasks:
            watching = tasks.create_task(sink.closed(), name="watching standard output")
            async with client.consumer(topic, **options) as consumer:
                for place, end in ends.items():  # records may have come since the last ones were read
                    await consumer.seek(*place, offset=end)
                await _print_records(consumer, max_records, lines, sink, search, commits=group is not None)
            watching.cancel()

    with_client(common, work)


def _check_exclusions(
    group: str | None, partitions: tuple[int, ...], until: Until | None, *, follow: bool | None
) -> None:
    if group is not None and partitions:
        raise click.UsageError("--group excludes --partition: the group decides who reads what")
    if follow and until is not None:
        raise click.UsageError("--until and --follow exclude each other")


def _check_exclusions_of_last(isolation: str) -> None:
    context = click.get_current_context()
    others = {"group": "--group", "start": "--from", "until": "--until", "max_records": "--max-records"}
    for name, option in others.items():
        if context.get_parameter_source(name) is click.core.ParameterSource.COMMANDLINE:
            raise click.UsageError(f"--last and {option} exclude each other")
    if isolation != "committed":
        raise click.UsageError("--last reads only committed records; leave out --isolation")


def outage_timeout_s(common: CommonOptions, *, follow: bool) -> float:
    """Return how many seconds to wait for a cluster that cannot be reached. With --follow, there is no limit
    by default.
    """
    if common.timeout is not None:
        return common.timeout
    return math.inf if follow else TIMEOUT_SECONDS


def _exact_formatter(common: CommonOptions, fields: Sequence[str] | None) -> Formatter:
    if common.as_objects:
        raise click.UsageError(
            "--exact prints bytes, and -o json and -o yaml print objects: give one of them"
        )
    field = "value" if fields is None else ",".join(fields)
    if field not in ("value", "key"):
        raise click.UsageError("--exact prints only values, or only keys with --print key")
    return lambda batch, _values, _keys: exact_bytes(batch, field)


def _formatter(common: CommonOptions, fields: Sequence[str] | None) -> Formatter:
    if common.as_objects:
        objects = json_lines if common.output == "json" else yaml_documents
        return lambda batch, decoded, keys: objects(batch, fields or FIELDS, decoded, keys)
    return lambda batch, decoded, _keys: plain_lines(batch, fields or ("value",), decoded)


def _with_decoding(
    client: Client, formatter: Formatter, *, decodes: bool, decodes_keys: bool
) -> Callable[[Any], Awaitable[bytes]]:
    from millpond.converter import JsonConverter  # noqa: PLC0415 - the help needs no SDK

    converter = JsonConverter(client)

    async def lines(batch: Any) -> bytes:
        values = await converter.to_json(batch.values) if decodes else ()
        return formatter(batch, values, await converter.to_json(batch.keys) if decodes_keys else ())

    return lines


def _search(client: Client, key: str | None, fields: Sequence[str], text: str) -> Search:
    from millpond.admin.scans import has_field, record_matches  # noqa: PLC0415 - the help needs no SDK
    from millpond.converter import JsonConverter  # noqa: PLC0415 - as above

    converter = JsonConverter(client)
    key_bytes = None if key is None else os.fsencode(key)

    async def search(records: Sequence[Stored]) -> list[Stored]:
        decoded = await converter.to_json([record.value for record in records]) if fields or text else ()
        return [
            record
            for record, its_json in zip_longest(records, decoded)
            if record_matches(record, its_json, key=key_bytes, field="", text=text)
            and all(has_field(field, its_json or record.value) for field in fields)
        ]

    return search


async def _print_last(
    client: Client,
    topic: str,
    partitions: tuple[int, ...],
    count: int,
    *,
    lines: Callable[[Any], Awaitable[bytes]],
    sink: Sink,
    search: Search | None,
) -> dict[TopicPartition, int]:
    """Print the last records, and return the offsets at which the partitions have ended."""
    from millpond.cli.last_records import batch_of, last_records  # noqa: PLC0415 - the help needs no SDK

    ends = await client.admin.list_offsets(topic, at="end", partitions=partitions or None)
    starts = await client.admin.list_offsets(topic, partitions=partitions or None)
    starts = {key: starts.get(key, end) for key, end in ends.items()}  # a partition may be newer than `ends`
    for record in await last_records(client, starts, ends, count, search):
        await sink.write(await lines(batch_of(record)))
    return ends


async def _print_records(
    consumer: Consumer[bytes | None, bytes | None],
    records_max: int | None,
    lines: Callable[[Any], Awaitable[bytes]],
    sink: Sink,
    search: Search | None,
    *,
    commits: bool,
) -> None:
    """Print up to `records_max` records."""
    from millpond.cli.last_records import batch_of  # noqa: PLC0415 - the help needs no SDK

    left = sys.maxsize if records_max is None else records_max
    if not left:
        return
    async for read in consumer.batches():
        batch = read
        if search is not None:
            if not (found := await search(read.records())):
                continue
            batch = batch_of(*found)
        count = min(left, len(batch))
        if count:
            await sink.write(await lines(batch if count == len(batch) else batch.slice(0, count)))
            left -= count
            if commits and count < len(batch):
                # The group continues after the printed records, not after the batch.
                await consumer.seek(batch.topic, batch.partition, offset=batch.offsets[count])
        if not left:
            if commits:
                await consumer.commit()
            return
