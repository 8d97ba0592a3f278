"""`millpond queue pause`, `resume` and `delete`."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from millpond._core.admin.queue_settings import QueueSettings
from millpond.cli.app import Command
from millpond.cli.output import counted, say
from millpond.cli.queues.options import (
    KEYS,
    OF_GROUP,
    with_queue,
)
from millpond.cli.records import json_of
from millpond.cli.session import CommonOptions, common

if TYPE_CHECKING:
    from millpond.client import Client


@click.command("pause", cls=Command)
@click.argument("topic")
@OF_GROUP
@KEYS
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

    _print_done(common, topic, with_queue(common, topic, group, work), "paused", keys)


@click.command("resume", cls=Command)
@click.argument("topic")
@OF_GROUP
@KEYS
@common
def resume(common: CommonOptions, topic: str, group: str | None, keys: list[bytes] | None) -> None:
    """Resume message delivery from a paused queue, or for paused keys.

    A key that a failed message holds with --on-dead pause needs `retry` or `skip` instead; the exit
    status is then 1. Without --key, paused keys stay paused.

    Examples:
      millpond queue resume emails
      millpond queue resume webhooks --key acme
    """

    async def work(client: Client, group: str) -> str:
        paused = keys and await client.admin.paused_keys(topic, group, keys=keys, limit=len(keys))
        await client.admin.resume_queue(topic, group, keys=keys)
        blocked = (await client.admin.describe_queue(topic, group, keys=keys)).blocked if keys else ()
        if failed := [it.id for it in blocked if it.waits_for == "operator"]:
            raise click.ClickException(
                f"still held by {', '.join(failed)}, since a resume never skips. Retry it, "
                f"or skip it with: millpond queue skip {topic} --group {group} --id {failed[0]}"
            )
        if keys and not paused:
            say("millpond: no such key was paused; see `millpond queue keys`")
        settings = {each.group: each.settings for each in await client.admin.list_queues(topic)}
        if (left := settings.get(group, QueueSettings())).paused:
            say("millpond: the whole queue is still paused; resume it without --key")
        elif left.paused_keys and not keys:
            say(f"millpond: {counted(left.paused_keys, 'key')} still paused; see `millpond queue keys`")
        return group

    _print_done(common, topic, with_queue(common, topic, group, work), "resumed", keys)


@click.command("delete", cls=Command)
@click.argument("topic")
@OF_GROUP
@common
def delete(common: CommonOptions, topic: str, group: str | None) -> None:
    """Delete a queue's settings and progress, but not its topic. Stop its workers first.

    Examples:
      millpond queue delete emails --group mailers
    """

    async def work(client: Client, group: str) -> str:
        await client.admin.delete_queue(topic, group)
        return group

    _print_done(common, topic, with_queue(common, topic, group, work), "deleted")


def _print_done(
    common: CommonOptions, topic: str, group: str, what: str, keys: list[bytes] | None = None
) -> None:
    if common.as_objects:
        selection = {"keys": list(map(json_of, keys))} if keys else {}
        common.print_object({"topic": topic, "group": group, what: True, **selection})
    else:
        which = f"{counted(len(set(keys)), 'key')} in " if keys else ""
        print(f"{what} {which}queue {group} of {topic}")
