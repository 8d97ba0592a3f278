"""Calls that read and change access rules, roles, tenants and quotas.

A change returns once the running brokers have it, or after a short wait for those that do not confirm it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from millpond._core.backoff import Deadline
from millpond._transport.admin.groups import list_groups
from millpond._transport.admin.metadata import wait_for_all_brokers
from millpond._transport.connection.connection import Connection
from millpond.v1 import rights_pb2 as pb
from millpond.wire.errors import InvalidRequest, MillpondError

RIGHTS: Final = pb.DESCRIPTOR.services_by_name["RightsService"]

BROKER_SECONDS: Final = 3.0
"""How long one broker may take to describe quotas."""


class Rule(NamedTuple):
    """An access rule: it allows `subject` an operation on the resource with this kind and name."""

    subject: str
    operation: str
    kind: str
    name: str


class Rights(NamedTuple):
    """All rules, and the members of roles and tenants."""

    rules: list[Rule]
    members: Mapping[str, tuple[str, ...]]


class Tested(NamedTuple):
    """The result of an access test: the rule that allows the operation, or the reason for the denial."""

    allowed: bool
    rule: Rule | None
    reason: str
    warning: str


def rule_of(subject: str, operation: str, resource: str) -> Rule:
    """Return the rule with a resource such as `topic:orders`. Raises InvalidRequest."""
    kind, _, name = resource.partition(":")  # brokers check the name
    if kind not in ("topic", "group", "mqtt", "cluster"):
        raise InvalidRequest(reason=f"{resource!r} is not topic:NAME, group:NAME, mqtt:FILTER or cluster")
    if subject.partition(":")[0].lower() == "user":
        raise InvalidRequest(reason=f"{subject!r}: the name of a principal takes no prefix")
    return Rule(subject, operation, kind, name)


async def change_rules(
    connection: Connection, deadline: Deadline, *, added: Iterable[Rule] = (), removed: Iterable[Rule] = ()
) -> list[str]:
    """Add and remove rules, all or none. Return the broker's warnings."""
    request = pb.ChangeRulesRequest(
        added=map(_rule_to_message, added), removed=map(_rule_to_message, removed)
    )
    return await _apply_change(connection, "ChangeRules", request, deadline)


async def change_members(
    connection: Connection,
    party: str,
    deadline: Deadline,
    *,
    added: Iterable[str] = (),
    removed: Iterable[str] = (),
    adopt: bool = False,
) -> list[str]:
    """Add and remove members of a role or tenant, all or none. Return the broker's warnings."""
    request = pb.ChangeMembersRequest(party=party, added=added, removed=removed, adopt=adopt)
    return await _apply_change(connection, "ChangeMembers", request, deadline)


async def check_no_groups(connection: Connection, party: str, deadline: Deadline) -> None:
    """Raise InvalidRequest if `party` is a new tenant whose prefix a consumer group has. Brokers check the
    other names, which are in their metadata.
    """
    kind, _, name = party.partition(":")
    if kind != "tenant" or party in (await list_rules(connection, deadline)).members:
        return
    for listed in await list_groups(connection, deadline, whole=True):
        if listed.group.startswith(f"{name}."):
            raise InvalidRequest(
                reason=f"the new {party} would take over the group {listed.group!r}. Choose another name, or"
                " hand it over with `millpond acl add-member --adopt`"
            )


async def _apply_change(
    connection: Connection,
    method: str,
    request: pb.ChangeRulesRequest | pb.ChangeMembersRequest,
    deadline: Deadline,
) -> list[str]:
    unanswered: list[str] = []
    try:
        response = await connection.call_any(RIGHTS, method, request, deadline, unanswered=unanswered)
    except InvalidRequest:
        if not unanswered or not request.removed or request.added:
            raise
        return []  # an earlier attempt removed it, and its answer was lost
    await wait_for_all_brokers(connection, response.version, deadline)
    return list(response.warnings)


async def change_quota(
    connection: Connection,
    subject: str,
    deadline: Deadline,
    *,
    limits: Mapping[str, int],
    unset: Iterable[str],
) -> None:
    """Set and unset a subject's quota limits atomically."""
    request = pb.ChangeQuotaRequest(subject=subject, set=limits, unset=unset)
    response = await connection.call_any(RIGHTS, "ChangeQuota", request, deadline)
    await wait_for_all_brokers(connection, response.version, deadline)


async def describe_quotas(connection: Connection, deadline: Deadline) -> list[pb.DescribeQuotasResponse]:
    """Get quota usage from each running broker. Those that do not answer are left out, unless none does.

    The newest answer is not older than the client's view, so it has the quotas that this client has set.
    """
    version = connection.view.version
    rounds = 0
    while True:
        answers = await _ask_all_for_quotas(connection, deadline)
        if any(answer.version >= version for answer in answers):
            return answers
        rounds += 1
        await connection.pause(rounds, deadline, "DescribeQuotas")


async def _ask_all_for_quotas(connection: Connection, deadline: Deadline) -> list[pb.DescribeQuotasResponse]:
    brokers = [broker.id for broker in connection.view.brokers.values() if broker.state == "running"]
    seconds = min(BROKER_SECONDS, connection.left_s(deadline))
    answers = await asyncio.gather(
        *(
            connection.detours.ask(
                connection.link(broker), RIGHTS, "DescribeQuotas", pb.DescribeQuotasRequest(), seconds
            )
            for broker in brokers
        ),
        return_exceptions=True,
    )
    found = [answer for answer in answers if not isinstance(answer, BaseException)]
    for answer in answers:
        if isinstance(answer, BaseException) and (not found or not isinstance(answer, MillpondError)):
            raise answer
    return found


async def list_rules(connection: Connection, deadline: Deadline) -> Rights:
    """List all rules and memberships. The answer is not older than the client's view."""
    answer: pb.ListRulesResponse = await connection.call_any(
        RIGHTS,
        "ListRules",
        pb.ListRulesRequest(),
        deadline,
        accept=lambda answer: answer.version >= connection.view.version,
    )
    return Rights(
        list(map(_rule_from_message, answer.rules)),
        {party.name: tuple(party.members) for party in answer.parties},
    )


async def test_access(connection: Connection, rule: Rule, deadline: Deadline) -> Tested:
    """Ask whether `rule.subject` may perform the operation on the resource that `rule` names."""
    request = pb.TestAccessRequest(
        principal=rule.subject, operation=rule.operation, kind=rule.kind, name=rule.name
    )
    answer: pb.TestAccessResponse = await connection.call_any(RIGHTS, "TestAccess", request, deadline)
    return Tested(
        answer.allowed,
        _rule_from_message(answer.rule) if answer.HasField("rule") else None,
        answer.reason,
        answer.warning,
    )


def _rule_to_message(rule: Rule) -> pb.AccessRule:
    return pb.AccessRule(**rule._asdict())


def _rule_from_message(message: pb.AccessRule) -> Rule:
    return Rule(message.subject, message.operation, message.kind, message.name)
