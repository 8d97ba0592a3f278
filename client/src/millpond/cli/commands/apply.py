"""`millpond apply` makes a cluster match a file that `millpond export` or a person has written."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING, BinaryIO, Final, NoReturn

import click

from millpond.cli import DRIFT
from millpond.cli.app import Command
from millpond.cli.hints import described
from millpond.cli.output import counted, printable, say
from millpond.cli.session import LONG_TIMEOUT_SECONDS, CommonOptions, common_with_long_timeout, with_client
from millpond.wire.credentials import without_secrets
from millpond.wire.errors import MillpondError
from millpond.wire.text_files import NotText, text_of

if TYPE_CHECKING:
    from millpond.cli.definitions.nodes import Mistake, Place
    from millpond.cli.definitions.plan import Change, Plan
    from millpond.client import Client

FILE_BYTES_MAX: Final = 16 << 20
"""Several times the size of a file for a cluster with the most topics and rules that it can have."""
MISTAKES_SHOWN_MAX: Final = 50
KEPT_SHOWN_MAX: Final = 20


@click.command("apply", cls=Command)
@click.argument("file", type=click.File("rb"))
@click.option("--dry-run", is_flag=True, help=f"Only show the plan. Exit with {DRIFT} if there are changes.")
@click.option(
    "--prune",
    is_flag=True,
    help="Also remove rules, members, quotas, issuers and queue defaults that are not in FILE, and reset"
    " omitted settings.",
)
@click.option(
    "--delete", is_flag=True, help="Also delete topics and queues that are not in FILE, including their data."
)
@click.option("--lower-retention", is_flag=True, help="Allow changes that delete data sooner.")
@click.option("--reorder-keys", is_flag=True, help="Allow changes that cannot keep the order of keys.")
@common_with_long_timeout
def command(
    common: CommonOptions,
    file: BinaryIO,
    *,
    dry_run: bool,
    prune: bool,
    delete: bool,
    lower_retention: bool,
    reorder_keys: bool,
) -> int:
    """Update topics, queues, issuers, members, rules and quotas to match a FILE from `millpond export`.

    The command validates the whole file, prints a plan and applies it. If FILE is invalid, nothing is
    changed. Resources not in FILE are kept unless you pass --prune or --delete, and both options skip
    sections that FILE omits entirely. Resources managed by apps and gateways are never changed. Use - to read
    standard input.

    Examples:
      millpond apply cluster.yaml
      millpond apply cluster.yaml --prune --dry-run
    """
    from millpond.cli.definitions import planning, reading  # noqa: PLC0415 - help needs none of it
    from millpond.cli.definitions.plan import Allowed  # noqa: PLC0415 - likewise

    name = file.name if isinstance(file.name, str) else "<stdin>"
    definitions, mistakes = reading.read(_text_in(file, name), os.environ)
    if mistakes:
        _refuse(name, mistakes)

    async def work(client: Client) -> int:
        allowed = Allowed(prune=prune, delete=delete, reorder_keys=reorder_keys)
        plan = await planning.make_plan(client, definitions, allowed)
        if plan.mistakes:
            _refuse(name, plan.mistakes)
        changes = [change for step in plan.steps for change in step.changes]
        _print_plan(common, changes, plan.kept)
        if not lower_retention:
            _check_retention(name, plan, dry_run=dry_run)
        if not dry_run:
            await _carry_out(client, name, plan)
        if not common.as_objects:
            done = f"{counted(len(changes), 'change')} {'to make' if dry_run else 'made'}"
            print(done if changes else "nothing to change")
        return DRIFT if dry_run and changes else 0

    return with_client(common, work, call_timeout_s=LONG_TIMEOUT_SECONDS)


def _text_in(file: BinaryIO, name: str) -> str:
    data = file.read(FILE_BYTES_MAX + 1)
    if len(data) > FILE_BYTES_MAX:
        raise click.ClickException(f"{name} has more than {FILE_BYTES_MAX >> 20} MiB")
    try:
        return text_of(data)
    except NotText as error:
        raise click.ClickException(f"{name}: {error}") from None


def _where(name: str, place: Place) -> str:
    return f"{name}:{place.line}: {' > '.join(place.path)}".removesuffix(": ")


def _refuse(name: str, mistakes: Sequence[Mistake]) -> NoReturn:
    for place, reason in sorted(set(mistakes))[:MISTAKES_SHOWN_MAX]:
        say(printable(without_secrets(f"{_where(name, place)}: {reason}")))
    raise click.ClickException(f"{name} has {counted(len(set(mistakes)), 'mistake')}; nothing was changed")


def _print_plan(common: CommonOptions, changes: Sequence[Change], kept: Sequence[Change]) -> None:
    if common.as_objects:
        for change in (*changes, *kept):
            common.print_object(change._asdict())
    else:
        for change in changes:
            print(printable(f"{change.action} {change.kind} {change.name}"))
            for detail in change.details:
                print(printable(f"  {detail}"))
        for each in kept[:KEPT_SHOWN_MAX]:
            print(printable(f"keep {each.kind} {each.name}: not in the file; {each.details[0]} removes it"))
        if len(kept) > KEPT_SHOWN_MAX:
            print(f"keep {len(kept) - KEPT_SHOWN_MAX:,} more, which -o json lists")
    sys.stdout.flush()


def _check_retention(name: str, plan: Plan, *, dry_run: bool) -> None:
    """Name each change that would remove data sooner, and refuse the plan if there is any.

    A dry run is not refused, since it must still report that the cluster differs from the file.
    """
    lowering = [(step.place, key) for step in plan.steps for each in step.changes for key in each.lowers]
    for place, key in lowering:
        say(
            printable(f"{_where(name, place)}: {key} would remove data sooner, which needs --lower-retention")
        )
    if lowering and not dry_run:
        raise click.ClickException("nothing was changed")


async def _carry_out(client: Client, name: str, plan: Plan) -> None:
    done = 0
    for step in plan.steps:
        try:
            await step.send(client)
        except MillpondError as error:
            say(printable(f"{_where(name, step.place)}: {described(error)}"))
            raise click.ClickException(
                f"stopped after {counted(done, 'change')}; apply the file again to make the others"
            ) from None
        done += len(step.changes)
