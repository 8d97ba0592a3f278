"""Pure functions that change rules, memberships and quotas, for the metadata commands about rights.

The functions raise InvalidRequest and InvalidConfig, whose facts are replicated: see
`core/metadata/apply.py`. A *party* is a role or a tenant, written as `role:NAME` or `tenant:NAME`.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from types import MappingProxyType
from typing import Any, Final

from millpond.wire.errors import InvalidConfig, InvalidRequest
from millpond.wire.mqtt_rights import why_invalid_filter
from millpond.wire.names import CONSUMER_GROUP_BYTES_MAX
from millpond_broker.core.access.limits import why_invalid_limit
from millpond_broker.core.access.rules import (
    EVERYBODY,
    GRANTED,
    ROLE,
    TENANT,
    Kind,
    Operation,
    Rights,
    Rule,
    is_principal_subject,
    prefix_of,
    tenant_of,
)

RULES_MAX: Final = 10_000
"""The maximum number of rules in a cluster. Every metadata image holds all of them."""
MEMBERS_MAX: Final = 10_000
"""The maximum number of members of one role or tenant."""
SETS_MAX: Final = 10_000
"""The maximum number of roles and tenants together, and also of quotas."""
SUBJECT_CHARACTERS_MAX: Final = 256

PARTY_CHARACTERS_MAX: Final = 100
"""The maximum length of the name of a role or tenant."""

_PARTY: Final = re.compile(rf"(?:role|tenant):[a-zA-Z0-9_-]{{1,{PARTY_CHARACTERS_MAX}}}", re.ASCII)
"""Dots are not allowed, so that one tenant's prefix is never the beginning of another's."""
_NAME: Final = re.compile(r"[a-zA-Z0-9._-]{0,249}\*?", re.ASCII)


def with_rules(
    rights: Rights, added: Iterable[Rule], removed: Iterable[Rule], *, any_group_name: bool = True
) -> Rights:
    """Return the rights with rules added and removed. Removing an absent rule raises InvalidRequest.

    `any_group_name`: whether the feature level allows a rule to name a group by any text. Otherwise a group's
    name has the form of a topic's.
    """
    rules = set(rights.rules)
    for rule in removed:
        if rule not in rules:
            raise InvalidRequest(reason=f"there is no rule {str(rule)!r}")
        rules.remove(rule)
    for rule in added:
        check_rule(rule, any_group_name=any_group_name)
        _check_within_tenant(rights, rule)
        rules.add(rule)
    if len(rules) > RULES_MAX:
        raise InvalidRequest(reason=f"more than {RULES_MAX} rules")
    return replace(rights, rules=tuple(sorted(rules)))


def with_members(rights: Rights, party: str, added: Sequence[str], removed: Sequence[str]) -> Rights:
    """Add principals to a role or tenant, and remove others.

    A role or tenant exists as long as it has members. A principal belongs to at most one tenant.
    """
    if not _PARTY.fullmatch(party):
        raise InvalidRequest(reason=f"{party!r} is not role:NAME or tenant:NAME, of a-z A-Z 0-9 _ -")
    members = set(rights.members.get(party, ()))
    for name in removed:
        if name not in members:
            raise InvalidRequest(reason=f"{name!r} is not in {party}")
        members.remove(name)
    for name in added:
        _check_principal_name(name)
        for other, its in rights.members.items():
            if other != party and other.startswith(TENANT) and party.startswith(TENANT) and name in its:
                raise InvalidRequest(reason=f"{name!r} belongs to {other}")
        members.add(name)
    parties = {key: its for key, its in rights.members.items() if key != party}
    if members:
        parties[party] = tuple(sorted(members))
    if len(members) > MEMBERS_MAX or len(parties) > SETS_MAX:
        raise InvalidRequest(reason=f"more than {MEMBERS_MAX} members, or roles and tenants")
    return replace(rights, members=sorted_read_only(parties))


def without_grants(rights: Rights, names: Collection[str]) -> Rights:
    """Remove the rules and roles of principals that have left their tenant.

    The tenant confined those grants to its own names. Outside it, `topic:*` would mean the topics of all
    tenants.
    """
    members = {
        party: tuple(name for name in its if name not in names) for party, its in rights.members.items()
    }
    return replace(
        rights,
        rules=tuple(rule for rule in rights.rules if rule.subject not in names),
        members=sorted_read_only({party: its for party, its in members.items() if its}),
    )


def check_may_leave_tenant(rights: Rights, name: str) -> None:
    """Raise InvalidRequest if a rule for everybody would let `name`, after it leaves its tenant, access any
    tenant's topics or groups.
    """
    prefixes = [prefix_of(party.removeprefix(TENANT)) for party in rights.members if party.startswith(TENANT)]
    for rule in rights.rules:
        if rule.subject == EVERYBODY and any(_matches_prefix(rule, prefix) for prefix in prefixes):
            raise InvalidRequest(
                reason=f"outside of its tenant, {name!r} would reach the names of tenants by the rule"
                f" {str(rule)!r}: first revoke its tokens and delete its user, or remove that rule"
            )


def with_quota(
    rights: Rights, subject: str, limits: Iterable[tuple[str, int]], unset: Iterable[str]
) -> Rights:
    """Change the limits of a principal or tenant. A quota without limits is removed."""
    if not (_PARTY.fullmatch(subject) and subject.startswith(TENANT)):
        _check_principal_name(subject)
    quota = dict(rights.quotas.get(subject, {}))
    for limit in unset:
        quota.pop(limit, None)
    for limit, value in limits:
        if reason := why_invalid_limit(subject, limit, value):
            raise InvalidConfig(key=limit, reason=reason)
        quota[limit] = value
    quotas: dict[str, Mapping[str, int]] = {key: its for key, its in rights.quotas.items() if key != subject}
    if quota:
        quotas[subject] = sorted_read_only(quota)
    if len(quotas) > SETS_MAX:
        raise InvalidRequest(reason=f"more than {SETS_MAX} quotas")
    return replace(rights, quotas=sorted_read_only(quotas))


def parse_rule(
    subject: str, operation: str, kind: str, name: str, *, knows_mqtt: bool = True, knows_view: bool = True
) -> Rule:
    """Build a rule from its parts as strings. Raises InvalidRequest.

    `knows_mqtt` and `knows_view`: whether the feature level allows rules for MQTT topics, and with `view`.
    """
    if operation not in GRANTED or (operation == Operation.VIEW and not knows_view):
        raise InvalidRequest(reason=f"no rule can allow {operation[:100]!r}")
    if kind not in tuple(Kind) or (kind == Kind.MQTT and not knows_mqtt):
        raise InvalidRequest(reason=f"there are no rules for a {kind[:100]!r}")
    return Rule(subject, Operation(operation), Kind(kind), name)


def check_rule(rule: Rule, *, any_group_name: bool = True) -> None:
    """Raise InvalidRequest unless the rule is well-formed."""
    subject, _, kind, name = rule
    if subject != EVERYBODY and not _PARTY.fullmatch(subject):
        _check_principal_name(subject)
    if kind is Kind.CLUSTER:
        if name or rule.operation is Operation.WRITE:
            raise InvalidRequest(reason="the cluster has no name, and can be read and administered")
    elif kind is Kind.MQTT:
        if reason := why_invalid_filter(name):
            raise InvalidRequest(reason=reason)
    elif kind is Kind.GROUP and any_group_name:
        if not 0 < len(name.encode()) <= CONSUMER_GROUP_BYTES_MAX:
            raise InvalidRequest(reason=f"the name of a group has 1 to {CONSUMER_GROUP_BYTES_MAX} bytes")
    elif not name or not _NAME.fullmatch(name):
        raise InvalidRequest(reason=f"{name!r} is not the name of a {kind}, or its beginning and *")


def _check_within_tenant(rights: Rights, rule: Rule) -> None:
    """Refuse a rule for a tenant, or for one of its principals, about names outside that tenant."""
    subject, _, kind, name = rule
    tenant = subject.removeprefix(TENANT) if subject.startswith(TENANT) else tenant_of(rights, subject)
    if tenant and kind is not Kind.MQTT and not _matches_prefix(rule, prefix := prefix_of(tenant)):
        raise InvalidRequest(
            reason=f"{subject} is in tenant {tenant}, which reaches only names like {kind}:{prefix}{name}"
        )


def _matches_prefix(rule: Rule, prefix: str) -> bool:
    """Whether the rule applies to any topic or group whose name begins with `prefix`."""
    if rule.kind is Kind.MQTT:
        return False
    return rule.kind is Kind.CLUSTER or rule.name.startswith(prefix) or rule.matches_name(prefix)


def _check_principal_name(name: str) -> None:
    if (
        not is_principal_subject(name)
        or len(name) > SUBJECT_CHARACTERS_MAX
        or not name.isprintable()
        or name != name.strip()
    ):
        raise InvalidRequest(
            reason=f"{name!r} is not the name of a principal: up to {SUBJECT_CHARACTERS_MAX} characters,"
            f" other than {EVERYBODY}, and not beginning with {ROLE} or {TENANT}"
        )


def sorted_read_only(mapping: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a read-only copy, sorted by key, so that it is identical on all brokers."""
    return MappingProxyType({key: mapping[key] for key in sorted(mapping)})
