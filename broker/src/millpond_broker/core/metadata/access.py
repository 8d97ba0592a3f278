"""The part of the metadata about access: tokens, users, issuers and rights.

This part is empty by default. Snapshots leave out whatever is empty, and so equal those of versions from
before feature level 5. That matters because brokers compare digests of their snapshots.

The handlers in `credentials`, `issuers` and `rights` change this part.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from types import MappingProxyType
from typing import Any, Final

from millpond.wire.credentials import ScramKeys, Verifier
from millpond_broker.core.access import stored
from millpond_broker.core.access.credentials import Issuer, IssuerSettings, Provider, Token, User
from millpond_broker.core.access.rules import NO_RIGHTS, Rights


@dataclass(frozen=True, slots=True)
class AccessImage:
    """Tokens, users, issuers and rights. All mappings are read-only, and sorted by key."""

    tokens: Mapping[str, Token] = field(default_factory=lambda: MappingProxyType({}))
    """The tokens, by id."""
    users: Mapping[str, User] = field(default_factory=lambda: MappingProxyType({}))
    """The users, by name."""
    rights: Rights = NO_RIGHTS
    """Stays the same object until a command changes the rights."""
    has_withdrawals: bool = False
    """Whether a token, user, issuer, rule or member was ever removed. A restore must not undo that."""
    issuers: Mapping[str, Issuer] = field(default_factory=lambda: MappingProxyType({}))
    """The issuers, by name. Stays the same object until a command changes one."""


NO_ACCESS: Final = AccessImage()


def to_values(access: AccessImage) -> dict[str, Any]:
    """Convert `access` to plain values for `to_snapshot`. The result is empty if `access` is."""
    parts = {
        "tokens": {key: _token_values(token) for key, token in access.tokens.items()},
        "users": {name: _user_values(user) for name, user in access.users.items()},
        "rights": stored.to_values(access.rights),
        "withdrawals": access.has_withdrawals,
        "issuers": {name: _issuer_document(issuer) for name, issuer in access.issuers.items()},
    }
    non_empty = {name: part for name, part in parts.items() if part}
    return {"access": non_empty} if non_empty else {}


def from_values(values: Mapping[str, Any]) -> AccessImage:
    """Read the access part from the plain values of an image."""
    access = values.get("access", {})
    tokens = access.get("tokens", {})
    users = access.get("users", {})
    issuers = access.get("issuers", {})
    return AccessImage(
        tokens=MappingProxyType({key: _to_token(tokens[key]) for key in sorted(tokens)}),
        users=MappingProxyType({name: _to_user(users[name]) for name in sorted(users)}),
        rights=stored.from_values(access.get("rights", {})),
        has_withdrawals=access.get("withdrawals", False),
        issuers=MappingProxyType({name: _to_issuer(**issuers[name]) for name in sorted(issuers)}),
    )


def _token_values(token: Token) -> list[Any]:
    return [token.name, token.token_hash.hex(), token.created_ms, token.expires_ms, *token.groups]


def _to_token(values: list[Any]) -> Token:
    name, token_hash, created_ms, expires_ms, *groups = values
    return Token(name, bytes.fromhex(token_hash), created_ms, expires_ms, tuple(groups))


def _user_values(user: User) -> list[Any]:
    salt, iterations, stored_key, server_key = user.verifier
    other_keys = ([key.hex() for key in pair] for pair in user.other_keys)
    return [salt.hex(), iterations, stored_key.hex(), server_key.hex(), *other_keys]


def _to_user(values: list[Any]) -> User:
    salt, iterations, stored_key, server_key, *other_pairs = values
    verifier = Verifier(bytes.fromhex(salt), iterations, bytes.fromhex(stored_key), bytes.fromhex(server_key))
    other_keys = tuple(ScramKeys(*map(bytes.fromhex, pair)) for pair in other_pairs)
    return User(verifier, other_keys)


def _to_issuer(settings: dict[str, Any], provider: dict[str, Any] | None, **state: Any) -> Issuer:
    if provider is None:
        return Issuer(IssuerSettings(**settings), None, **state)
    provider = provider | {name: tuple(provider[name]) for name in ("keys", "scopes")}
    return Issuer(IssuerSettings(**settings), Provider(**provider), **state)


def _issuer_document(issuer: Issuer) -> dict[str, Any]:
    document = asdict(issuer)
    if not issuer.settings.match_client_id:
        del document["settings"]["match_client_id"]  # brokers below level 24 reject the key
    return document
