"""`millpond issuer`: add, list and remove the identity providers whose tokens the cluster accepts."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, BinaryIO, Final

import click

from millpond.cli.app import CommandGroup
from millpond.cli.hints import here
from millpond.cli.output import print_table, say
from millpond.cli.session import CommonOptions, common, with_client
from millpond.wire.text_files import text_of

if TYPE_CHECKING:
    from millpond.admin.issuers import IssuerListing
    from millpond.client import Client

CA_BYTES_MAX: Final = 1 << 18
"""The most bytes that are read of an authority's file. Brokers refuse far shorter ones."""


class IssuerGroup(CommandGroup):
    """Accepts `ls` for `list`."""

    aliases = {"ls": "list"}  # noqa: RUF012 - as the base class declares it


@click.group("issuer", cls=IssuerGroup)
def command() -> None:
    """Let users and programs authenticate with tokens from an identity provider.

    Examples:
      millpond issuer add corp https://login.example.com --audience millpond
      millpond issuer list
    """


@command.command("add")
@click.argument("name")
@click.argument("url", default="")
@click.option(
    "--audience", required=True, help="Required value in a token's `aud` claim. Also the console's client ID."
)
@click.option("--name-claim", default="sub", show_default=True, help="The claim that identifies the caller.")
@click.option("--groups-claim", default="", help="The claim that lists the caller's groups.")
@click.option("--provider-ca", type=click.File("rb"), help="CA certificate used to verify the provider.")
@click.option(
    "--kubernetes", is_flag=True, help="Trust the Kubernetes cluster that runs the brokers, instead of a URL."
)
@click.option("--no-console", is_flag=True, help="Do not offer this provider for console sign-in.")
@click.option(
    "--match-client-id",
    is_flag=True,
    help="If a token has no `aud`, compare its `client_id` with the audience.",
)
@click.option("--replace", is_flag=True, help="Replace all settings if the issuer already exists.")
@common
def add(common: CommonOptions, name: str, url: str, provider_ca: BinaryIO | None, **options: Any) -> None:
    """Accept tokens from the OpenID Connect provider at URL.

    Its callers are named NAME:CALLER, and its groups NAME:group:GROUP. They have no permissions until you
    grant some with `millpond acl`.

    Examples:
      millpond issuer add corp https://login.example.com --name-claim email --audience millpond
      millpond issuer add k8s --kubernetes --audience millpond
    """
    if bool(url) == options["kubernetes"]:
        raise click.UsageError("give a NAME, and then either the provider's URL or --kubernetes")
    ca = "" if provider_ca is None else text_of(provider_ca.read(CA_BYTES_MAX), "replace")
    if provider_ca is not None and not ca:
        raise click.UsageError("the file of --provider-ca is empty")

    async def work(client: Client) -> bool:
        await client.admin.add_issuer(name, url, ca=ca, **options)
        return (await client.admin.identify()).secured

    is_secured = with_client(common, work)
    _print_change(common, name, "replaced" if options["replace"] else "added")
    if is_secured:
        say(here(f"millpond: its callers need rights: millpond acl add-member role:ROLE {name}:CALLER{{b}}"))
    else:
        say("millpond: this cluster does not set security.required, so anybody may still do everything")


@command.command("list")
@common
def list_issuers(common: CommonOptions) -> None:
    """List issuers and when their keys were fetched. Alias: `ls`.

    Examples:
      millpond issuer list
    """

    async def work(client: Client) -> list[IssuerListing]:
        return await client.admin.list_issuers()

    issuers = with_client(common, work)
    if common.as_objects:
        for issuer in issuers:
            common.print_object(issuer.as_dict())
        return
    print_table("NAME PROVIDER AUDIENCE NAME-CLAIM GROUPS-CLAIM KEYS FETCHED".split(), [*map(_row, issuers)])
    for issuer in issuers:
        if issuer.error:
            say(f"millpond: the keys of {issuer.name} cannot be fetched: {issuer.error}")


def _row(issuer: IssuerListing) -> tuple[str, ...]:
    fetched = "never" if issuer.fetched is None else f"{issuer.fetched.astimezone():%Y-%m-%d %H:%M}"
    claims = issuer.name_claim, issuer.groups_claim or "-"
    return issuer.name, issuer.url or "Kubernetes", issuer.audience, *claims, str(issuer.keys), fetched


@command.command("remove")
@click.argument("name")
@common
def remove(common: CommonOptions, name: str) -> None:
    """Remove the issuer NAME and close its connections. Rules for its callers are kept.

    Examples:
      millpond issuer remove corp
    """

    async def work(client: Client) -> None:
        await client.admin.remove_issuer(name)

    with_client(common, work)
    _print_change(common, name, "removed")


def _print_change(common: CommonOptions, name: str, done: str) -> None:
    if common.as_objects:
        common.print_object({"name": name, done: True})
    else:
        print(f"{done} {name}")
