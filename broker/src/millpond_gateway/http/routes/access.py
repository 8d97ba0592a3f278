"""Routes that say who the caller is, and who may do what."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

from millpond.admin.rights import AccessDecision, AccessRule, Granted, QuotaUsage
from millpond.errors import InvalidRequest
from millpond_gateway.http.gateway import Gateway
from millpond_gateway.http.operations import HttpCall, Operation, to_milliseconds
from millpond_gateway.http.pages import Listing, Next, Total, listing_of

Subject = Annotated[str, msgspec.Meta(max_length=1000, examples=["role:support"])]
Resource = Annotated[str, msgspec.Meta(max_length=1000, examples=["topic:orders"])]


class Right(msgspec.Struct, kw_only=True):
    """Something that the caller may do. A name that ends in `*` matches all names with that prefix."""

    operation: str
    resource: str


class Me(msgspec.Struct, kw_only=True):
    """The caller, and its rights in the names that it uses. `administer` on `cluster` allows everything."""

    name: str
    kind: str
    groups: list[str]
    roles: list[str]
    tenant: str
    secured: bool
    rules: list[Right]


class GivenRule(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """A rule for a principal, `role:NAME`, `tenant:NAME` or `*`."""

    subject: Subject
    operation: Granted
    resource: Resource


class AccessQuestion(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """What a principal would do. Give all three."""

    principal: Subject = ""
    operation: Literal["describe", "view", "read", "write", "administer"] = "read"
    resource: Resource = ""


class Rules(msgspec.Struct, kw_only=True):
    """Rules, by subject."""

    rules: list[AccessRule]
    total: Total
    next: Next = None


class PartyMember(msgspec.Struct, kw_only=True):
    """A principal in `role:NAME` or `tenant:NAME`."""

    party: str
    principal: str


class PartyMembers(msgspec.Struct, kw_only=True):
    """The members of roles and tenants."""

    members: list[PartyMember]
    total: Total
    next: Next = None


class Quotas(msgspec.Struct, kw_only=True):
    """Limits, and how much of them is used."""

    quotas: list[QuotaUsage]
    total: Total
    next: Next = None


class Token(msgspec.Struct, kw_only=True):
    """A token, without its secret. `state` is valid, expires soon or expired."""

    id: str
    name: str
    created: int
    expires: int | None
    state: str


class Tokens(msgspec.Struct, kw_only=True):
    """Tokens, by name."""

    tokens: list[Token]
    total: Total
    next: Next = None


class User(msgspec.Struct, kw_only=True):
    """A user with a password."""

    name: str


class Users(msgspec.Struct, kw_only=True):
    """Users, by name."""

    users: list[User]
    total: Total
    next: Next = None


class Issuer(msgspec.Struct, kw_only=True):
    """A trusted identity provider. `error` says why the latest fetch of its keys has failed, if it has."""

    name: str
    url: str
    audience: str
    name_claim: str
    groups_claim: str
    kubernetes: bool
    keys: int
    error: str


class Issuers(msgspec.Struct, kw_only=True):
    """Issuers, by name."""

    issuers: list[Issuer]
    total: Total
    next: Next = None


async def me(gateway: Gateway, _call: HttpCall) -> Me:
    """Say who the caller is, and what it may do."""
    found = await (await gateway.admin()).identify()
    return Me(
        name=found.name,
        kind=found.kind,
        groups=list(found.groups),
        roles=list(found.roles),
        tenant=found.tenant,
        secured=found.secured,
        rules=[Right(operation=operation, resource=resource) for operation, resource in found.rights],
    )


async def list_rules(gateway: Gateway, call: HttpCall) -> Rules:
    """List the access rules."""
    found = await (await gateway.admin()).list_rules()
    rules, after, total = listing_of(found, call.query, str, str)
    return Rules(rules=rules, total=total, next=after)


async def add_rule(gateway: Gateway, call: HttpCall) -> None:
    """Add an access rule."""
    rule: GivenRule = call.body
    await (await gateway.admin()).add_rule(rule.subject, rule.operation, rule.resource)


async def remove_rule(gateway: Gateway, call: HttpCall) -> None:
    """Remove an access rule."""
    rule: GivenRule = call.body
    await (await gateway.admin()).remove_rule(rule.subject, rule.operation, rule.resource)


async def test_access(gateway: Gateway, call: HttpCall) -> AccessDecision:
    """Say whether a principal may do something, and by which rule."""
    asked: AccessQuestion = call.query
    if not asked.principal:
        raise InvalidRequest(reason="parameter 'principal' is missing")
    return await (await gateway.admin()).test_access(asked.principal, asked.operation, asked.resource)


async def list_party_members(gateway: Gateway, call: HttpCall) -> PartyMembers:
    """List the members of roles and tenants."""
    parties = await (await gateway.admin()).list_members()
    pairs = [(party, name) for party, names in parties.items() for name in names]
    page, after, total = listing_of(pairs, call.query, lambda pair: pair, tuple[str, str])
    members = [PartyMember(party=party, principal=name) for party, name in page]
    return PartyMembers(members=members, total=total, next=after)


async def list_quotas(gateway: Gateway, call: HttpCall) -> Quotas:
    """List quotas: all of them, or without the right to read the cluster, the caller's own."""
    found = await (await gateway.admin()).describe_quotas()
    quotas, after, total = listing_of(found, call.query, lambda it: (it.subject, it.limit), tuple[str, str])
    return Quotas(quotas=quotas, total=total, next=after)


async def list_tokens(gateway: Gateway, call: HttpCall) -> Tokens:
    """List tokens, without their secrets."""
    found = await (await gateway.admin()).list_tokens()
    page, after, total = listing_of(found, call.query, lambda it: (it.name, it.id), tuple[str, str])
    tokens = [
        Token(
            id=each.id,
            name=each.name,
            created=to_milliseconds(each.created),
            expires=None if each.expires is None else to_milliseconds(each.expires),
            state=each.state,
        )
        for each in page
    ]
    return Tokens(tokens=tokens, total=total, next=after)


async def list_users(gateway: Gateway, call: HttpCall) -> Users:
    """List the users who have passwords."""
    names, after, total = listing_of(await (await gateway.admin()).list_users(), call.query, str, str)
    return Users(users=[User(name=name) for name in names], total=total, next=after)


async def list_issuers(gateway: Gateway, call: HttpCall) -> Issuers:
    """List the identity providers whose tokens the cluster accepts."""
    found = await (await gateway.admin()).list_issuers()
    page, after, total = listing_of(found, call.query, lambda it: it.name, str)
    issuers = msgspec.convert(page, list[Issuer], from_attributes=True)
    return Issuers(issuers=issuers, total=total, next=after)


_ACCESS = "/v1/access"
OPERATIONS = (
    Operation(method="GET", path="/v1/me", run=me, answer=Me),
    Operation(method="GET", path=f"{_ACCESS}/rules", run=list_rules, query=Listing, answer=Rules),
    Operation(method="POST", path=f"{_ACCESS}/rules", run=add_rule, body=GivenRule, status=204),
    Operation(method="DELETE", path=f"{_ACCESS}/rules", run=remove_rule, body=GivenRule, status=204),
    Operation(
        method="GET", path=f"{_ACCESS}/test", run=test_access, query=AccessQuestion, answer=AccessDecision
    ),
    Operation(
        method="GET", path=f"{_ACCESS}/members", run=list_party_members, query=Listing, answer=PartyMembers
    ),
    Operation(method="GET", path=f"{_ACCESS}/quotas", run=list_quotas, query=Listing, answer=Quotas),
    Operation(method="GET", path=f"{_ACCESS}/tokens", run=list_tokens, query=Listing, answer=Tokens),
    Operation(method="GET", path=f"{_ACCESS}/users", run=list_users, query=Listing, answer=Users),
    Operation(method="GET", path=f"{_ACCESS}/issuers", run=list_issuers, query=Listing, answer=Issuers),
)
