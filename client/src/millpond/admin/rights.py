"""The `client.admin` methods for access rules (ACLs), roles, tenants and quotas."""

from __future__ import annotations

import logging
from dataclasses import dataclass
from types import EllipsisType
from typing import Any, Literal

from millpond._transport.admin import rights as calls
from millpond._transport.connection.connection import Connection
from millpond.wire.as_dict import AsDict, dict_of
from millpond.wire.durations import Duration
from millpond.wire.errors import InvalidConfig

_log = logging.getLogger("millpond")

Granted = Literal["view", "read", "write", "administer"]
"""A permission that an access rule can grant. `"administer"` implies all the others."""


@dataclass(frozen=True, kw_only=True)
class AccessRule(AsDict):
    """An ACL entry that allows a subject to perform an operation on a resource.

    Anything that no rule allows is denied.

    With only `"view"`, a Kafka client can read partitions without a group, and an MQTT client can subscribe,
    but not to `$share/` or `$queue/`. A `Forbidden` error names `"read"` as the missing permission even where
    `"view"` would be enough.
    """

    subject: str
    """A principal's name, `role:NAME`, `tenant:NAME`, or `*` for everyone."""
    operation: str
    """The permission: `"view"`, `"read"`, `"write"` or `"administer"`."""
    resource: str
    """`topic:NAME`, `group:NAME`, `cluster` or `mqtt:FILTER`. A name that ends in `*` matches all names with
    that prefix, and the `*` cannot be escaped. In an MQTT topic filter, `{name}` stands for the principal's
    name.
    """

    def __str__(self) -> str:
        return f"{self.subject} {self.operation} {self.resource}"


@dataclass(frozen=True, kw_only=True)
class AccessDecision(AsDict):
    """The result of `RightsAdmin.test_access`: whether a principal may perform an operation."""

    allowed: bool
    rule: AccessRule | None
    """The rule that allows the operation. None if it is denied, or is allowed without a rule."""
    reason: str
    """The explanation of a denial."""
    warning: str = ""
    """A warning if the principal's name matches nobody, for example because it contains a wildcard."""

    def as_dict(self) -> dict[str, Any]:
        """Return the object that the command line prints as JSON. It omits `warning`."""
        return dict_of(self, without=("warning",))


@dataclass(frozen=True, kw_only=True)
class QuotaUsage(AsDict):
    """The usage of one quota limit."""

    subject: str
    """The principal or `tenant:NAME` that the quota applies to."""
    limit: str
    """The limit's name, which is an argument name of `RightsAdmin.set_quota`, such as `"write_rate"`."""
    used: int
    """The current usage, in the limit's unit. Each broker counts rates, connections and groups separately, so
    for those this is the highest value on any broker.
    """
    maximum: int
    """The limit's configured value."""
    throttled_seconds: float
    """The total time by which brokers have delayed responses for this rate limit since they started."""


class RightsAdmin:
    """The `client.admin` methods that manage permissions and quotas.

    Access rules are enforced only in clusters that require security. A role is a set of principals that share
    rules. A tenant is such a set with its own namespace: the topic that its members call `orders` is
    `NAME.orders` to everyone else, and they cannot access anything outside the namespace.

    Every call takes a `timeout` in seconds, where None means the client's timeout.
    """

    _connection: Connection

    async def add_rule(
        self, subject: str, operation: Granted, resource: str, *, timeout: Duration | None = None
    ) -> None:
        """Grant a permission by adding an `AccessRule`.

        The rule is in effect on every running broker when the call returns. Adding an existing rule has no
        effect. A warning is logged if the subject matches nobody.

        Args:
            subject: A principal's name, `role:NAME`, `tenant:NAME`, or `*` for everyone.
            operation: The permission to grant. `"administer"` implies all the others.
            resource: `topic:NAME`, `group:NAME`, `cluster` or `mqtt:FILTER`. A name that ends in `*` matches
                all names with that prefix, and the `*` cannot be escaped. In an MQTT topic filter, `{name}`
                stands for the principal's name.
            timeout: Seconds to wait. None uses the client's timeout.

        Raises:
            InvalidRequest: The rule is invalid, or the cluster has too many rules.
        """
        rule = calls.rule_of(subject, operation, resource)
        _warn(await calls.change_rules(self._connection, self._connection.deadline(timeout), added=[rule]))

    async def add_viewer(self, subject: str, *, timeout: Duration | None = None) -> list[AccessRule]:
        """Grant read-only access to all topics, groups and jobs.

        For a member of a tenant, the access covers only that tenant.

        Args:
            subject: A principal's name, `role:NAME`, `tenant:NAME`, or `*` for everyone.
            timeout: Seconds to wait. None uses the client's timeout.

        Returns:
            The rules, which are added together: `"view"` on `cluster`, `group:*` and `topic:*`.

        Raises:
            InvalidRequest: The subject is invalid, or the cluster has too many rules.
        """
        rules = [calls.rule_of(subject, "view", resource) for resource in ("cluster", "group:*", "topic:*")]
        _warn(await calls.change_rules(self._connection, self._connection.deadline(timeout), added=rules))
        return list(map(_to_access_rule, rules))

    async def remove_rule(
        self, subject: str, operation: Granted, resource: str, *, timeout: Duration | None = None
    ) -> None:
        """Remove an access rule.

        Principals that lose a permission are denied from then on, even on streams that are already open.

        Args:
            subject: The rule's subject, as `RightsAdmin.list_rules` shows it.
            operation: The permission that the rule grants.
            resource: The rule's resource, such as `topic:orders`.
            timeout: Seconds to wait. None uses the client's timeout.

        Raises:
            InvalidRequest: The rule does not exist.
        """
        rule = calls.rule_of(subject, operation, resource)
        await calls.change_rules(self._connection, self._connection.deadline(timeout), removed=[rule])

    async def list_rules(self, *, timeout: Duration | None = None) -> list[AccessRule]:
        """List all access rules, sorted by subject."""
        found = await calls.list_rules(self._connection, self._connection.deadline(timeout))
        return list(map(_to_access_rule, found.rules))

    async def test_access(
        self,
        principal: str,
        operation: Granted | Literal["describe"],
        resource: str,
        *,
        timeout: Duration | None = None,
    ) -> AccessDecision:
        """Check whether a principal may perform an operation, without performing it.

        Args:
            principal: The name of a token, user or client certificate.
            operation: The permission to check. Any permission on a topic or group allows `"describe"`.
            resource: The resource to check, such as `topic:orders`, `group:billing` or `cluster`.
            timeout: Seconds to wait. None uses the client's timeout.

        Returns:
            The decision, with the rule that allows the operation or the reason for denying it.
        """
        asked = calls.rule_of(principal, operation, resource)
        found = await calls.test_access(self._connection, asked, self._connection.deadline(timeout))
        return AccessDecision(
            allowed=found.allowed,
            rule=None if found.rule is None else _to_access_rule(found.rule),
            reason=found.reason,
            warning=found.warning,
        )

    async def add_members(
        self, party: str, *principals: str, adopt: bool = False, timeout: Duration | None = None
    ) -> None:
        """Add principals to a role or tenant.

        Args:
            party: `role:NAME` or `tenant:NAME`. It is created if it does not exist.
            *principals: The names of the principals to add. A principal can belong to at most one tenant.
            adopt: Whether a new tenant takes over the existing topics and groups whose names have its prefix.
            timeout: Seconds to wait. None uses the client's timeout.

        Raises:
            InvalidRequest: A name is invalid, a principal already belongs to another tenant, or there would
                be too many members, roles or tenants. Also if a new tenant's prefix is in use.
        """
        deadline = self._connection.deadline(timeout)
        if not adopt:
            await calls.check_no_groups(self._connection, party, deadline)
        _warn(await calls.change_members(self._connection, party, deadline, added=principals, adopt=adopt))

    async def remove_members(self, party: str, *principals: str, timeout: Duration | None = None) -> None:
        """Remove principals from a role or tenant.

        A role or tenant ceases to exist when its last member is removed, but a tenant's data is kept. A
        principal that leaves a tenant loses its own rules and its roles.

        Args:
            party: `role:NAME` or `tenant:NAME`.
            *principals: The names of the members to remove.
            timeout: Seconds to wait. None uses the client's timeout.

        Raises:
            InvalidRequest: `party` is invalid, a principal is not a member, or the removal would widen a
                principal's access. That happens if it has a token or password and, once it is outside its
                tenant, a rule for `*` would give it access to tenants.
        """
        deadline = self._connection.deadline(timeout)
        await calls.change_members(self._connection, party, deadline, removed=principals)

    async def list_members(self, *, timeout: Duration | None = None) -> dict[str, tuple[str, ...]]:
        """Return the members of each role and tenant, keyed by `role:NAME` or `tenant:NAME`."""
        found = await calls.list_rules(self._connection, self._connection.deadline(timeout))
        return dict(found.members)

    async def set_quota(
        self,
        subject: str,
        *,
        write_rate: int | EllipsisType | None = ...,
        read_rate: int | EllipsisType | None = ...,
        connections: int | EllipsisType | None = ...,
        stored_bytes: int | EllipsisType | None = ...,
        topics: int | EllipsisType | None = ...,
        partitions: int | EllipsisType | None = ...,
        groups: int | EllipsisType | None = ...,
        timeout: Duration | None = None,
    ) -> None:
        """Set or remove quota limits for a principal or tenant.

        Limits that you omit are unchanged, and None removes a limit. `stored_bytes`, `topics`, `partitions`
        and `groups` are for tenants only, and an operation that would exceed them raises `QuotaExceeded`.
        Replicas do not count toward them.

        A scheduled message counts toward `write_rate` when it is scheduled, and toward `stored_bytes` once it
        is sent. Schemas are counted only when another one is registered, and never cause a send to fail.
        Topics that are created concurrently through several brokers can together exceed a limit.

        Args:
            subject: A principal's name, or `tenant:NAME`.
            write_rate: The maximum bytes written per second, per broker. Faster clients are throttled.
            read_rate: The maximum bytes read per second, per broker. Faster clients are throttled.
            connections: The maximum number of connections per broker. Further connections are refused.
            stored_bytes: The maximum bytes that the tenant stores in the cluster.
            topics: The maximum number of the tenant's topics in the cluster.
            partitions: The maximum number of the tenant's partitions in the cluster.
            groups: The maximum number of the tenant's groups per broker.
            timeout: Seconds to wait. None uses the client's timeout.

        Raises:
            InvalidConfig: A limit is invalid. The error names it.
            InvalidRequest: The subject is invalid, or the cluster has too many quotas.
        """
        given = {
            "write_rate": write_rate,
            "read_rate": read_rate,
            "connections": connections,
            "stored_bytes": stored_bytes,
            "topics": topics,
            "partitions": partitions,
            "groups": groups,
        }
        limits = {
            name: _checked_limit(name, value) for name, value in given.items() if value not in (..., None)
        }
        unset = [name for name, value in given.items() if value is None]
        deadline = self._connection.deadline(timeout)
        await calls.change_quota(self._connection, subject, deadline, limits=limits, unset=unset)

    async def describe_quotas(self, *, timeout: Duration | None = None) -> list[QuotaUsage]:
        """Return the usage of every quota limit, sorted by subject."""
        answers = await calls.describe_quotas(self._connection, self._connection.deadline(timeout))
        newest = max((answer.version for answer in answers), default=0)
        # The newest answers say which quotas exist. The usage comes from all answers.
        known = {
            (each.subject, each.limit): each.maximum
            for answer in answers
            if answer.version == newest
            for each in answer.limits
        }
        found = [each for answer in answers for each in answer.limits]
        return [
            QuotaUsage(
                subject=subject,
                limit=limit,
                used=max(each.used for each in found if (each.subject, each.limit) == (subject, limit)),
                maximum=maximum,
                throttled_seconds=sum(
                    each.throttled_ms for each in found if (each.subject, each.limit) == (subject, limit)
                )
                / 1000,
            )
            for (subject, limit), maximum in known.items()
        ]


def _checked_limit(name: str, value: object) -> int:
    if not isinstance(value, int) or isinstance(value, bool) or not 0 <= value < 1 << 63:
        raise InvalidConfig(key=name, reason=f"{value!r} is not a whole number of at least 1")
    return value


def _to_access_rule(rule: calls.Rule) -> AccessRule:
    resource = f"{rule.kind}:{rule.name}" if rule.name else rule.kind
    return AccessRule(subject=rule.subject, operation=rule.operation, resource=resource)


def _warn(warnings: list[str]) -> None:
    for warning in warnings:
        _log.warning("%s", warning)
