"""Who may do what: allow rules for principals, roles and tenants on topics, groups and the cluster.

Nothing is allowed without a rule. `administer` includes the other operations, and a rule for the cluster
those for every topic and group: `read` lets see what there is, but no records, and `administer` allows
everything. A companion topic follows the topic that it belongs to.

A tenant has the names that begin with its own and a dot, except for the companions of a topic that is named
like the tenant. Its principals reach nothing else, whatever the rules say.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Final, NamedTuple

EVERYBODY: Final = "*"
"""The subject of rules for all principals, and the end of a rule's name that stands for any text."""
ROLE: Final = "role:"
TENANT: Final = "tenant:"
"""What the subjects of rules and quotas begin with, unless they are names of principals."""


class Operation(enum.StrEnum):
    """What is done to a topic, a group or the cluster."""

    DESCRIBE = "describe"
    """To see that it is there, and its settings. Any rule for it allows that."""
    READ = "read"
    WRITE = "write"
    ADMINISTER = "administer"


GRANTED: Final = (Operation.READ, Operation.WRITE, Operation.ADMINISTER)
"""The operations that rules have."""


class Kind(enum.StrEnum):
    """The kinds of things that rules are about."""

    TOPIC = "topic"
    GROUP = "group"
    CLUSTER = "cluster"


class Resource(NamedTuple):
    """One of them. `owners` are the topics that a companion topic belongs to, whose rules count for it."""

    kind: Kind
    name: str = ""
    owners: tuple[str, ...] = ()

    def __str__(self) -> str:
        return f"{self.kind}:{self.name}" if self.name else str(self.kind)


CLUSTER: Final = Resource(Kind.CLUSTER)


class Rule(NamedTuple):
    """Allows `subject` an operation. A `name` that ends in `*` stands for all that begin like it."""

    subject: str
    operation: Operation
    kind: Kind
    name: str = ""

    def __str__(self) -> str:
        return f"{self.subject} {self.operation} {Resource(self.kind, self.name)}"

    def covers(self, operation: Operation, resource: Resource) -> bool:
        """Whether it allows its subject this operation."""
        if self.kind is Kind.CLUSTER:
            is_seen = operation is Operation.DESCRIBE or (operation, resource.kind) == (
                Operation.READ,
                self.kind,
            )
            return is_seen or self.operation is Operation.ADMINISTER
        if self.kind is not resource.kind:
            return False
        if (
            operation not in (self.operation, Operation.DESCRIBE)
            and self.operation is not Operation.ADMINISTER
        ):
            return False
        return any(self.is_about(name) for name in (resource.name, *resource.owners))

    def is_about(self, name: str) -> bool:
        """Whether it counts for a topic or group of this name."""
        if self.name.endswith(EVERYBODY):
            return name.startswith(self.name[:-1])
        return name == self.name


class Decision(NamedTuple):
    """The answer to "may this principal do that", and why."""

    allowed: bool
    rule: Rule | None = None
    reason: str = ""
    """Without a rule that allows it."""


def _nobody() -> Mapping[str, tuple[str, ...]]:
    return MappingProxyType({})


def _nothing() -> Mapping[str, Mapping[str, int]]:
    return MappingProxyType({})


@dataclass(frozen=True, slots=True)
class Rights:
    """All that the metadata have about rights. It is empty until an administrator changes it."""

    rules: tuple[Rule, ...] = ()
    """Sorted, each once."""
    members: Mapping[str, tuple[str, ...]] = field(default_factory=_nobody)
    """The principals of roles and tenants, by `role:…` and `tenant:…`, both sorted. None is empty."""
    quotas: Mapping[str, Mapping[str, int]] = field(default_factory=_nothing)
    """Limits by principal or tenant, and by the names of `core.access.limits`, both sorted."""


NO_RIGHTS: Final = Rights()


def roles_of(rights: Rights, name: str) -> tuple[str, ...]:
    """The roles of a principal, without `role:`."""
    return tuple(
        role.removeprefix(ROLE)
        for role, members in rights.members.items()
        if role.startswith(ROLE) and name in members
    )


def tenant_of(rights: Rights, name: str) -> str:
    """The tenant that a principal belongs to; empty: none."""
    return next(
        (
            tenant.removeprefix(TENANT)
            for tenant, members in rights.members.items()
            if tenant.startswith(TENANT) and name in members
        ),
        "",
    )


def is_tenant(rights: Rights, name: str) -> bool:
    """Whether there is a tenant of this name."""
    return TENANT + name in rights.members


def prefix_of(tenant: str) -> str:
    """What the names of a tenant begin with; without a tenant, nothing."""
    return f"{tenant}." if tenant else ""


class Permissions:
    """What one principal may do, prepared for many questions."""

    def __init__(self, rights: Rights, name: str) -> None:
        self.roles: Final = roles_of(rights, name)
        self.tenant: Final = tenant_of(rights, name)
        self._name = name
        subjects = {ROLE + role for role in self.roles} | {EVERYBODY}
        if self.tenant:
            subjects.add(TENANT + self.tenant)
        if is_name(name):
            subjects.add(name)
        self._rules = tuple(rule for rule in rights.rules if rule.subject in subjects)
        self.rules: Final = frozenset(self._rules)
        """Those that are about the principal."""

    def decide(self, operation: Operation, resource: Resource) -> Decision:
        """Whether the principal may do it, and by which rule."""
        if self.tenant:
            if resource.kind is Kind.CLUSTER:
                return Decision(allowed=False, reason=f"tenant {self.tenant} has no rights on the cluster")
            # `acme.high` is not the tenant's if it is a companion of a topic named `acme`.
            if not all(name.startswith(prefix_of(self.tenant)) for name in (resource.name, *resource.owners)):
                return Decision(allowed=False, reason=f"{resource} is outside of tenant {self.tenant}")
        for rule in self._rules:
            if rule.covers(operation, resource):
                return Decision(allowed=True, rule=rule)
        return Decision(allowed=False, reason=f"no rule allows {self._name} to {operation} {resource}")


def is_name(subject: str) -> bool:
    """Whether it can be the name of a principal in rules. Otherwise a certificate with the common name
    `role:admins` would have that role.
    """
    return bool(subject) and subject != EVERYBODY and not subject.startswith((ROLE, TENANT))


def may(rights: Rights, name: str, operation: Operation, resource: Resource) -> Decision:
    """Whether the principal of this name may do it, and by which rule."""
    return Permissions(rights, name).decide(operation, resource)
