"""`millpond restore`: bring back what `millpond backup` has saved."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

import click

from millpond.cli import INCOMPLETE
from millpond.cli.app import Command
from millpond.cli.output import counted, print_table, say
from millpond.cli.progress import RecordBar
from millpond.cli.session import LONG_TIMEOUT_SECONDS, CommonOptions, common_with_long_timeout, with_client
from millpond.wire.errors import UnknownTopic

if TYPE_CHECKING:
    from collections.abc import Sequence

    from millpond.backup import Listed, Restored, RestoredRights
    from millpond.client import Client


@click.command("restore", cls=Command)
@click.argument("where", metavar="DIRECTORY|URL")
@click.option(
    "--topic",
    metavar="NAME",
    multiple=True,
    help="Restore only this topic and its priority and dead-letter topics. Can be repeated.",
)
@click.option(
    "--snapshot", metavar="ID", help="The snapshot to restore.  [default: the latest containing the topics]"
)
@click.option("--as", "as_name", metavar="NAME", help="Restore a single --topic under this name.")
@click.option(
    "--overwrite",
    is_flag=True,
    help="Also replace existing topics that contain messages. Those messages are deleted.",
)
@click.option(
    "--rights",
    is_flag=True,
    help="Only restore users, tokens, issuers, rules and quotas, including any revoked or deleted since"
    " the backup.",
)
@click.option("--list", "is_list", is_flag=True, help="Only list the snapshots. No cluster is needed.")
@click.option(
    "--dry-run", is_flag=True, help="Only check that everything can be read, and report any conflicts."
)
@common_with_long_timeout
def command(
    common: CommonOptions,
    where: str,
    *,
    topic: tuple[str, ...],
    snapshot: str | None,
    as_name: str | None,
    overwrite: bool,
    rights: bool,
    is_list: bool,
    dry_run: bool,
) -> int:
    """Restore a snapshot created by `millpond backup`.

    Records keep their original offsets, so groups and queues resume where they left off. An existing topic is
    replaced if it has never held a message; otherwise the command reports it and changes nothing. Restored
    topics are unavailable to other clients until the restore completes. If the command is interrupted, rerun
    it to resume.

    Overdue scheduled messages are sent immediately. Users, tokens and rules are restored automatically only
    into a new cluster; see --rights. The exit status is 3 if the snapshot is incomplete or was partly
    rejected.

    Examples:
      millpond restore /mnt/backups --list
      millpond restore /mnt/backups --dry-run
      millpond restore s3://backups/cluster --topic orders --as orders-yesterday
      millpond restore /mnt/backups --rights --dry-run
    """
    from millpond.backup import list_snapshots, opened, restore  # noqa: PLC0415 - help needs none of it

    async def listed() -> Sequence[Listed]:
        async with opened(where, timeout=common.timeout or LONG_TIMEOUT_SECONDS) as store:
            return await list_snapshots(store)

    async def work(client: Client) -> Restored:
        async with opened(where, timeout=client.connection.timeout) as store:
            with RecordBar() as progress:
                return await restore(
                    client,
                    store,
                    snapshot=snapshot,
                    topics=topic,
                    as_name=as_name,
                    overwrite=overwrite,
                    dry_run=dry_run,
                    progress=progress,
                )

    if as_name is not None and len({*topic}) != 1:
        raise click.UsageError("--as needs exactly one --topic")
    if (rights and topic) or (is_list and (rights or as_name is not None)):
        raise click.UsageError("--rights, --list and --topic with --as do not go together")
    if overwrite and (rights or is_list):
        raise click.UsageError("--overwrite is for topics, and does not go with --rights or --list")
    if is_list:
        _print_list(common, asyncio.run(listed()))
        return 0
    if rights:
        _restore_rights(common, where, snapshot, dry_run=dry_run)
        return 0
    try:
        restored = with_client(common, work, call_timeout_s=LONG_TIMEOUT_SECONDS)
    except UnknownTopic as error:  # the usual advice, to create the topic, would block a restore
        if error.topic not in topic:
            raise
        which = "no snapshot has" if snapshot is None else f"the snapshot {snapshot} does not have"
        raise click.ClickException(f"{which} the topic {error.topic!r}") from None
    for note in (*restored.notes, *(f"incomplete: {text}" for text in restored.missing)):
        say(f"millpond: {note}")
    _print_restore_result(common, where, restored, dry_run=dry_run)
    return INCOMPLETE if restored.missing else 0


def _restore_rights(common: CommonOptions, where: str, snapshot: str | None, *, dry_run: bool) -> None:
    from millpond.backup import opened, restore_rights  # noqa: PLC0415 - help needs none of it

    async def work(client: Client) -> RestoredRights:
        async with opened(where, timeout=client.connection.timeout) as store:
            return await restore_rights(client, store, snapshot=snapshot, dry_run=dry_run)

    restored = with_client(common, work, call_timeout_s=LONG_TIMEOUT_SECONDS)
    for note in restored.notes:
        say(f"millpond: {note}")
    if common.as_objects:
        common.print_object({"where": where, "dry_run": dry_run, **restored.as_dict()})
        return
    for name in restored.added:
        print(f"{'would restore' if dry_run else 'restored'} {name}")
    if not restored.added:
        print(f"nothing to add from snapshot {restored.id}")


def _print_restore_result(common: CommonOptions, where: str, restored: Restored, *, dry_run: bool) -> None:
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
        rows = [(*each, _snapshot_state(each), each.cluster) for each in snapshots]
        print_table(("SNAPSHOT", "TOPICS", "RECORDS", "STATE", "CLUSTER"), rows)
        return
    for each in snapshots:
        common.print_object({**each._asdict(), "missing": list(each.missing), "cluster": each.cluster})


def _snapshot_state(listed: Listed) -> str:
    return "damaged" if listed.topics is None else "incomplete" if listed.missing else "complete"
