"""`millpond produce` sends records from standard input or a file, in bounded memory."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click
from click.core import ParameterSource

from millpond.cli.app import Command
from millpond.cli.columns import Format
from millpond.cli.hints import described
from millpond.cli.inputs import FORMS, Input, check_name_fits_lines
from millpond.cli.output import say
from millpond.cli.progress import InputBar
from millpond.cli.scheduling import ScheduleCounts, ScheduledSender, Times, scheduling
from millpond.cli.schema_copies import encoded_values
from millpond.cli.sending import BadInput, SendCounts, Sender, stream
from millpond.cli.session import TIMEOUT_SECONDS, CommonOptions, common_with, with_client
from millpond.cli.streams import Source
from millpond.cli.values import Seconds, headers_of, separator_of
from millpond.converter import JsonConverter
from millpond.wire.companions import PRIORITIES, Priority
from millpond.wire.errors import MillpondError, UnknownPartition

if TYPE_CHECKING:
    from millpond import Client
    from millpond.schedules import Scheduled

DELIVERY_SECONDS: Final = 120.0
"""The delivery timeout, as in the SDK. Records survive a cluster that is down for a minute."""
SETTLE_SECONDS: Final = 5.0
"""The seconds to wait for acknowledgements after an interrupt. `docker stop` kills after ten."""


@click.command("produce", cls=Command)
@click.argument("topic")
@click.argument("file", type=click.Path(exists=True, dir_okay=False, allow_dash=True), default="-")
@click.option("--key", metavar="K", help="Key for all records, which sends them to one partition.")
@click.option(
    "--key-separator", metavar="C", help="Separator between key and value on each line; \\t means tab."
)
@click.option(
    "--key-field", metavar="NAME", help="Field or column containing the key, for json-values or csv input."
)
@click.option(
    "--header",
    "headers",
    metavar="NAME=VALUE",
    multiple=True,
    help="Header to add to every record. Can be repeated.",
)
@click.option(
    "--partition", type=click.IntRange(min=0), help="The partition for all records.  [default: chosen by key]"
)
@click.option(
    "--priority",
    type=click.Choice(PRIORITIES),
    help="Priority of the records in work queues.  [default: normal]",
)
@click.option(
    "--ttl",
    type=Seconds(min=0, min_open=True),
    metavar="SECONDS",
    help="Expire records that no worker has handled within this time.  [default: no limit]",
)
@scheduling
@click.option(
    "--acks",
    type=click.Choice(["all", "leader", "none"]),
    default="all",
    show_default=True,
    help="Which replicas must acknowledge a record: all in-sync replicas, the leader, or none.",
)
@click.option(
    "--compression",
    type=click.Choice(["none", "gzip", "lz4", "zstd"]),
    default="none",
    show_default=True,
    help="Compression codec for record batches.",
)
@click.option(
    "--input",
    "form",
    type=click.Choice(FORMS),
    default="lines",
    show_default=True,
    help="Input format; see above.",
)
@click.option("--delimiter", metavar="C", help="Separator between the cells of csv input; \\t means tab.")
@common_with(
    "How many seconds to wait for the cluster, and for a record to be acknowledged."
    f"  [default: {TIMEOUT_SECONDS:g} to connect, {DELIVERY_SECONDS:g} for a record]"
)
def command(
    common: CommonOptions,
    topic: str,
    file: str,
    *,
    key: str | None,
    key_separator: str | None,
    key_field: str | None,
    headers: tuple[str, ...],
    partition: int | None,
    priority: Priority | None,
    ttl: float | None,
    times: Times | None,
    acks: str,
    compression: str,
    form: str,
    delimiter: str | None,
) -> None:
    """Send lines from FILE or standard input to TOPIC.

    --input determines what becomes a record:
      lines        each line of text, with any line endings; sent as UTF-8
      text         as lines, but UTF-16 and UTF-32 need no byte order mark
      bytes        each line as raw bytes, up to its line feed
      json         each JSON object, one per line or in an array, as described below
      json-values  each element of a JSON array, or each line of JSON, as the value
      csv          each row below the header, as a JSON object of strings
      file         the whole input

    With json, each object contains "value" and optionally "key", "headers" and "timestamp", as printed by
    `consume -o json`. Keys and values are strings, {"base64": "…"} for other bytes, or null. Headers are an
    object or [name, value] pairs. "topic", "partition" and "offset" are ignored. If the schema ID in a value
    does not give its "decoded" in this cluster, that is encoded with the topic's schema, or else rejected.

    With csv, the header is the first row that fills every column. A comma, semicolon, tab or pipe needs no
    --delimiter. Cells remain strings, so they do not match Avro numeric types. Repeated headers are
    skipped, and so are titles with an empty row below them. With --delimiter, short rows are padded.

    If the topic validates values against an Avro or Protobuf schema, JSON values are encoded with that
    schema.

    --delay, --at and --cron schedule the records and print their IDs. Use `millpond scheduled` to list or
    cancel them.

    Records with the same key, or sent to one --partition, keep their order. On Ctrl-C or SIGTERM, the command
    stops reading and waits a few seconds for acknowledgements.

    Examples:
      millpond produce orders < orders.txt
      millpond produce orders --key-separator : --header source=import orders.txt
      millpond produce orders --input csv --key-field customer orders.csv
      tail -F app.log | millpond produce logs --compression zstd
      millpond produce emails --priority low --ttl 3600 newsletter.txt
      echo "Still there?" | millpond produce emails --delay 30m
      echo report | millpond produce jobs --cron "0 2 * * *" --timezone Europe/Paris --id nightly
      millpond produce images --input file --key cat.png cat.png
      millpond consume orders -o json | millpond produce copy --input json
    """
    lines = _format_of(form, key, key_separator, key_field, headers)
    if delimiter is not None:
        delimiter = delimiter.replace("\\t", "\t")
        if form != "csv" or len(delimiter) != 1 or delimiter in '" \r\n':
            raise click.UsageError("--delimiter needs --input csv, and one character, but no quote or space")
    if click.get_current_context().get_parameter_source("form") is ParameterSource.DEFAULT:
        check_name_fits_lines(file)
    records = Input(form, delimiter)
    if times is not None and (partition is not None or acks != "all"):
        raise click.UsageError("--partition and --acks cannot be used for scheduled records")
    where = {"partition": partition, "priority": priority, "ttl": ttl}
    options = {"acks": acks, "compression": None if compression == "none" else compression}
    _produce(common, topic, file, records, lines, times=times, where=where, options=options)


def _produce(
    common: CommonOptions,
    topic: str,
    file: str,
    records: Input,
    lines: Format,
    *,
    times: Times | None,
    where: dict[str, Any],
    options: dict[str, Any],
) -> None:
    """Send the whole file. `where` has options of each record, `options` those of the producer."""
    timeout = DELIVERY_SECONDS if common.timeout is None else common.timeout
    tally = SendCounts(options["acks"])
    make: Callable[..., Sender] = Sender
    if times is not None:
        tally = ScheduleCounts(options["acks"])
        make = partial(ScheduledSender, times=times, tell=partial(_print_scheduled, common))
    with _open_input(file) as fd:

        async def work(client: Client) -> None:
            await _check_topic(client, topic, where["partition"])
            encode = partial(encoded_values, JsonConverter(client), topic)
            progress = InputBar(fd)
            making = client.producer(**options, delivery_timeout=timeout)
            async with making as producer, asyncio.TaskGroup() as tasks:
                with progress:
                    sender = make(producer, topic, tasks, tally, **where, place=records.place)
                    try:
                        await stream(Source(fd), records, lines, sender, progress, encode=encode)
                    except asyncio.CancelledError:
                        await sender.settle(SETTLE_SECONDS)
                        raise

        _send_and_report(common, topic, work, tally, records)


def _format_of(
    form: str, key: str | None, key_separator: str | None, key_field: str | None, headers: tuple[str, ...]
) -> Format:
    is_document = form in ("json-values", "csv")
    if key is not None and key_separator is not None:
        raise click.UsageError("--key and --key-separator exclude each other")
    if key_field is not None and (key is not None or not is_document):
        raise click.UsageError("--key-field needs --input json-values or --input csv, and excludes --key")
    if is_document and key_separator is not None:
        raise click.UsageError(f"--input {form} takes keys from --key-field; omit --key-separator")
    if form == "json" and (key is not None or key_separator is not None):
        raise click.UsageError("--input json takes keys from the objects; omit --key and --key-separator")
    if form == "file" and key_separator is not None:
        raise click.UsageError("--input file sends the whole input as the value; set the key with --key")
    return Format(
        json=form == "json",
        is_document=is_document,
        key_field=key_field,
        key=None if key is None else os.fsencode(key),
        separator=None if key_separator is None else separator_of(key_separator),
        headers=tuple(headers_of(headers)),
    )


def _print_scheduled(common: CommonOptions, scheduled: Scheduled) -> None:
    if common.as_objects:
        common.print_object(scheduled.as_dict())
    else:
        print(f"{scheduled.id}  {scheduled.at.isoformat(timespec='seconds')}")


def _send_and_report(
    common: CommonOptions,
    topic: str,
    work: Callable[[Client], Awaitable[None]],
    tally: SendCounts,
    records: Input,
) -> None:
    """Send the records, and always report how many were sent."""
    # ScheduledSender prints each record itself.
    as_objects = common.as_objects and not isinstance(tally, ScheduleCounts)
    try:
        with_client(common, work)
    except (MillpondError, BadInput) as error:
        if as_objects:
            common.print_object(tally.as_dict(topic))
        what = described(error) if isinstance(error, MillpondError) else error.message
        raise click.ClickException(f"{what}; {tally.told()}") from None
    except KeyboardInterrupt:
        if as_objects:
            common.print_object(tally.as_dict(topic))
        if tally.read:
            say(f"millpond: interrupted; {tally.told()}")
        raise
    if as_objects:
        common.print_object(tally.as_dict(topic))
    if records.csv is not None:
        say(f"{tally.told()}; {records.csv.summary}")
    elif not as_objects:
        say(tally.told())


@contextmanager
def _open_input(file: str) -> Iterator[int]:
    # Opened here, where Ctrl-C works, because opening a named pipe waits for its writer.
    if file == "-":
        if sys.stdin is None:
            raise click.ClickException("standard input is closed; name a FILE")
        yield sys.stdin.fileno()
        return
    with Path(file).open("rb", buffering=0) as opened:
        yield opened.fileno()


async def _check_topic(client: Client, topic: str, partition: int | None) -> None:
    """Raise UnknownTopic or UnknownPartition early, before the user has typed a line."""
    found = await client.connection.topic(topic, client.connection.deadline(None))
    if partition is not None and partition >= len(found.partitions):
        raise UnknownPartition(topic=topic, partition=partition, partitions=len(found.partitions))
