"""Options that several `millpond queue` commands share, and the choice of the queue."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Sequence
from datetime import UTC, datetime
from functools import reduce
from typing import TYPE_CHECKING, Any, Final

import click

from millpond.cli.session import CommonOptions, with_client
from millpond.cli.values import MILLISECONDS, time_of

if TYPE_CHECKING:
    from millpond.client import Client

STATES: Final = ("ready", "leased", "waiting", "dead")

Decorator = Callable[[Callable[..., Any]], Callable[..., Any]]


def parse_since(
    _context: click.Context, _parameter: click.Parameter, text: str | None
) -> int | datetime | None:
    """Parse the value of an option for a point in time."""
    if text is None:
        return None
    if MILLISECONDS.fullmatch(text):
        return int(text)
    try:
        return time_of(text, datetime.now(UTC))
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


def _parse_keys(
    _context: click.Context, _parameter: click.Parameter, texts: Sequence[str]
) -> list[bytes] | None:
    return [os.fsencode(text) for text in texts] or None


def combine_options(*options: Decorator) -> Decorator:
    """Return one decorator that adds these options, in this order."""
    return lambda command: reduce(lambda made, option: option(made), reversed(options), command)


OF_GROUP: Final = click.option(
    "--group", metavar="GROUP", help="Worker group.  [default: the topic's only group]"
)
KEYS: Final = click.option(
    "--key",
    "keys",
    multiple=True,
    callback=_parse_keys,
    metavar="KEY",
    help="Only messages with this key. Can be repeated.",
)
FILTERS: Final = combine_options(
    click.option("--since", callback=parse_since, metavar="TIME", help="Only messages newer than TIME."),
    click.option(
        "--reason", metavar="TEXT", help="Only messages whose latest error contains TEXT (case-sensitive)."
    ),
    KEYS,
)
ID: Final = click.option(
    "--id", "message_id", metavar="ID", help="Only the message with this ID, such as emails-0-17."
)
DRY_RUN: Final = click.option("--dry-run", is_flag=True, help="Count the messages without changing anything.")
REORDER_KEYS: Final = click.option(
    "--reorder-keys",
    is_flag=True,
    help="In an ordered queue, do not wait for the key of a message whose original was deleted, or whose"
    " key has moved to an added partition.",
)
CHANGES: Final = combine_options(
    ID,
    click.option("--limit", type=click.IntRange(min=1), metavar="N", help="At most N messages."),
    DRY_RUN,
)


def with_queue(
    common: CommonOptions, topic: str, group: str | None, work: Callable[[Client, str], Awaitable[Any]]
) -> Any:
    """Run `work` with a client and `group`, which defaults to the topic's only queue."""

    async def named(client: Client) -> Any:
        if group is not None:
            return await work(client, group)
        groups = [each.group for each in await client.admin.list_queues(topic)]
        if not groups:
            raise click.ClickException(no_queue(client, topic))
        if len(groups) > 1:
            raise click.ClickException(
                f"{topic} has several queues: add --group {' or --group '.join(groups)}"
            )
        return await work(client, groups[0])

    return with_client(common, named)


def no_queue(client: Client, topic: str) -> str:
    """Explain why a topic has no queue."""
    from millpond._core.queue_topics import owner_of  # noqa: PLC0415 - `--help` does not need it

    if (owner := owner_of(topic, client.connection.view.topics)) != topic:
        return (
            f"{topic} is part of the queue {owner}; use {owner}, which covers all priorities and dead letters"
        )
    return f"{topic} has no queue: no worker has connected yet"
