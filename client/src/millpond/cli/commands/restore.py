"""`millpond restore`: bring back what `millpond backup` has saved."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

import click

from millpond.cli.app import Command
from millpond.cli.output import counted, print_table, say
from millpond.cli.progress import record_bar
from millpond.cli.session import PATIENT_SECONDS, CommonOptions, patient, with_client
from millpond.wire.errors import UnknownTopic

if TYPE_CHECKING:
    from collections.abc import Sequence

    from millpond.backup import Listed, Restored
    from millpond.client import Client


@click.command("restore", cls=Command)
@click.argument("where", metavar="DIRECTORY|URL")
@click.option(
    "--topic", metavar="NAME", multiple=True, help="Only this topic, with its companions. Can be repeated."
)
@click.option(
    "--snapshot", metavar="ID", help="The snapshot to restore.  [default: the last one with the topics]"
)
@click.option("--list", "is_list", is_flag=True, help="Only list the snapshots. No cluster is needed.")
@click.option(
    "--dry-run", is_flag=True, help="Only check that everything can be read, and report any conflicts."
)
@patient
def command(
    common: CommonOptions,
    where: str,
    *,
    topic: tuple[str, ...],
    snapshot: str | None,
    is_list: bool,
    dry_run: bool,
) -> None:
    """Restore a snapshot that `millpond backup` has made.

    Records get the offsets that they had, so that groups and queues go on where they were. Topics that exist
    are left alone: the command names them and does nothing. Nobody else can use the restored topics before
    everything is there. After an interruption, the same command goes on.

    Scheduled messages whose time has passed are sent at once.

    Examples:
      millpond restore /mnt/backups --list
      millpond restore /mnt/backups --dry-run
      millpond restore s3://backups/cluster --topic orders
    """
    from millpond.backup import list_snapshots, opened, restore  # noqa: PLC0415 - help needs none of it

    async def listed() -> Sequence[Listed]:
        async with opened(where) as store:
            return await list_snapshots(store)

    async def work(client: Client) -> Restored:
        async with opened(where) as store:
            with record_bar() as progress:
                return await restore(
                    client, store, snapshot=snapshot, topics=topic, dry_run=dry_run, progress=progress
                )

    if is_list:
        _print_list(common, asyncio.run(listed()))
        return
    try:
        restored = with_client(common, work, patience=PATIENT_SECONDS)
    except UnknownTopic as error:  # the usual advice is to create it, which would be in the way of a restore
        if error.topic not in topic:
            raise
        which = "no snapshot has" if snapshot is None else f"the snapshot {snapshot} does not have"
        raise click.ClickException(f"{which} the topic {error.topic!r}") from None
    for note in restored.notes:
        say(f"millpond: {note}")
    if common.as_objects:
        common.print_object({"where": where, "dry_run": dry_run, **restored.as_dict()})
        return
    print(
        f"{'checked' if dry_run else 'restored'} {counted(restored.topics, 'topic')} with"
        f" {counted(restored.records, 'record')}, {counted(restored.groups, 'group')},"
        f" {counted(restored.queues, 'queue')}, {counted(restored.scheduled, 'scheduled message')}"
    )


def _print_list(common: CommonOptions, snapshots: Sequence[Listed]) -> None:
    if not common.as_objects:
        print_table(("SNAPSHOT", "TOPICS", "RECORDS"), snapshots)
        return
    for each in snapshots:
        common.print_object(each._asdict())
