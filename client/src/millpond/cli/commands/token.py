"""`millpond token`: create, list and revoke the tokens of programs."""

from __future__ import annotations

from datetime import datetime
from typing import TYPE_CHECKING

import click

from millpond.cli.app import CommandGroup
from millpond.cli.output import print_table, say
from millpond.cli.session import CommonOptions, common, with_client
from millpond.cli.values import seconds_of

if TYPE_CHECKING:
    from millpond.admin.access import TokenListing
    from millpond.client import Client


class TokenGroup(CommandGroup):
    """Accepts `ls` for `list`."""

    aliases = {"ls": "list"}  # noqa: RUF012 - as the base class declares it


@click.group("token", cls=TokenGroup)
def command() -> None:
    """Create, list and revoke authentication tokens for programs.

    Examples:
      millpond token create billing --expires-in 90d
      millpond token ls
      millpond token revoke 3f9a0c1b27de
    """


@command.command("create")
@click.argument("name")
@click.option(
    "--expires-in", metavar="TIME", help="Token lifetime, such as 12h, 30d or 52w.  [default: never]"
)
@common
def create(common: CommonOptions, name: str, *, expires_in: str | None) -> None:
    """Create a token for the program or person NAME, and print it.

    The token is shown only once. Pass it to the program in the MILLPOND_TOKEN environment variable. A name
    can have several tokens, so you can create and deploy a new one before revoking the old one.

    Examples:
      millpond token create billing --expires-in 90d
      MILLPOND_TOKEN=$(millpond token create billing) ./billing
    """
    seconds = None if expires_in is None else seconds_of(expires_in, "time to live")

    async def work(client: Client) -> str:
        return await client.admin.create_token(name, expires_in=seconds)

    token = with_client(common, work)
    if common.as_objects:
        common.print_object({"id": token.split("_")[1], "name": name, "token": token})
        return
    print(token)
    say("millpond: save this token now; it is not shown again")


@command.command("list")
@common
def list_tokens(common: CommonOptions) -> None:
    """List tokens by name. Alias: `ls`.

    Examples:
      millpond token list
      millpond token ls -o json | jq -r 'select(.expires == null).name'
    """

    async def work(client: Client) -> list[TokenListing]:
        return await client.admin.list_tokens()

    tokens = with_client(common, work)
    if common.as_objects:
        for token in tokens:
            common.print_object(token.as_dict())
        return
    rows = [
        (
            token.id,
            token.name,
            _format_to_minute(token.created),
            _format_to_minute(token.expires),
            token.state,
        )
        for token in tokens
    ]
    print_table("ID NAME CREATED EXPIRES STATE".split(), rows)


@command.command("revoke")
@click.argument("ids", metavar="ID...", nargs=-1, required=True)
@common
def revoke(common: CommonOptions, ids: tuple[str, ...]) -> None:
    """Revoke tokens by ID, as shown by `millpond token list`.

    Within three seconds, all brokers reject the tokens and close connections that use them.

    Examples:
      millpond token revoke 3f9a0c1b27de
    """

    async def work(client: Client) -> None:
        for token_id in ids:
            await client.admin.revoke_token(token_id)

    with_client(common, work)
    for token_id in ids:
        if common.as_objects:
            common.print_object({"id": token_id, "revoked": True})
        else:
            print(f"revoked {token_id}")


def _format_to_minute(time: datetime | None) -> str | None:
    return None if time is None else time.isoformat(timespec="minutes")
