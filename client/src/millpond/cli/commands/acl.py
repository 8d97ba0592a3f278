"""`millpond acl`: what principals may do in a cluster that requires security."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from millpond.cli import FAILED
from millpond.cli.app import CommandGroup
from millpond.cli.output import print_table, say
from millpond.cli.session import CommonOptions, common, with_client

if TYPE_CHECKING:
    from millpond.admin.rights import AccessDecision, AccessRule, Granted
    from millpond.client import Client

GRANTED = ("view", "read", "write", "administer")


class AclGroup(CommandGroup):
    """Accepts `ls` for `list`."""

    aliases = {"ls": "list"}  # noqa: RUF012 - as the base class declares it


@click.group("acl", cls=AclGroup)
def command() -> None:
    """Grant and revoke permissions for principals (users and programs). Access is denied by default.

    SUBJECT is a principal name, role:NAME, tenant:NAME, or * for everyone. RESOURCE is topic:NAME, group:NAME
    or cluster; a name ending in * matches by prefix. `view` only allows inspection, `read` also allows
    committing offsets and acknowledging messages, and `administer` allows everything. Rules apply only in
    clusters that require security. RESOURCE can also be mqtt:FILTER, an MQTT topic filter in which {name}
    stands for the principal's name.

    Examples:
      millpond acl add role:sensors write 'mqtt:sensors/{name}/#'
      millpond acl add alice write topic:orders
      millpond acl add role:billing read 'topic:orders*'
      millpond acl add-member role:billing bob carol
      millpond acl test bob read topic:orders
    """


def _rule_arguments(function: click.Command) -> click.Command:
    """Add the arguments that make up a rule to a command."""
    for name, kind in (("resource", None), ("operation", click.Choice(GRANTED)), ("subject", None)):
        function = click.argument(name, type=kind)(function)
    return function


@command.command("add")
@_rule_arguments  # type: ignore[arg-type]  # a decorator of functions, as click's own
@common
def add(common: CommonOptions, subject: str, operation: Granted, resource: str) -> None:
    """Allow SUBJECT to view, read, write or administer RESOURCE.

    A group consumer needs `read` on both the topic and the group.

    Examples:
      millpond acl add alice write topic:orders
      millpond acl add tenant:acme administer 'topic:*'
      millpond acl add ops administer cluster
    """

    async def work(client: Client) -> None:
        await client.admin.add_rule(subject, operation, resource)

    with_client(common, work)
    _print_change(common, subject, operation, resource, "added")


@command.command("add-viewer")
@click.argument("subject")
@common
def add_viewer(common: CommonOptions, subject: str) -> None:
    """Allow SUBJECT to view all messages, groups and jobs, but not to commit, lease or change them.

    This grants `view` on the cluster, all topics and all groups. Tenant members see only their tenant's
    resources.

    Examples:
      millpond acl add-viewer support && millpond token create support
      millpond acl add-viewer role:on-call
    """

    async def work(client: Client) -> list[AccessRule]:
        return await client.admin.add_viewer(subject)

    for rule in with_client(common, work):
        _print_change(common, rule.subject, rule.operation, rule.resource, "added")


@command.command("remove")
@_rule_arguments  # type: ignore[arg-type]  # likewise
@common
def remove(common: CommonOptions, subject: str, operation: Granted, resource: str) -> None:
    """Remove a rule, effective immediately.

    Examples:
      millpond acl remove alice write topic:orders
    """

    async def work(client: Client) -> None:
        await client.admin.remove_rule(subject, operation, resource)

    with_client(common, work)
    _print_change(common, subject, operation, resource, "removed")


def _print_change(common: CommonOptions, subject: str, operation: str, resource: str, done: str) -> None:
    if common.as_objects:
        common.print_object({"subject": subject, "operation": operation, "resource": resource, done: True})
    else:
        print(f"{done}: {subject} {operation} {resource}")


@command.command("list")
@click.argument("subject", required=False)
@common
def list_rules(common: CommonOptions, subject: str | None) -> None:
    """List all rules, or the rules for SUBJECT. Alias: `ls`.

    Examples:
      millpond acl list
      millpond acl ls role:billing
    """

    async def work(client: Client) -> list[AccessRule]:
        return await client.admin.list_rules()

    rules = [rule for rule in with_client(common, work) if subject in (None, rule.subject)]
    if common.as_objects:
        for rule in rules:
            common.print_object(rule.as_dict())
        return
    print_table(("SUBJECT", "OPERATION", "RESOURCE"), [tuple(rule.as_dict().values()) for rule in rules])


@command.command("test")
@click.argument("principal")
@click.argument("operation", type=click.Choice(("describe", *GRANTED)))
@click.argument("resource")
@common
def test(common: CommonOptions, principal: str, operation: Granted, resource: str) -> int:
    """Check whether an operation is allowed for PRINCIPAL, and by which rule, without performing it.

    The exit status is 1 if access is denied. Use the full RESOURCE name, even for tenant members.

    Examples:
      millpond acl test alice write topic:orders
    """

    async def work(client: Client) -> AccessDecision:
        return await client.admin.test_access(principal, operation, resource)

    found = with_client(common, work)
    if common.as_objects:
        common.print_object(found.as_dict())
    elif found.allowed:
        print(f"allowed: {found.rule or found.reason}")
    else:
        print(f"refused: {found.reason}")
    if found.warning:
        say(f"millpond: {found.warning}")
    return 0 if found.allowed else FAILED


@command.command("add-member")
@click.argument("party", metavar="role:NAME|tenant:NAME")
@click.argument("principals", nargs=-1, required=True)
@click.option("--adopt", is_flag=True, help="Let a new tenant take over existing topics and groups.")
@common
def add_member(common: CommonOptions, party: str, principals: tuple[str, ...], adopt: bool) -> None:
    """Add principals to a role or a tenant, which need not exist yet.

    Members of the tenant NAME see the topic `NAME.orders` as `orders`, and nothing outside their tenant.

    Examples:
      millpond acl add-member role:billing bob carol
      millpond acl add-member tenant:acme acme-shop
    """

    async def work(client: Client) -> None:
        await client.admin.add_members(party, *principals, adopt=adopt)

    with_client(common, work)
    _print_member_change(common, party, principals, "added")


@command.command("remove-member")
@click.argument("party", metavar="role:NAME|tenant:NAME")
@click.argument("principals", nargs=-1, required=True)
@common
def remove_member(common: CommonOptions, party: str, principals: tuple[str, ...]) -> None:
    """Remove principals from a role or tenant. Empty roles and tenants are deleted.

    A principal that leaves a tenant also loses its own rules and its roles.

    Examples:
      millpond acl remove-member role:billing bob
    """

    async def work(client: Client) -> None:
        await client.admin.remove_members(party, *principals)

    with_client(common, work)
    _print_member_change(common, party, principals, "removed")


def _print_member_change(common: CommonOptions, party: str, principals: tuple[str, ...], done: str) -> None:
    if common.as_objects:
        common.print_object({"party": party, done: list(principals)})
    else:
        print(f"{done}: {', '.join(principals)} ({party})")


@command.command("members")
@common
def members(common: CommonOptions) -> None:
    """List roles and tenants with their members.

    Examples:
      millpond acl members
    """

    async def work(client: Client) -> dict[str, tuple[str, ...]]:
        return await client.admin.list_members()

    found = with_client(common, work)
    if common.as_objects:
        for party, its in found.items():
            common.print_object({"party": party, "members": list(its)})
        return
    print_table(("PARTY", "MEMBERS"), [(party, ", ".join(its)) for party, its in found.items()])
