"""What the metadata have about access: who there is, and what they may do.

It is empty by default, and snapshots of a cluster without it are those of before feature level 5, because
brokers compare digests. A part that is empty is left out in the same way.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Any, Final

from millpond.wire.credentials import Verifier
from millpond_broker.core.access import stored
from millpond_broker.core.access.credentials import Token, User
from millpond_broker.core.access.rules import NO_RIGHTS, Rights


@dataclass(frozen=True, slots=True)
class AccessImage:
    """All mappings are read-only, and sorted by key."""

    tokens: Mapping[str, Token] = field(default_factory=lambda: MappingProxyType({}))
    """By id."""
    users: Mapping[str, User] = field(default_factory=lambda: MappingProxyType({}))
    """By name."""
    rights: Rights = NO_RIGHTS
    """The same object as long as no command changes it."""
    has_withdrawals: bool = False
    """Whether a token, user, rule or member was ever removed."""


NO_ACCESS: Final = AccessImage()


def to_values(access: AccessImage) -> dict[str, Any]:
    """Convert it to plain values, as `to_snapshot` does with the rest of an image: nothing if it is empty."""
    parts = {
        "tokens": {key: _token(token) for key, token in access.tokens.items()},
        "users": {name: _user(user) for name, user in access.users.items()},
        "rights": stored.to_values(access.rights),
        "withdrawals": access.has_withdrawals,
    }
    found = {name: part for name, part in parts.items() if part}
    return {"access": found} if found else {}


def from_values(values: Mapping[str, Any]) -> AccessImage:
    """Convert the plain values of an image back."""
    access = values.get("access", {})
    tokens, users = access.get("tokens", {}), access.get("users", {})
    return AccessImage(
        tokens=MappingProxyType({key: _to_token(tokens[key]) for key in sorted(tokens)}),
        users=MappingProxyType({name: _to_user(users[name]) for name in sorted(users)}),
        rights=stored.from_values(access.get("rights", {})),
        has_withdrawals=access.get("withdrawals", False),
    )


def _token(token: Token) -> list[Any]:
    return [token.name, token.token_hash.hex(), token.created_ms, token.expires_ms]


def _to_token(values: list[Any]) -> Token:
    name, token_hash, created_ms, expires_ms = values
    return Token(name, bytes.fromhex(token_hash), created_ms, expires_ms)


def _user(user: User) -> list[Any]:
    salt, iterations, stored_key, server_key = user.verifier
    return [salt.hex(), iterations, stored_key.hex(), server_key.hex()]


def _to_user(values: list[Any]) -> User:
    salt, iterations, stored_key, server_key = values
    keys = bytes.fromhex(stored_key), bytes.fromhex(server_key)
    return User(Verifier(bytes.fromhex(salt), iterations, *keys))
