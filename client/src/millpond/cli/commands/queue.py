"""`millpond queue`: list, describe, change and repair work queues."""

from __future__ import annotations

import click

from millpond.cli.app import CommandGroup
from millpond.cli.queues import describing, keys, messages, settings, states


class QueueGroup(CommandGroup):
    """Accepts `ls` for `list`."""

    aliases = {"ls": "list"}  # noqa: RUF012 - as the base class declares it


@click.group(
    "queue",
    cls=QueueGroup,
    commands=[
        describing.list_queues,
        describing.describe,
        keys.list_keys,
        settings.alter,
        settings.defaults,
        messages.peek,
        messages.retry,
        messages.skip,
        messages.replay,
        messages.redrive,
        messages.purge,
        states.pause,
        states.resume,
        states.delete,
    ],
)
def command() -> None:
    """List, describe, change and repair work queues.

    A queue is a group of workers on a topic. It is created when its first worker connects.

    Examples:
      millpond queue ls
      millpond queue describe emails
      millpond queue redrive emails --since -1h --reason ConnectionRefusedError --dry-run
    """
