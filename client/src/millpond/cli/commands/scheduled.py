"""`millpond scheduled`: list and cancel messages that wait until they are due."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from millpond.cli.app import CommandGroup
from millpond.cli.output import counted, print_table
from millpond.cli.records import json_of
from millpond.cli.session import CommonOptions, common, with_client

if TYPE_CHECKING:
    from millpond.client import Client
    from millpond.schedules import ScheduledMessage


class ScheduledGroup(CommandGroup):
    """Accepts `ls` for `list`."""

    aliases = {"ls": "list"}  # noqa: RUF012 - as the base class declares it


@click.group("scheduled", cls=ScheduledGroup)
def command() -> None:
    """List and cancel scheduled messages.

    To schedule messages, use `millpond produce --delay`, `--at` or `--cron`.

    Examples:
      millpond scheduled list emails
      millpond scheduled cancel emails nightly-report
    """


@command.command("list")
@click.argument("topic")
@click.option(
    "--limit",
    type=click.IntRange(1, 10_000),
    default=100,
    show_default=True,
    help="Maximum number of results.",
)
@common
def list_scheduled(common: CommonOptions, topic: str, *, limit: int) -> None:
    """List scheduled messages for TOPIC, earliest first. Alias: `ls`.

    REASON explains why an overdue message has not been sent.

    Examples:
      millpond scheduled list emails
      millpond scheduled ls emails -o json | jq -r .id
    """

    async def work(client: Client) -> list[ScheduledMessage]:
        return await client.admin.list_scheduled(topic, limit=limit)

    messages = with_client(common, work)
    if common.as_objects:
        for message in messages:
            common.print_object({**message.as_dict(), "key": json_of(message.key)})
        return
    rows = [
        (
            each.id,
            each.at.isoformat(timespec="seconds"),
            None if each.key is None else each.key.decode(errors="backslashreplace"),
            each.size_bytes,
            each.priority,
            f"{each.cron} {each.timezone}".strip(),
            each.version,
            each.reason,
        )
        for each in messages
    ]
    print_table("ID AT KEY BYTES PRIORITY CRON VERSION REASON".split(), rows)


@command.command("cancel")
@click.argument("topic")
@click.argument("id", required=False)
@click.option(
    "--all",
    "everything",
    is_flag=True,
    help="Cancel all scheduled messages for the topic, including recurring ones.",
)
@click.option("--if-version", metavar="VERSION", help="Only this version, as `list` shows it.")
@common
def cancel(
    common: CommonOptions,
    topic: str,
    id: str | None,  # noqa: A002 - the argument's name
    *,
    everything: bool,
    if_version: str | None,
) -> None:
    """Cancel the message with this ID. The exit status is 1 if it was already sent, or does not exist.

    Examples:
      millpond scheduled cancel emails nightly-report
      millpond scheduled cancel emails --all
    """
    if everything == (id is not None):
        raise click.UsageError("give one of ID and --all")
    if if_version is not None and (everything or not if_version):
        raise click.UsageError("--if-version needs an ID, and the version that `list` shows")
    if id is None:
        count = with_client(common, lambda client: client.admin._cancel_scheduled(topic))  # noqa: SLF001 - it is not for programs
        if common.as_objects:
            common.print_object({"topic": topic, "count": count})
        else:
            print(f"cancelled {counted(count, 'scheduled message')}")
        return

    async def work(client: Client) -> bool:
        async with client.producer() as producer:
            return await producer.cancel(topic, id, if_version=if_version)

    is_cancelled = with_client(common, work)
    if common.as_objects:
        common.print_object({"topic": topic, "id": id, "cancelled": is_cancelled})
    elif is_cancelled:
        print(f"cancelled {id}")
    if not is_cancelled:
        fate = "sent" if if_version is None else "sent or replaced"
        raise click.ClickException(f"{topic} has no scheduled message {id!r}, or it has been {fate}")
