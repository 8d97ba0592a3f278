"""`millpond init` writes the files for a secured cluster: a folder for each machine."""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click
from click.core import ParameterSource

from millpond._local.machine_files import BROKERS_PER_MACHINE_MAX, GATEWAY, Layout, Machine, voters_setting
from millpond.cli.app import Command
from millpond.cli.output import FORMATS, FORMATS_HELP, object_text, print_table, say
from millpond.cli.texts import PORT_MAX

if TYPE_CHECKING:
    from millpond._local.machines import Written

_PLAIN_PATH: Final = re.compile(r"/[A-Za-z0-9_./+-]+")
"""Matches a path that needs no quoting, either in a systemd unit or in the shell."""
_MACHINES_FOR_REPLICAS: Final = 3
"""The fewest machines on which a partition's default number of replicas can be on different machines."""

_HANDING_OUT = {
    "ca.crt": "Give it to all clients, and to /etc/millpond on each machine, before you use a new name.",
    "ca-browser.crt": "Have browsers trust it in place of the old one.",
}
"""For each CA certificate: what the administrator must do after it has changed."""


def _checked_program(_context: click.Context, _parameter: click.Parameter, path: str) -> str:
    if not _PLAIN_PATH.fullmatch(path):
        raise click.BadParameter(f"{path!r} is not an absolute path of the characters a-z A-Z 0-9 _ . + -")
    return path


@click.command("init", cls=Command)
@click.argument("hosts", nargs=-1, metavar="HOST...")
@click.option("--add", is_flag=True, help="Add the machines to the cluster in the directory.")
@click.option("--renew", is_flag=True, help="Renew certificates for the given machines (all by default).")
@click.option("--upgrade", is_flag=True, help="Write this version's units and scripts into all folders.")
@click.option(
    "--brokers-per-machine",
    metavar="N",
    type=click.IntRange(1, BROKERS_PER_MACHINE_MAX),
    help="Each broker uses about one core. Combine with --upgrade to add brokers.  [default: 1]",
)
@click.option(
    "--install", is_flag=True, help="With --renew: install the certificates over SSH without prompting."
)
@click.option(
    "--allow",
    "allowed",
    metavar="DOMAIN|NETWORK",
    multiple=True,
    help="Also allow the CA to sign certificates for this domain or network. Can be repeated.",
)
@click.option(
    "--directory",
    metavar="DIR",
    type=click.Path(path_type=Path, file_okay=False),
    default="cluster",
    show_default=True,
    help="Output directory.",
)
@click.option(
    "--port",
    type=click.IntRange(1024, PORT_MAX - GATEWAY),
    default=7070,
    show_default=True,
    help="Client port. The next five ports are also used. Ports increase by 10 for each additional"
    " broker on a machine.",
)
@click.option(
    "--program",
    metavar="PATH",
    default="/opt/millpond/bin/millpond",
    show_default=True,
    callback=_checked_program,
    help="Path to this command on the target machines.",
)
@click.option(
    "--days",
    type=click.IntRange(1, 3650),
    default=365,
    show_default=True,
    help="Certificate lifetime.",
)
@click.option(
    "-o", "--output", type=click.Choice(FORMATS), default="table", show_default=True, help=FORMATS_HELP
)
def command(
    hosts: tuple[str, ...],
    *,
    add: bool,
    renew: bool,
    upgrade: bool,
    brokers_per_machine: int | None,
    install: bool,
    allowed: tuple[str, ...],
    directory: Path,
    port: int,
    program: str,
    days: int,
    output: str,
) -> None:
    """Generate files for a cluster secured with TLS and tokens, one folder per HOST.

    Each folder contains the broker's settings, certificate and secrets, systemd units for the broker and
    gateway, and install.sh, which installs and starts them. Keep the `admin` folder private: it contains your
    token and the CA key. Existing files are kept, except that --renew overwrites certificates, and --upgrade
    overwrites units, install.sh and admin/env.

    HOST is the name or address that clients and brokers use to reach a machine, optionally followed by
    comma-separated alternative names for its certificate. The CA signs only for private addresses, private
    domains such as .internal, and names similar to the initial hosts: b4 for b1, any name in the same domain
    as b1.example.com, or the neighbors of a public address.

    Examples:
      millpond init b1 b2 b3
      millpond init b1.example.com,10.0.0.1 b2.example.com,10.0.0.2 b3.example.com,10.0.0.3
      millpond init b1 b2 b3 --brokers-per-machine 10
      millpond init --add b4
      millpond init --renew --install
      millpond init --upgrade
    """
    if upgrade:
        _upgrade(directory, brokers_per_machine)
        return
    _check_usage(hosts, add=add, renew=renew)
    if install and not renew:
        raise click.UsageError("--install is only for --renew")
    if allowed and (add or (renew and hosts)):
        # A certificate with the new name would be refused by everyone who still has the old ca.crt.
        raise click.UsageError(
            f"first run by itself: millpond init --renew --allow {' --allow '.join(allowed)}"
        )
    from millpond._local import machines  # noqa: PLC0415 - help needs none of it

    for name in machines.allow(directory, allowed) if renew and allowed else ():
        say(f"{directory / 'admin' / name} has changed. {_HANDING_OUT[name]}")
    if add or renew:
        layout, written = (machines.add if add else machines.renew)(directory, hosts, days=days)
    else:
        layout, written = machines.create(
            directory,
            hosts,
            port=port,
            program=program,
            days=days,
            allowed=allowed,
            brokers_per_machine=brokers_per_machine or 1,
        )
    _print_machines(directory, layout, written, output)
    if not renew:
        _warn_of_shared_machines(layout)
    if install:
        failures = {each.machine.host: machines.install_certificate(each) for each in written}
        if failed := [f"{host} ({why})" for host, why in failures.items() if why is not None]:
            raise click.ClickException(f"the certificate was not installed on {', '.join(failed)}")
    elif output == "table":
        _print_next_steps(directory, layout, written, add=add, renew=renew)


def _upgrade(directory: Path, brokers_per_machine: int | None) -> None:
    context = click.get_current_context()
    for parameter in context.command.params:
        is_given = context.get_parameter_source(str(parameter.name)) is ParameterSource.COMMANDLINE
        if is_given and parameter.name not in ("upgrade", "directory", "brokers_per_machine"):
            raise click.UsageError("--upgrade takes only --directory and --brokers-per-machine")
    from millpond._local import machines  # noqa: PLC0415 - help needs none of it

    layout = machines.upgrade(directory, brokers_per_machine)
    print("The folders have this version's units and scripts. Install them, one machine at a time:")
    for machine in layout.machines:
        print(f"  millpond cluster wait && {_copy_and_install(directory, machine, ' --restart')}")
    print("To upgrade millpond there as well, copy its wheel too, and name that after --restart.")
    if brokers_per_machine is not None and brokers_per_machine > 1:
        print("That gives each machine its rack. Only after the last one, add the further brokers:")
        for machine in layout.machines:
            adding = _copy_and_install(directory, machine, " --add-brokers")
            print(f"  millpond cluster wait --racks && {adding}")
        brokers = layout.brokers_per_machine * len(layout.machines)
        print(f"Then: millpond cluster wait --brokers {brokers} && millpond cluster rebalance")
        _warn_of_shared_machines(layout)


def _warn_of_shared_machines(layout: Layout) -> None:
    if layout.brokers_per_machine > 1 and len(layout.machines) < _MACHINES_FOR_REPLICAS:
        say(
            "With fewer than three machines, replicas of a partition share a machine."
            " Losing that machine can stop the partition, and lose acknowledged records."
        )


def _check_usage(hosts: Sequence[str], *, add: bool, renew: bool) -> None:
    if add and renew:
        raise click.UsageError("use either --add or --renew")
    if not hosts and not renew:
        raise click.UsageError("name the machines, as in: millpond init b1 b2 b3")
    if any(not name.strip() for host in hosts for name in host.split(",")):
        raise click.UsageError("a name is empty: separate machines with spaces, and their names with commas")
    if (add or renew) and click.get_current_context().params["brokers_per_machine"] is not None:
        raise click.UsageError("--brokers-per-machine is only for a new cluster, or with --upgrade")
    for name in ("port", "program") if add or renew else ():
        if click.get_current_context().get_parameter_source(name) is not ParameterSource.DEFAULT:
            raise click.UsageError(f"--{name} is only for a new cluster")


def _print_machines(directory: Path, layout: Layout, written: Sequence[Written], output: str) -> None:
    rows = [
        {
            "folder": str(directory / machine.folder),
            "id": machine.id,
            "voter": machine in layout.machines[: layout.voters],
            "names": list(machine.names),
            "expires": f"{certificate.expires:%Y-%m-%d}",
        }
        for machine, certificate in written
    ]
    if output == "table":
        print_table([name.upper() for name in rows[0]], [[*row.values()] for row in rows])
    else:
        print("".join(object_text(row, output) for row in rows), end="")


def _copy_and_install(directory: Path, machine: Machine, options: str = "") -> str:
    """Return the command that installs a folder on its machine."""
    source = shlex.quote(str(directory / machine.folder))
    target = machine.address(0).removesuffix("0")
    install = f"sudo sh {machine.folder}/install.sh{options} && rm -r {machine.folder}"
    return f"scp -r {source} {target} && ssh -t {machine.host} '{install}'"


def _print_next_steps(
    directory: Path, layout: Layout, written: Sequence[Written], *, add: bool, renew: bool
) -> None:
    print("\nCopy each folder to its machine, and install it:")
    for machine, _ in written:
        print(f"  {_copy_and_install(directory, machine)}")
    if renew:
        print("\nBrokers and gateways then use their new certificates, without a restart.")
        return
    print("\nThen, as the administrator:")
    print(f"  . {shlex.quote(str(directory / 'admin' / 'env'))}")
    print(f"  millpond cluster wait --brokers {layout.brokers_per_machine * len(layout.machines)}")
    if add:
        _print_growth_steps(directory, layout, len(written))
        return
    print("  millpond cluster status")
    print(f"\nThe console will be at https://{layout.machines[0].address(layout.port + GATEWAY)}")
    print(f"Have your browser trust {directory / 'admin' / 'ca-browser.crt'}, and not ca.crt.")
    print(f"Keep {directory / 'admin'} safe, and off the brokers: it has the authority's key.")
    if layout.voters == 1:
        print("With fewer than three machines, the cluster stops whenever the first one does.")


def _print_growth_steps(directory: Path, layout: Layout, added_count: int) -> None:
    """Print what remains to do once the added machines run."""
    before = replace(layout, machines=layout.machines[:-added_count])
    first_three = layout.machines[:_MACHINES_FOR_REPLICAS]
    has_three = len(first_three) == _MACHINES_FOR_REPLICAS
    if has_three and len(before.machines) < _MACHINES_FOR_REPLICAS:
        for machine in first_three[layout.voters :]:
            print(f"  millpond cluster add-voter {machine.id}")
        print(f"  millpond cluster rebalance --replicas {_MACHINES_FOR_REPLICAS}")
    else:
        print("  millpond cluster rebalance")
    print("  millpond cluster status")
    if not has_three:
        print("\nTwo machines do not survive the failure of either. Add a third for that.")
    elif layout.voters == 1:
        print("\nThen set this in /etc/millpond/broker.toml on every machine. It applies at the next start:")
        print(f"  {voters_setting(layout, first_three)}")
    if layout.bootstrap == before.bootstrap:
        print(f"\nClients can keep their bootstrap list, {layout.bootstrap}.")
        return
    print("\nGive all clients the new bootstrap list, so that they can start while a machine is down:")
    print(f"  MILLPOND_BOOTSTRAP={layout.bootstrap}")
    print("Write it into admin/env and the gateways' units, and install those:")
    print(f"  millpond init --upgrade --directory {shlex.quote(str(directory))}")
    for machine in before.machines:
        print(f"  millpond cluster wait && {_copy_and_install(directory, machine, ' --restart')}")
