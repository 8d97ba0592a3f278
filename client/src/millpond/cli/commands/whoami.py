"""`millpond whoami`: the caller's principal, groups and rights."""

from __future__ import annotations

import json
import os
import time
from typing import TYPE_CHECKING

import click

from millpond.cli.app import Command
from millpond.cli.output import print_table, say
from millpond.cli.session import CommonOptions, common, with_client
from millpond.wire.errors import MillpondError, Unauthenticated

if TYPE_CHECKING:
    from millpond.admin.access import Identity
    from millpond.client import Client


@click.command("whoami", cls=Command)
@common
def command(common: CommonOptions) -> None:
    """Show who you are signed in as, with your groups, roles and permissions.

    If a JWT is rejected, its identifying claims are printed.

    Examples:
      millpond whoami
    """

    async def work(client: Client) -> Identity:
        return await client.admin.identify()

    try:
        me = with_client(common, work)
    except MillpondError as error:
        _explain_rejection(error)
        raise
    rights = [" ".join(right) for right in me.rights or ()]
    if common.as_objects:
        common.print_object(me.as_dict() | {"groups": list(me.groups), "rights": rights})
        return
    rows = [("name", me.name), *([("tenant", me.tenant)] if me.tenant else [])]
    for kind, values in ("group", me.groups), ("role", me.roles), ("right", rights):
        rows += [(kind, value) for value in values]
    print_table(("WHAT", "VALUE"), rows)


def _explain_rejection(error: MillpondError) -> None:
    """Print the claims of a rejected JWT. An expired one may have caused a timeout instead of a rejection."""
    from millpond._transport.connection.authorization import authorization_of, claims_of  # noqa: PLC0415 - slow to load

    claims = claims_of(authorization_of(os.environ))
    expiry = claims.get("exp")
    has_expired = isinstance(expiry, int | float) and expiry <= time.time()
    if claims and (has_expired or isinstance(error, Unauthenticated)):
        names = "iss", "aud", "sub", *(name for name in ("azp", "client_id") if name in claims)
        shown = (f"{name}={json.dumps(claims[name])}" if name in claims else f"no {name}" for name in names)
        say(f"millpond: the rejected token has {', '.join(shown)}")
    if has_expired and error.retriable:
        raise Unauthenticated(reason="the token has expired") from error
