"""`millpond cert` makes a private authority, and certificates for brokers and clients."""

from __future__ import annotations

import socket
from pathlib import Path
from typing import Final

import click

from millpond.cli.app import Command
from millpond.cli.output import FORMATS, FORMATS_HELP, object_text, print_table, say

DIRECTORY: Final = "certs"
CLIENT: Final = "admin"


@click.command("cert", cls=Command)
@click.option(
    "--broker",
    "brokers",
    metavar="NAME[,NAME…]",
    multiple=True,
    help="Create a certificate for the broker with these host names and IP addresses. Can be repeated."
    "  [default: one for this machine]",
)
@click.option(
    "--client",
    "clients",
    metavar="NAME",
    multiple=True,
    help=f"Create a certificate for this client name. Can be repeated.  [default: {CLIENT}]",
)
@click.option(
    "--directory",
    metavar="DIR",
    type=click.Path(path_type=Path, file_okay=False),
    default=DIRECTORY,
    show_default=True,
    help="Output directory.",
)
@click.option(
    "--days", type=click.IntRange(1, 3650), default=365, show_default=True, help="Certificate lifetime."
)
@click.option(
    "-o", "--output", type=click.Choice(FORMATS), default="table", show_default=True, help=FORMATS_HELP
)
def command(
    brokers: tuple[str, ...], clients: tuple[str, ...], directory: Path, days: int, output: str
) -> None:
    """Create certificates for your cluster, signed by a private certificate authority (CA).

    The first run creates the CA (ca.crt and ca.key). Each broker and client needs ca.crt plus its own
    certificate and key. Keep ca.key secret, because it can sign certificates for any identity.

    Rerun the command to renew the certificates with their existing keys. Brokers reload them without a
    restart.

    Examples:
      millpond cert
      millpond cert --broker broker-1,10.0.0.1 --broker broker-2,10.0.0.2 --client billing

    broker.toml:
      [tls]
      certificate = "certs/broker-1.crt"
      key = "certs/broker-1.key"

    clients:
      MILLPOND_CA=certs/ca.crt millpond topic list -b broker-1:7070
    """
    from millpond._local.certificates import Authority  # noqa: PLC0415 - help needs none of it

    if not brokers and not clients:
        brokers = (socket.gethostname() or "localhost",)
        clients = (CLIENT,)
    authority = Authority(directory)
    made = [authority.broker([name.strip() for name in names.split(",")], days) for names in brokers]
    made += [authority.client(name, days) for name in clients]
    rows = [(str(each.certificate), each.names, f"{each.expires:%Y-%m-%d}") for each in made]
    if output == "table":
        print_table(("CERTIFICATE", "NAMES", "EXPIRES"), rows)
        say(f"signed by {authority.certificate}, which brokers and clients have to trust")
        return
    for each, (certificate, names, expires) in zip(made, rows, strict=True):
        facts = {"certificate": certificate, "key": str(each.key), "names": list(names), "expires": expires}
        print(object_text({**facts, "ca": str(authority.certificate)}, output), end="")
