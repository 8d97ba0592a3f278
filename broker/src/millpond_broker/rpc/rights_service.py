"""The gRPC handlers of RightsService: access rules, roles, tenants and quotas.

`rpc/server.py` registers the service. The rights that each method needs are in `rpc/rights.py`.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import grpc

from millpond.v1 import rights_pb2 as pb
from millpond.wire.errors import InvalidRequest
from millpond_broker.access.authorizer import permission_for_name
from millpond_broker.access.context import current
from millpond_broker.broker import Broker
from millpond_broker.core.access.issuers import is_group, is_local
from millpond_broker.core.access.principal import Principal
from millpond_broker.core.access.rules import TENANT, Kind, Operation, Resource, Rule
from millpond_broker.core.access.tenants import check_starts_empty
from millpond_broker.core.metadata.commands import ChangeMembers, ChangeQuota, ChangeRules, Command, RuleTexts
from millpond_broker.core.metadata.subjects import subject_warnings
from millpond_broker.rpc.admin import CHANGE_BYTES_MAX
from millpond_broker.rpc.calls import unary
from millpond_broker.rpc.gate import sees_cluster


class RightsService:
    """Changes and lists access rules, members of roles and tenants, and quotas."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker

    def handlers(self) -> dict[str, grpc.RpcMethodHandler[Any, Any]]:
        """Return the gRPC handlers by method name."""
        return {
            "ChangeRules": unary(pb.ChangeRulesRequest, self._change_rules, CHANGE_BYTES_MAX),
            "ChangeMembers": unary(pb.ChangeMembersRequest, self._change_members, CHANGE_BYTES_MAX),
            "ListRules": unary(pb.ListRulesRequest, self._list),
            "TestAccess": unary(pb.TestAccessRequest, self._test_access),
            "ChangeQuota": unary(pb.ChangeQuotaRequest, self._change_quota, CHANGE_BYTES_MAX),
            "DescribeQuotas": unary(pb.DescribeQuotasRequest, self._describe_quotas),
        }

    async def _change_rules(self, request: pb.ChangeRulesRequest) -> pb.RightsChanged:
        return await self._propose_change(
            ChangeRules(_rule_texts(request.added), _rule_texts(request.removed)),
            [rule.subject for rule in request.added],
        )

    async def _change_members(self, request: pb.ChangeMembersRequest) -> pb.RightsChanged:
        image = self._broker.metadata()
        if request.added and not (request.adopt or image.role.is_read_only):
            check_starts_empty(image, request.party)
        return await self._propose_change(
            ChangeMembers(request.party, tuple(request.added), tuple(request.removed)), request.added
        )

    async def _change_quota(self, request: pb.ChangeQuotaRequest) -> pb.RightsChanged:
        if request.set and is_group(request.subject, self._broker.metadata().access.issuers):
            raise InvalidRequest(reason="a group has no quota; put it into a tenant, and give that one")
        limits = tuple(sorted(request.set.items()))
        return await self._propose_change(ChangeQuota(request.subject, limits, tuple(request.unset)))

    async def _describe_quotas(self, _request: pb.DescribeQuotasRequest) -> pb.DescribeQuotasResponse:
        image = self._broker.metadata()
        caller = current()
        own = (caller.principal.name, f"{TENANT}{caller.tenant}")
        return pb.DescribeQuotasResponse(
            limits=[
                pb.UsedLimit(**used._asdict())
                for used in self._broker.quotas.usage(image)
                if used.subject in own or sees_cluster()
            ],
            version=image.version,
        )

    async def _list(self, _request: pb.ListRulesRequest) -> pb.ListRulesResponse:
        image = self._broker.metadata()
        rights = image.access.rights
        return pb.ListRulesResponse(
            rules=map(_rule_message, rights.rules),
            parties=[pb.Party(name=name, members=members) for name, members in rights.members.items()],
            version=image.version,
        )

    async def _test_access(self, request: pb.TestAccessRequest) -> pb.TestAccessResponse:
        if request.operation not in tuple(Operation) or request.kind not in tuple(Kind):
            raise InvalidRequest(
                reason=f"the operation must be one of {', '.join(Operation)}, and the resource one of"
                f" {', '.join(Kind)}; not {request.operation!r} and {request.kind!r}"
            )
        image = self._broker.metadata()
        operation = Operation(request.operation)
        resource = Resource(Kind(request.kind), request.name)
        if resource.kind is Kind.TOPIC:
            operation, resource = permission_for_name(image, operation, request.name)
        principal = Principal(
            request.principal, "token", is_local=is_local(request.principal, image.access.issuers)
        )
        caller = self._broker.access.caller(principal, image.access.rights)
        decision = caller.decide(operation, resource)
        return pb.TestAccessResponse(
            allowed=decision.allowed,
            rule=None if decision.rule is None else _rule_message(decision.rule),
            reason=decision.reason,
            warning="".join(subject_warnings([request.principal], image.access)),
        )

    async def _propose_change(self, command: Command, subjects: Iterable[str] = ()) -> pb.RightsChanged:
        warnings = subject_warnings(subjects, self._broker.metadata().access)
        return pb.RightsChanged(version=await self._broker.change(command), warnings=warnings)


def _rule_message(rule: Rule) -> pb.AccessRule:
    return pb.AccessRule(subject=rule.subject, operation=rule.operation, kind=rule.kind, name=rule.name)


def _rule_texts(rules: Iterable[pb.AccessRule]) -> tuple[RuleTexts, ...]:
    return tuple((rule.subject, rule.operation, rule.kind, rule.name) for rule in rules)
