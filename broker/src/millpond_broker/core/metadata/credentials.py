"""The handlers of commands about tokens and users."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from millpond.wire.credentials import (
    HASHES,
    ITERATIONS_MAX,
    ITERATIONS_MIN,
    KEY_BYTES,
    SALT_BYTES,
    Verifier,
    is_principal_name,
    is_token_id,
)
from millpond.wire.errors import InvalidRequest
from millpond_broker.core.access.changes import sorted_read_only
from millpond_broker.core.access.credentials import Token, User
from millpond_broker.core.metadata.commands import DeleteUser, RevokeToken, SetToken, SetUser
from millpond_broker.core.metadata.image import MetadataImage
from millpond_broker.core.metadata.results import Applied
from millpond_broker.core.metadata.stored_levels import DEVICES_LEVEL, WITHDRAWALS_LEVEL

TOKENS_MAX: Final = 20_000
"""The maximum number of tokens, and also of users. Every image holds all of them."""
OLDER_TOKENS_MAX: Final = 10_000
"""The maximum number of tokens, and also of users, below DEVICES_LEVEL."""
OTHER_KEYS_MAX: Final = 3
"""A password has four pairs of keys: two forms, by two hash functions. The verifier has the first pair."""
FORGOTTEN_MS: Final = 30 * 24 * 3_600_000
"""Creating a token removes the tokens that expired at least this long ago."""


def set_token(image: MetadataImage, _index: int, command: SetToken) -> tuple[MetadataImage, Applied]:
    """Add a token, or replace the one with this id."""
    _require(is_token_id(command.token_id), "the id of a token has 1 to 40 of the characters a-z 0-9 -")
    _check_name(command.name)
    _require(len(command.token_hash) == KEY_BYTES, f"the hash of a token has {KEY_BYTES} bytes")
    tokens = {
        key: token
        for key, token in image.access.tokens.items()
        if not _is_expired_at(token, command.created_ms - FORGOTTEN_MS)
    }
    tokens[command.token_id] = Token(command.name, command.token_hash, command.created_ms, command.expires_ms)
    # Tokens that expired more recently stay while there is room. The oldest give way first.
    expired = sorted(
        (token.expires_ms, key) for key, token in tokens.items() if _is_expired_at(token, command.created_ms)
    )
    tokens_max = credentials_max(image)
    excess = max(0, len(tokens) - tokens_max)
    for _, key in expired[:excess]:
        del tokens[key]
    _require(len(tokens) <= tokens_max, f"the cluster has {tokens_max} tokens, the most allowed")
    return _with_access(image, tokens=tokens), Applied()


def revoke_token(image: MetadataImage, _index: int, command: RevokeToken) -> tuple[MetadataImage, Applied]:
    """Remove a token."""
    _require(command.token_id in image.access.tokens, f"there is no token {command.token_id!r}")
    remaining = {key: token for key, token in image.access.tokens.items() if key != command.token_id}
    if image.access.tokens[command.token_id].issuer:  # no backup has a session, so none could bring it back
        return _with_access(image, tokens=remaining), Applied()
    return with_withdrawal_recorded(_with_access(image, tokens=remaining)), Applied()


def set_user(image: MetadataImage, _index: int, command: SetUser) -> tuple[MetadataImage, Applied]:
    """Add a user, or change the password of one."""
    _check_name(command.name)
    verifier = Verifier(command.salt, command.iterations, command.stored_key, command.server_key)
    _require(SALT_BYTES <= len(verifier.salt) <= KEY_BYTES, f"the salt has {SALT_BYTES} to {KEY_BYTES} bytes")
    _require(
        ITERATIONS_MIN <= verifier.iterations <= ITERATIONS_MAX,
        f"{ITERATIONS_MIN} to {ITERATIONS_MAX} iterations",
    )
    keys = verifier.stored_key, verifier.server_key
    _require(all(len(key) == KEY_BYTES for key in keys), f"the keys of a verifier have {KEY_BYTES} bytes")
    # Both keys of a pair have the length of a known hash function's digest.
    are_pairs_valid = all(len(stored) == len(server) in HASHES for stored, server in command.other_keys)
    _require(
        len(command.other_keys) <= OTHER_KEYS_MAX and are_pairs_valid,
        f"a password has up to {OTHER_KEYS_MAX} other pairs of keys, of SHA-256 or SHA-512",
    )
    users = {**image.access.users, command.name: User(verifier, command.other_keys)}
    users_max = credentials_max(image)
    _require(len(users) <= users_max, f"the cluster has {users_max} users, the most allowed")
    return _with_access(image, users=users), Applied()


def delete_user(image: MetadataImage, _index: int, command: DeleteUser) -> tuple[MetadataImage, Applied]:
    """Remove a user."""
    _require(command.name in image.access.users, f"there is no user {command.name!r}")
    remaining = {name: user for name, user in image.access.users.items() if name != command.name}
    return with_withdrawal_recorded(_with_access(image, users=remaining)), Applied()


def with_withdrawal_recorded(image: MetadataImage) -> MetadataImage:
    """Return the image with `has_withdrawals` set: a token, user, rule or member was removed."""
    if image.feature_level < WITHDRAWALS_LEVEL or image.access.has_withdrawals:
        return image
    return replace(image, access=replace(image.access, has_withdrawals=True))


def credentials_max(image: MetadataImage) -> int:
    """Return how many tokens, and how many users, the cluster may have."""
    if image.feature_level >= DEVICES_LEVEL:
        return TOKENS_MAX
    return min(TOKENS_MAX, OLDER_TOKENS_MAX)


def _is_expired_at(token: Token, time_ms: int) -> bool:
    return token.expires_ms is not None and token.expires_ms <= time_ms


def _require(holds: bool, reason: str) -> None:
    if not holds:
        raise InvalidRequest(reason=reason)


def _check_name(name: str) -> None:
    _require(is_principal_name(name), "a name has 1 to 100 of the characters a-z A-Z 0-9 @ . _ + -")


def _with_access(
    image: MetadataImage, *, tokens: dict[str, Token] | None = None, users: dict[str, User] | None = None
) -> MetadataImage:
    access = image.access
    if tokens is not None:
        access = replace(access, tokens=sorted_read_only(tokens))
    if users is not None:
        access = replace(access, users=sorted_read_only(users))
    return replace(image, access=access)
