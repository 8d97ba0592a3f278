"""Who may do what: rules that allow principals, roles and tenants to use topics, groups and the cluster.

Nothing is allowed without a rule. `administer` includes the other operations, and `read` includes `view`. A
rule for the cluster also applies to every topic and group: `view` and `read` allow describing them, but not
reading records, and `administer` allows everything. The rules for a topic also apply to its companion topics:
its priority topics and dead-letter topics. `wire.replies` says which rules apply to reply topics.

A tenant owns the names that begin with the tenant's name and a dot, except for the companions of a topic that
is named like the tenant. Its principals reach nothing else, whatever the rules say.

Rules for MQTT topics are applied by gateways, within the principal's tenant. `access.authorizer` applies all
others, and caches the decisions.
"""

from __future__ import annotations

import enum
from bisect import bisect_left, bisect_right
from collections.abc import Mapping
from dataclasses import dataclass, field
from operator import attrgetter
from types import MappingProxyType
from typing import Final, NamedTuple

from millpond.wire import mqtt_rights
from millpond.wire.replies import replies_of, without_principal

EVERYBODY: Final = "*"
"""As a rule's subject, all principals but those of issuers. At the end of a rule's name, any text."""
ROLE: Final = "role:"
TENANT: Final = "tenant:"
"""`ROLE` and `TENANT` prefix the subjects of rules and quotas that are not principals."""


class Operation(enum.StrEnum):
    """An operation on a topic, a group or the cluster that needs permission."""

    DESCRIBE = "describe"
    """See that a resource exists, and its settings. Any rule for the resource allows this."""
    VIEW = "view"
    """See records, messages and jobs, but neither commit, lease nor settle."""
    READ = "read"
    WRITE = "write"
    ADMINISTER = "administer"

    def includes(self, other: Operation) -> bool:
        """Whether a rule with this operation allows the other one on the same resource."""
        is_viewing = (self, other) == (Operation.READ, Operation.VIEW)
        return other in (self, Operation.DESCRIBE) or self is Operation.ADMINISTER or is_viewing


GRANTED: Final = (Operation.VIEW, Operation.READ, Operation.WRITE, Operation.ADMINISTER)
"""The operations that a rule can grant."""


class Kind(enum.StrEnum):
    """The type of resource that a rule applies to."""

    TOPIC = "topic"
    GROUP = "group"
    CLUSTER = "cluster"
    MQTT = "mqtt"


class Resource(NamedTuple):
    """A topic, a group or the cluster.

    For a companion topic, `owners` names the topics that it belongs to, whose rules apply to it too.
    """

    kind: Kind
    name: str = ""
    owners: tuple[str, ...] = ()

    def __str__(self) -> str:
        return f"{self.kind}:{self.name}" if self.name else str(self.kind)


CLUSTER: Final = Resource(Kind.CLUSTER)


class Rule(NamedTuple):
    """Allows `subject` an operation. A `name` that ends in `*` matches all names with that prefix."""

    subject: str
    operation: Operation
    kind: Kind
    name: str = ""

    def __str__(self) -> str:
        return f"{self.subject} {self.operation} {Resource(self.kind, self.name)}"

    def covers(self, operation: Operation, resource: Resource) -> bool:
        """Whether the rule allows its subject this operation on this resource."""
        if self.kind is Kind.CLUSTER:
            is_seen = resource.kind is Kind.CLUSTER and operation in (Operation.VIEW, Operation.READ)
            return is_seen or operation is Operation.DESCRIBE or self.operation is Operation.ADMINISTER
        if self.kind is not resource.kind or not self.operation.includes(operation):
            return False
        return any(self.matches_name(name) for name in (resource.name, *resource.owners))

    def matches_name(self, name: str) -> bool:
        """Whether the rule applies to a topic or group of this name."""
        if self.name.endswith(EVERYBODY):
            return name.startswith(self.name[:-1])
        return name == self.name


class Decision(NamedTuple):
    """The result of an authorization check, with the rule that allows it or the reason for the refusal."""

    allowed: bool
    rule: Rule | None = None
    reason: str = ""
    """Why the operation is refused, if no rule allows it."""


def _no_members() -> Mapping[str, tuple[str, ...]]:
    return MappingProxyType({})


def _empty_mapping() -> Mapping[str, Mapping[str, int]]:
    return MappingProxyType({})


@dataclass(frozen=True, slots=True)
class Rights:
    """All rules, memberships and quotas in the metadata. Empty until an administrator adds some."""

    rules: tuple[Rule, ...] = ()
    """Sorted, without duplicates."""
    members: Mapping[str, tuple[str, ...]] = field(default_factory=_no_members)
    """The principals of each `role:…` and `tenant:…`. Keys and values are sorted, and no value is empty."""
    quotas: Mapping[str, Mapping[str, int]] = field(default_factory=_empty_mapping)
    """Limits by principal or tenant, and by the names of `core.access.limits`, both sorted."""


NO_RIGHTS: Final = Rights()


def _is_member(name: str, members: tuple[str, ...]) -> bool:
    """Whether a name is among sorted members. The search is binary, since a role may have thousands of
    devices.
    """
    at = bisect_left(members, name)
    return at < len(members) and members[at] == name


def _rules_of(rights: Rights, subject: str) -> tuple[Rule, ...]:
    rules = rights.rules
    key = attrgetter("subject")
    return rules[bisect_left(rules, subject, key=key) : bisect_right(rules, subject, key=key)]


def tenant_of(rights: Rights, name: str) -> str:
    """Return the tenant that a principal belongs to, or "" if there is none."""
    return next(
        (
            tenant.removeprefix(TENANT)
            for tenant, members in rights.members.items()
            if tenant.startswith(TENANT) and _is_member(name, members)
        ),
        "",
    )


def is_tenant(rights: Rights, name: str) -> bool:
    """Whether there is a tenant of this name."""
    return TENANT + name in rights.members


def prefix_of(tenant: str) -> str:
    """Return the prefix of a tenant's names, or "" without a tenant."""
    return f"{tenant}." if tenant else ""


class Permissions:
    """What one principal may do, precomputed for repeated checks."""

    def __init__(
        self, rights: Rights, name: str, groups: frozenset[str] = frozenset(), *, is_local: bool = True
    ) -> None:
        """`groups` and `is_local` are those of a `Principal`. If groups put it into several tenants, it has
        no rights, since a role that is meant for one tenant would apply in the other.
        """
        parties = [
            party
            for party, members in rights.members.items()
            if _is_member(name, members) or (groups and not groups.isdisjoint(members))
        ]
        self.roles: Final = tuple(party.removeprefix(ROLE) for party in parties if party.startswith(ROLE))
        self.tenants: Final = [party.removeprefix(TENANT) for party in parties if party.startswith(TENANT)]
        self.tenant: Final = self.tenants[0] if self.tenants else ""
        self._name = name
        subjects = {*parties, *groups}
        if is_local:
            subjects.add(EVERYBODY)
        if is_principal_subject(name):
            subjects.add(name)
        if len(self.tenants) > 1:
            subjects.clear()
        self._rules = tuple(rule for subject in sorted(subjects) for rule in _rules_of(rights, subject))
        self.rules: Final = frozenset(self._rules)
        """The rules that apply to the principal."""
        is_confined = not (is_local or self.tenant or any(rule.kind is Kind.CLUSTER for rule in self._rules))
        self._closed_tenants = rights if is_confined else NO_RIGHTS
        """Has the tenants into which no wildcard reaches. A provider can take somebody out of a tenant's
        group at any time, and `topic:*` must not then come to mean the topics of all tenants.
        """

    def decide(self, operation: Operation, resource: Resource) -> Decision:
        """Decide whether the principal may perform the operation, and by which rule."""
        if resource.kind is Kind.MQTT:
            return self._decide_for_mqtt(operation, resource)
        if self.tenant:
            if resource.kind is Kind.CLUSTER:
                return Decision(allowed=False, reason=f"tenant {self.tenant} has no rights on the cluster")
            # `acme.high` is not the tenant's if it is a companion of a topic named `acme`.
            if not all(name.startswith(prefix_of(self.tenant)) for name in (resource.name, *resource.owners)):
                return Decision(allowed=False, reason=f"{resource} is outside of tenant {self.tenant}")
        if resource.kind is Kind.TOPIC and (shared := without_principal(resource.name)) != resource.name:
            is_own = resource.name == replies_of(self._name, shared)
            if is_own or operation not in (Operation.READ, Operation.VIEW):
                resource = resource._replace(owners=(shared,))
        owner, dot, _ = (resource.name, *resource.owners)[-1].partition(".")
        needed_prefix = prefix_of(owner) if dot and is_tenant(self._closed_tenants, owner) else ""
        for rule in self._rules:
            if rule.covers(operation, resource) and rule.name.startswith(needed_prefix):
                return Decision(allowed=True, rule=rule)
        return Decision(allowed=False, reason=f"no rule allows {self._name} to {operation} {resource}")

    def changes_something(self) -> bool:
        """Whether any rule allows an operation that changes something. Reading a topic or group counts as
        one.
        """
        return any(
            rule.operation is Operation.ADMINISTER
            or (rule.operation is not Operation.VIEW and rule.kind is not Kind.CLUSTER)
            for rule in self._rules
        )

    def in_own_names(self) -> list[tuple[Operation, Resource]]:
        """Return what the rules allow, under the names that the principal uses.

        A tenant's principal gets only the rights within its tenant, without the tenant's prefix.
        """
        prefix = prefix_of(self.tenant)
        found = set[tuple[Operation, Resource]]()
        for rule in self._rules:
            if not prefix or rule.kind is Kind.MQTT or rule.name.startswith(prefix):
                name = rule.name if rule.kind is Kind.MQTT else rule.name.removeprefix(prefix)
                found.add((rule.operation, Resource(rule.kind, name)))
            elif rule.kind is not Kind.CLUSTER:
                if rule.matches_name(prefix):
                    # A wildcard that is shorter than the prefix covers all of the tenant's names.
                    found.add((rule.operation, Resource(rule.kind, EVERYBODY)))
            elif rule.operation is Operation.ADMINISTER:
                found |= {(rule.operation, Resource(kind, EVERYBODY)) for kind in (Kind.TOPIC, Kind.GROUP)}
        return sorted(found)

    def mqtt_filters(self, operation: Operation) -> dict[str, Rule]:
        """Return the MQTT topic filters for which the principal has an operation, each with its rule."""
        return {
            topic_filter: rule
            for rule in self._rules
            if rule.kind is Kind.MQTT
            and rule.operation.includes(operation)
            and (topic_filter := mqtt_rights.filter_for(rule.name, self._name))
        }

    def _decide_for_mqtt(self, operation: Operation, resource: Resource) -> Decision:
        for topic_filter, rule in self.mqtt_filters(operation).items():
            if mqtt_rights.covers(topic_filter, resource.name):
                return Decision(allowed=True, rule=rule)
        # A right on the topic that stores MQTT messages covers all MQTT topics but those of queues and
        # administration.
        if mqtt_rights.is_ordinary(resource.name):
            found = self.decide(
                operation, Resource(Kind.TOPIC, prefix_of(self.tenant) + mqtt_rights.MESSAGES)
            )
            if found.allowed:
                return found
        return Decision(allowed=False, reason=f"no rule allows {self._name} to {operation} {resource}")


def is_principal_subject(subject: str) -> bool:
    """Whether `subject` can be a principal's name in rules.

    Without this check, a certificate with the common name `role:admins` would have that role.
    """
    return bool(subject) and subject != EVERYBODY and not subject.startswith((ROLE, TENANT))


def decide_access(rights: Rights, name: str, operation: Operation, resource: Resource) -> Decision:
    """Decide whether the principal of this name may perform the operation, and by which rule."""
    return Permissions(rights, name).decide(operation, resource)
