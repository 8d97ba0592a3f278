"""`millpond cluster clients`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import click

from millpond.cli.app import Command
from millpond.cli.output import counted, print_table, say
from millpond.cli.session import CommonOptions, common, with_client

if TYPE_CHECKING:
    from millpond.admin.load import ClusterLoad
    from millpond.client import Client

WAIT_SECONDS: Final = 15.0
"""How long to wait for the brokers by default. The one that matters is overloaded, and responds late."""
_COLUMNS: Final = (
    "BROKER",
    "REQUESTS/S",
    "BATCHES/S",
    "BYTES IN/S",
    "BYTES OUT/S",
    "DELIVERIES/S",
    "CLIENT ID",
)
"""The client ID is last, so that a long one does not push the numbers off the screen."""


@click.command("clients", cls=Command)
@click.option(
    "--limit",
    "-n",
    metavar="N",
    type=click.IntRange(min=1),
    help="How many clients to list for each broker.  [default: 10 in a table, otherwise all]",
)
@common
def clients(common: CommonOptions, limit: int | None) -> None:
    """List the busiest clients of each broker.

    Rates cover the last five seconds. Clients with the same client ID share a row, and idle clients are left
    out. Kafka, MQTT and HTTP clients appear together as `millpond-gateway`. You need permission to view the
    cluster. The command waits up to 15 seconds for overloaded brokers. The exit status is 1 if no
    broker reports its clients.

    Examples:
      millpond cluster clients
      millpond cluster clients -o json | jq 'select(.batches_per_second > 1000)'
    """

    async def work(client: Client) -> ClusterLoad:
        return await client.admin.load(timeout=common.timeout or WAIT_SECONDS)

    load = with_client(common, work)
    for broker_id, reason in load.silent.items():
        say(f"millpond: broker {broker_id} is not listed: {reason}")
    if not load.brokers:
        raise click.ClickException("no broker reported its clients")
    limit = limit or (None if common.as_objects else 10)
    rows = []
    for broker in load.brokers:
        if broker.clients is None:
            raise click.ClickException("you need permission to view the cluster to list its clients")
        rows += [(broker.id, each) for each in broker.clients[:limit]]
        if limit and len(broker.clients) > limit:
            say(f"broker {broker.id} has {counted(len(broker.clients) - limit, 'more row')}; raise --limit")
    if common.as_objects:
        for broker_id, each in rows:
            common.print_object({"broker": broker_id, **each.as_dict()})
        return
    table = []
    for broker_id, it in rows:
        rates = it.requests_per_second, it.batches_per_second, it.bytes_in_per_second, it.bytes_out_per_second
        table.append((broker_id, *map(round, rates), round(it.deliveries_per_second), it.client_id))
    print_table(_COLUMNS, table)
