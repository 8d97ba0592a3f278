"""`millpond export` prints the set-up of a cluster as one file."""

from __future__ import annotations

import sys

import click

from millpond.cli.app import Command
from millpond.cli.output import say
from millpond.cli.session import CommonOptions, common, with_client


@click.command("export", cls=Command)
@common
def command(common: CommonOptions) -> None:
    """Export topics, queues, issuers, members, rules and quotas as one YAML file for `millpond apply`.

    The file excludes records, tokens, users, and resources managed by apps and gateways. Webhooks and their
    secrets appear as environment variable names. You must be an administrator.

    Examples:
      millpond export > cluster.yaml
      millpond export -o json | jq '.topics | keys'
    """
    from millpond.cli.definitions import exporting, state  # noqa: PLC0415 - help needs none of it

    exporter = exporting.Exporter(with_client(common, state.fetch))
    document = exporter.document()
    if common.output == "json":
        common.print_object(document)
    else:  # the same bytes in every locale
        sys.stdout.buffer.write(exporting.text_of_document(document).encode())
    if exporter.variables:
        say(f"webhooks are secret; to apply this to another cluster, set {', '.join(exporter.variables)}")
