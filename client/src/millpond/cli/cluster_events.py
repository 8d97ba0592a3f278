"""`millpond cluster events`."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Final

import click

from millpond.cli.app import Command
from millpond.cli.output import printable
from millpond.cli.session import CommonOptions, common, with_client
from millpond.wire.cluster_events import describe, describe_change

if TYPE_CHECKING:
    from millpond.admin.events import ClusterEvent
    from millpond.client import Client

PARTITIONS_MAX: Final = 10_000
"""How many partitions of one event are listed with --partitions, or as JSON."""


@click.command("events", cls=Command)
@click.option("--follow", "-f", is_flag=True, help="Keep printing new events until Ctrl-C.")
@click.option("--topic", metavar="NAME", help="Leave out the partitions of other topics.")
@click.option(
    "--limit",
    "-n",
    metavar="N",
    type=click.IntRange(0, 10_000),
    default=50,
    show_default=True,
    help="How many earlier events to print.",
)
@click.option("--partitions", "lists_all", is_flag=True, help="List every partition of each event.")
@common
def events(common: CommonOptions, topic: str | None, limit: int, *, follow: bool, lists_all: bool) -> None:
    """List failovers, leader elections, ISR changes, moves, and repairs of consumer groups.

    Brokers keep their latest 1,000 events in memory. A `gap` line marks events that no reachable broker has,
    such as those from before all brokers restarted. Times are local.

    Examples:
      millpond cluster events
      millpond cluster events --follow --topic orders --partitions
      millpond cluster events -o json | jq 'select(.kind == "leader_elected")'
    """

    def show(event: ClusterEvent) -> None:
        if common.as_objects:
            common.print_object(event.as_dict())
        else:
            print(*map(printable, _lines(event, lists_all=lists_all)), sep="\n")
        sys.stdout.flush()

    async def work(client: Client) -> None:
        most = PARTITIONS_MAX if lists_all or common.as_objects else 3
        if follow:
            async for event in client.admin.follow_events(topic=topic, limit=limit, partitions_max=most):
                show(event)
        for event in await client.admin.events(topic=topic, limit=limit, partitions_max=most):
            show(event)

    with_client(common, work)


def _lines(event: ClusterEvent, *, lists_all: bool) -> list[str]:
    time = "-" if event.time is None else f"{event.time.astimezone():%Y-%m-%d %H:%M:%S.%f}"[:-3]
    head = f"{time:<23}  {event.kind:<18}  "
    if not (lists_all and event.partitions):
        return [head + event.message]
    summary = describe(event.kind, event.reason, event.broker, (), event.partition_count)
    return [head + summary, *(f"    {describe_change(event.kind, each)}" for each in event.partitions)]
