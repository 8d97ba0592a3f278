"""`millpond transaction`: find and end transactions that hold up consumers."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from millpond.cli.app import CommandGroup
from millpond.cli.output import print_table
from millpond.cli.session import CommonOptions, common, with_client

if TYPE_CHECKING:
    from millpond.admin.transactions import TransactionDescription
    from millpond.client import Client


class TransactionGroup(CommandGroup):
    """Accepts `ls` for `list`."""

    aliases = {"ls": "list"}  # noqa: RUF012 - as the base class declares it


@click.group("transaction", cls=TransactionGroup)
def command() -> None:
    """Find and abort transactions that block consumers.

    Consumers wait at the first record of an open transaction. Transactions are aborted automatically when
    they time out.

    Examples:
      millpond transaction list
      millpond transaction abort billing-7
    """


@command.command("list")
@click.option("--all", "with_idle", is_flag=True, help="Include IDs with no open transaction.")
@common
def list_transactions(common: CommonOptions, *, with_idle: bool) -> None:
    """List open transactions, oldest first, with their owners and where they block consumers. Alias: `ls`.

    Examples:
      millpond transaction list
      millpond transaction ls --all -o json | jq -r .transactional_id
    """

    async def work(client: Client) -> list[TransactionDescription]:
        return await client.admin.list_transactions()

    found = [each for each in with_client(common, work) if with_idle or each.state != "idle"]
    if common.as_objects:
        for each in found:
            common.print_object(each.as_dict())
        return
    rows = [
        (
            each.transactional_id,
            each.state,
            round(each.open_seconds),
            round(each.timeout),
            " ".join(filter(None, (each.principal, each.client_id, each.address))),
            " ".join(f"{place.topic}-{place.partition}@{place.offset}" for place in each.partitions[:5])
            + (f" and {len(each.partitions) - 5} more" if len(each.partitions) > 5 else ""),
        )
        for each in found
    ]
    print_table("ID STATE SECONDS TIMEOUT PRODUCER WAITING".split(), rows)


@command.command("abort")
@click.argument("id")
@common
def abort(common: CommonOptions, id: str) -> None:  # noqa: A002 - the argument's name
    """Abort the open transaction for a transactional ID to unblock consumers.

    The producer is notified when it tries to commit, and can then begin another transaction.

    Examples:
      millpond transaction abort billing-7
    """

    async def work(client: Client) -> None:
        await client.admin.abort_transaction(id)

    with_client(common, work)
    if common.as_objects:
        common.print_object({"transactional_id": id, "aborted": True})
    else:
        print(f"aborted {id}")
