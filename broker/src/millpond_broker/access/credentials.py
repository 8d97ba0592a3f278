"""Administrative requests about who may use the cluster: tokens, and users with passwords.

Clients create tokens and password verifiers themselves. So no secret reaches this module, and a repeated
request has the same effect as the first.

The gRPC services get the `Credentials` from `Broker.credentials`.
"""

from __future__ import annotations

from typing import Final

from millpond.wire.credentials import ScramKeys, Verifier, spare_id_of
from millpond.wire.errors import InvalidRequest
from millpond_broker.core.metadata.access import AccessImage
from millpond_broker.core.metadata.commands import DeleteUser, RevokeToken, SetToken, SetUser
from millpond_broker.metadata.proposer import Proposing
from millpond_broker.system import Clock

LIFETIME_MS_MAX: Final = 100 * 366 * 24 * 3_600_000


class Credentials:
    """Creates and removes tokens and users. Each change returns the metadata version that includes it, and
    raises InvalidRequest for invalid values.
    """

    def __init__(self, metadata: Proposing, clock: Clock) -> None:
        self._metadata = metadata
        self._clock = clock

    @property
    def access(self) -> AccessImage:
        """All tokens and users."""
        return self._metadata.image.access

    async def create_token(self, token_id: str, name: str, token_hash: bytes, lifetime_ms: int | None) -> int:
        """Store the hash of a new token for the principal `name`. Repeating the request changes nothing."""
        if (known := self.access.tokens.get(token_id)) is not None:
            if (known.name, known.token_hash) != (name, token_hash):
                raise InvalidRequest(reason=f"token {token_id!r} already exists")
            return self._metadata.image.version
        if lifetime_ms is not None and not 0 < lifetime_ms <= LIFETIME_MS_MAX:
            raise InvalidRequest(
                reason="the lifetime of a token must be more than 0 seconds and at most 100 years"
            )
        now_ms = self._clock.now_ms()
        expires_ms = None if lifetime_ms is None else now_ms + lifetime_ms
        return await self._propose(SetToken(token_id, name, token_hash, now_ms, expires_ms))

    async def revoke_token(self, token_id: str, token_hash: bytes = b"") -> int:
        """Remove a token. With its hash, never another cluster's token of the same id, such as `admin-1`."""
        tokens = self.access.tokens
        if token_hash and spare_id_of(token_hash) in tokens:
            token_id = spare_id_of(token_hash)
        elif token_hash and token_id in tokens and tokens[token_id].token_hash != token_hash:
            raise InvalidRequest(reason=f"there is no such token; another one has the id {token_id!r}")
        return await self._propose(RevokeToken(token_id))

    async def set_user(
        self, name: str, verifier: Verifier, other_keys: tuple[ScramKeys, ...], *, exists: bool
    ) -> int:
        """Add a user, or change the password of one that `exists`."""
        known = self.access.users.get(name)
        if known is not None and known.verifier == verifier:
            return self._metadata.image.version
        if exists and known is None:
            raise InvalidRequest(reason=f"there is no user {name!r}")
        if known is not None and not exists:
            raise InvalidRequest(reason=f"user {name!r} already exists")
        return await self._propose(SetUser(name, *verifier, other_keys))

    async def delete_user(self, name: str) -> int:
        """Remove a user."""
        return await self._propose(DeleteUser(name))

    async def _propose(self, command: SetToken | RevokeToken | SetUser | DeleteUser) -> int:
        await self._metadata.propose(command)
        return self._metadata.image.version
