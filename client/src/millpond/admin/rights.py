"""The methods of `client.admin` for access rules, roles, tenants and quotas."""

from __future__ import annotations

import logging
from dataclasses import dataclass
from types import EllipsisType
from typing import Any, Literal

from millpond._transport.admin import rights as calls
from millpond._transport.connection import Connection
from millpond.wire.as_dict import AsDict, dict_of
from millpond.wire.durations import Duration
from millpond.wire.errors import InvalidConfig

_log = logging.getLogger("millpond")

Granted = Literal["view", "read", "write", "administer"]


@dataclass(frozen=True, kw_only=True)
class AccessRule(AsDict):
    """Allows `subject` an operation. Without a rule, nothing is allowed.

    The subject is the name of a principal, `role:NAME`, `tenant:NAME`, or `*` for everybody. The resource is
    `topic:NAME`, `group:NAME` or `cluster`; a name that ends in `*` matches all names with that prefix.
    `mqtt:FILTER` is an MQTT topic filter, in which `{name}` stands for the principal's name.

    The `*` cannot be escaped. With only `view`, a Kafka client can read partitions without a group, and an
    MQTT client can subscribe, but not to `$share/` or `$queue/`. Forbidden names `read` as the missing right
    even where `view` would do.
    """

    subject: str
    operation: str
    resource: str

    def __str__(self) -> str:
        return f"{self.subject} {self.operation} {self.resource}"


@dataclass(frozen=True, kw_only=True)
class AccessDecision(AsDict):
    """Whether a principal may do something. `rule` is the rule that allows it; `reason` explains a denial."""

    allowed: bool
    rule: AccessRule | None
    reason: str
    warning: str = ""
    """Set if the principal's name matches nobody, for example because it has a wildcard."""

    def as_dict(self) -> dict[str, Any]:
        """Return the object that the command line prints as JSON. It omits `warning`."""
        return dict_of(self, without=("warning",))


@dataclass(frozen=True, kw_only=True)
class QuotaUsage(AsDict):
    """How much of a limit is used. `limit` is its name: see `RightsAdmin.set_quota`. Each broker counts
    rates, connections and groups for itself; `used` is then the highest value of any broker.
    """

    subject: str
    limit: str
    used: int
    maximum: int
    throttled_seconds: float
    """Total time for which brokers have delayed responses since they started, because of this rate limit."""


class RightsAdmin:
    """Describes and changes what principals may do. Every call takes a `timeout` in seconds.

    Rules apply in clusters that require security. A role is a set of principals that share rules. A tenant is
    such a set with its own namespace: its principals call `orders` what everybody else calls `NAME.orders`,
    and reach nothing else.
    """

    _connection: Connection

    async def add_rule(
        self, subject: str, operation: Granted, resource: str, *, timeout: Duration | None = None
    ) -> None:
        """Add an `AccessRule`. It is in effect on every running broker when this returns. Adding a rule again
        changes nothing. Logs a warning if the subject matches nobody. Raises InvalidRequest.
        """
        rule = calls.rule_of(subject, operation, resource)
        _warn(await calls.change_rules(self._connection, self._connection.deadline(timeout), added=[rule]))

    async def add_viewer(self, subject: str, *, timeout: Duration | None = None) -> list[AccessRule]:
        """Let a subject see all topics, groups and jobs, or all of its tenant, and change nothing. Return the
        rules for that, which are added together. Raises InvalidRequest.
        """
        rules = [calls.rule_of(subject, "view", resource) for resource in ("cluster", "group:*", "topic:*")]
        _warn(await calls.change_rules(self._connection, self._connection.deadline(timeout), added=rules))
        return list(map(_to_access_rule, rules))

    async def remove_rule(
        self, subject: str, operation: Granted, resource: str, *, timeout: Duration | None = None
    ) -> None:
        """Remove a rule. Principals that lose a right by this are refused from then on, also on open streams.
        Raises InvalidRequest if there is no such rule.
        """
        rule = calls.rule_of(subject, operation, resource)
        await calls.change_rules(self._connection, self._connection.deadline(timeout), removed=[rule])

    async def list_rules(self, *, timeout: Duration | None = None) -> list[AccessRule]:
        """List all rules, by subject."""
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
        """Tell whether a principal may do something, and by which rule, without doing it."""
        asked = calls.rule_of(principal, operation, resource)
        found = await calls.test_access(self._connection, asked, self._connection.deadline(timeout))
        return AccessDecision(
            allowed=found.allowed,
            rule=None if found.rule is None else _to_access_rule(found.rule),
            reason=found.reason,
            warning=found.warning,
        )

    async def add_members(self, party: str, *principals: str, timeout: Duration | None = None) -> None:
        """Add principals to `role:NAME` or `tenant:NAME`, which need not exist yet. A principal belongs to
        one tenant at most. Raises InvalidRequest.
        """
        deadline = self._connection.deadline(timeout)
        _warn(await calls.change_members(self._connection, party, deadline, added=principals))

    async def remove_members(self, party: str, *principals: str, timeout: Duration | None = None) -> None:
        """Remove principals from a role or tenant, which ceases to exist with its last member. What a tenant
        has stored stays. A principal that leaves a tenant loses its own rules and its roles.

        Raises InvalidRequest. That includes a removal that would widen a principal's reach: it has a token or
        a password, and once it is outside of its tenant, a rule for `*` would give it access to tenants.
        """
        deadline = self._connection.deadline(timeout)
        await calls.change_members(self._connection, party, deadline, removed=principals)

    async def list_members(self, *, timeout: Duration | None = None) -> dict[str, tuple[str, ...]]:
        """Return the principals of each role and tenant, by `role:NAME` and `tenant:NAME`."""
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
        """Limit what a principal or `tenant:NAME` uses. Omitted limits are unchanged; None removes a limit.

        `write_rate` and `read_rate` are in bytes a second: clients that exceed them are throttled.
        Connections beyond `connections` are refused. These three limits and `groups` apply per broker. The
        other limits are for tenants, and exclude replicas: what would exceed them raises QuotaExceeded.
        Raises InvalidConfig, which names the limit, and InvalidRequest.

        A scheduled message counts towards `write_rate` when it is scheduled, and towards `stored_bytes` once
        it is sent. Schemas count only when a further one is registered, and never make a send fail. Topics
        created through several brokers at once can together exceed the limit.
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
        """Return the usage of every quota, by subject."""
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
