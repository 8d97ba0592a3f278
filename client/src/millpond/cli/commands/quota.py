"""`millpond quota`: how much principals and tenants may use."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from millpond.cli.app import CommandGroup
from millpond.cli.output import print_table, say
from millpond.cli.session import CommonOptions, common, with_client
from millpond.cli.values import Bytes

if TYPE_CHECKING:
    from millpond.admin.rights import QuotaUsage
    from millpond.client import Client

LIMITS = ("write_rate", "read_rate", "connections", "stored_bytes", "topics", "partitions", "groups")


@click.group("quota", cls=CommandGroup)
def command() -> None:
    """Limit resource usage by principals and tenants in a cluster that requires security.

    Limits:
      write_rate, read_rate  bytes per second; faster clients are throttled
      connections            clients
      stored_bytes, topics, partitions, groups
                             per tenant; requests over the limit are rejected

    Rate, connection and group limits apply per broker.

    Examples:
      millpond quota set alice write_rate=10MB
      millpond quota set tenant:acme stored_bytes=100GB topics=50
      millpond quota describe
    """


def _parse_limits(
    _context: click.Context, _param: click.Parameter, words: tuple[str, ...]
) -> dict[str, int | None]:
    found: dict[str, int | None] = {}
    for word in words:
        name, equals, text = word.partition("=")
        if not equals or name not in LIMITS:
            raise click.BadParameter(f"{word!r} is not LIMIT=VALUE with one of {', '.join(LIMITS)}")
        found[name] = None if text == "none" else Bytes(min=0)(text)
    return found


@command.command("set")
@click.argument("subject")
@click.argument("limits", nargs=-1, required=True, callback=_parse_limits, metavar="LIMIT=VALUE...")
@common
def set_quota(common: CommonOptions, subject: str, limits: dict[str, Any]) -> None:
    """Set limits for SUBJECT (a principal or tenant:NAME). The value `none` removes a limit.

    Examples:
      millpond quota set alice write_rate=10MB read_rate=none
      millpond quota set tenant:acme topics=50
    """

    async def work(client: Client) -> bool:
        await client.admin.set_quota(subject, **limits)
        return (await client.admin.identify()).secured

    if not with_client(common, work):
        say("millpond: quotas have no effect while security is disabled (security.required)")
    if common.as_objects:
        common.print_object({"subject": subject, **limits})
    else:
        print(f"changed the quota of {subject}")


@command.command("describe")
@click.argument("subject", required=False)
@common
def describe(common: CommonOptions, subject: str | None) -> None:
    """Show quotas and usage, optionally only for SUBJECT.

    THROTTLED is the number of seconds that responses were delayed by rate limits.

    Examples:
      millpond quota describe
      millpond quota describe tenant:acme -o json
    """

    async def work(client: Client) -> list[QuotaUsage]:
        return await client.admin.describe_quotas()

    found = [each for each in with_client(common, work) if subject in (None, each.subject)]
    if common.as_objects:
        for each in found:
            common.print_object(each.as_dict())
        return
    rows = [
        (
            each.subject,
            each.limit,
            each.used,
            each.maximum,
            f"{each.used / each.maximum:.0%}",
            each.throttled_seconds,
        )
        for each in found
    ]
    print_table("SUBJECT LIMIT USED MAXIMUM PART THROTTLED".split(), rows)
