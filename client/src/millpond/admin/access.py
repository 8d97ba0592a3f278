"""The `client.admin` methods for access tokens and for users with passwords."""

from __future__ import annotations

import secrets
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Any, Final

from millpond._transport.admin import access as calls
from millpond._transport.connection.connection import Connection
from millpond.wire.as_dict import AsDict, dict_of
from millpond.wire.credentials import (
    SALT_BYTES,
    SECRET_BYTES,
    TOKEN_ID_BYTES,
    hash_of,
    make_token,
    other_keys_of,
    token_id_of,
    verifier_of,
)
from millpond.wire.durations import Duration, in_seconds
from millpond.wire.errors import InvalidRequest

LIFETIME_SECONDS_MAX: Final = 100 * 365 * 86_400
SOON: Final = timedelta(days=7)
"""A token's state is "expires soon" for this long before it expires."""


@dataclass(frozen=True, kw_only=True)
class Identity(AsDict):
    """The identity under which the brokers have authenticated a client."""

    name: str
    """The principal's name."""
    kind: str
    """The authentication method: `"token"`, `"password"`, `"certificate"` or `"anonymous"`."""
    roles: tuple[str, ...]
    tenant: str
    """The principal's tenant. Empty if it has none."""
    secured: bool = field(default=False, compare=False)
    """Whether the cluster enforces permissions."""
    rights: tuple[tuple[str, str], ...] = field(default=(), compare=False)
    """The client's permissions, as pairs such as `("read", "topic:orders*")`, with resources named as its
    tenant sees them.
    """
    expires_in: float | None = field(default=None, compare=False)
    """Seconds until the client's token expires. None if there is no expiry."""
    groups: tuple[str, ...] = field(default=(), compare=False)
    """The groups that the client's identity provider has assigned to it."""

    def as_dict(self) -> dict[str, Any]:
        """Return the object that the command line prints as JSON."""
        return dict_of(self, without=("secured", "rights", "expires_in", "groups"))


@dataclass(frozen=True, kw_only=True)
class TokenListing:
    """An access token, without its secret."""

    id: str
    """The token's ID, which is not secret. `AccessAdmin.revoke_token` accepts it."""
    name: str
    """The principal that the token authenticates."""
    created: datetime
    expires: datetime | None
    """When the token expires, or None if it never does."""

    @property
    def state(self) -> str:
        """`"valid"`, `"expires soon"` (within seven days) or `"expired"`, by this machine's clock."""
        now = datetime.now(UTC)
        if self.expires is None or self.expires > now + SOON:
            return "valid"
        return "expires soon" if self.expires > now else "expired"

    def as_dict(self) -> dict[str, Any]:
        """Return the object that the command line prints as JSON."""
        expires = None if self.expires is None else self.expires.isoformat()
        return {"id": self.id, "name": self.name, "created": self.created.isoformat(), "expires": expires}


class AccessAdmin:
    """The `client.admin` methods that manage access tokens and users.

    Every call takes a `timeout` in seconds, where None means the client's timeout.
    """

    _connection: Connection

    async def identify(self, *, timeout: Duration | None = None) -> Identity:
        """Return the identity under which the brokers have authenticated this client."""
        found = await calls.identify(self._connection, self._connection.deadline(timeout))
        return Identity(
            name=found.name,
            kind=found.kind,
            roles=tuple(found.roles),
            tenant=found.tenant,
            groups=tuple(found.groups),
            secured=found.secured,
            rights=tuple((each.operation, each.resource) for each in found.rights),
            expires_in=found.expires_in_ms / 1000 if found.HasField("expires_in_ms") else None,
        )

    async def create_token(
        self, name: str, *, expires_in: Duration | None = None, timeout: Duration | None = None
    ) -> str:
        """Create an access token for a program or a person.

        A name can have several tokens, so that you can rotate them.

        Args:
            name: The principal that the token authenticates: 1 to 100 of the characters
                `a-z A-Z 0-9 @ . _ + -`.
            expires_in: Seconds until the token expires, up to 100 years. None means that it never expires.
            timeout: Seconds to wait. None uses the client's timeout.

        Returns:
            The token. It cannot be retrieved later, because brokers store only its hash.

        Raises:
            InvalidRequest: The name is invalid, or `expires_in` is out of range.
        """
        expires_in = in_seconds(expires_in)
        if expires_in is not None and not 0 < expires_in <= LIFETIME_SECONDS_MAX:
            raise InvalidRequest(
                reason=f"expires_in must be more than 0 and at most {LIFETIME_SECONDS_MAX} seconds"
            )
        token_id = secrets.token_hex(TOKEN_ID_BYTES)
        token = make_token(token_id, secrets.token_bytes(SECRET_BYTES))
        lifetime_ms = None if expires_in is None else round(1000 * expires_in)
        deadline = self._connection.deadline(timeout)
        await calls.create_token(
            self._connection, token_id, name, hash_of(token), deadline, lifetime_ms=lifetime_ms
        )
        return token

    async def list_tokens(self, *, timeout: Duration | None = None) -> list[TokenListing]:
        """List all tokens, sorted by name, including those that expired in the last 30 days."""
        found = await calls.list_tokens(self._connection, self._connection.deadline(timeout))
        tokens = [
            TokenListing(
                id=each.id,
                name=each.name,
                created=_to_datetime(each.created_ms),
                expires=_to_datetime(each.expires_ms) if each.HasField("expires_ms") else None,
            )
            for each in found
        ]
        return sorted(tokens, key=lambda token: (token.name, token.created))

    async def revoke_token(self, token: str, *, timeout: Duration | None = None) -> None:
        """Revoke an access token.

        Within three seconds, every broker rejects the token and has closed the streams that were opened with
        it.

        Args:
            token: The full token, or its ID.
            timeout: Seconds to wait. None uses the client's timeout.

        Raises:
            InvalidRequest: The token does not exist.
        """
        token_id = token_id_of(token) or token
        token_hash = b"" if token_id == token else hash_of(token)
        await calls.revoke_token(self._connection, token_id, self._connection.deadline(timeout), token_hash)

    async def create_user(self, name: str, password: str, *, timeout: Duration | None = None) -> None:
        """Create a user who signs in with a password.

        Args:
            name: The user name, which is also the principal's name in access rules.
            password: The user's password. Brokers receive only the SCRAM keys needed to verify it.
            timeout: Seconds to wait. None uses the client's timeout.

        Raises:
            InvalidRequest: The user already exists, or the name or password is not allowed.
        """
        await self._set_user(name, password, timeout, exists=False)

    async def set_password(self, name: str, password: str, *, timeout: Duration | None = None) -> None:
        """Change a user's password, and close the streams that were opened with the old one.

        Args:
            name: The name of an existing user.
            password: The new password. Brokers receive only the SCRAM keys needed to verify it.
            timeout: Seconds to wait. None uses the client's timeout.

        Raises:
            InvalidRequest: The user does not exist, or the password is empty, too long or has prohibited
                characters.
        """
        await self._set_user(name, password, timeout, exists=True)

    async def _set_user(self, name: str, password: str, timeout: Duration | None, *, exists: bool) -> None:
        deadline = self._connection.deadline(timeout)
        verifier = verifier_of(password, secrets.token_bytes(SALT_BYTES))
        other_keys = other_keys_of(password, verifier)
        await calls.set_user(self._connection, name, verifier, other_keys, deadline, exists=exists)

    async def list_users(self, *, timeout: Duration | None = None) -> list[str]:
        """List the names of all users with passwords."""
        return await calls.list_users(self._connection, self._connection.deadline(timeout))

    async def delete_user(self, name: str, *, timeout: Duration | None = None) -> None:
        """Delete a user, and close their open streams.

        Args:
            name: The name of an existing user.
            timeout: Seconds to wait. None uses the client's timeout.

        Raises:
            InvalidRequest: The user does not exist.
        """
        await calls.delete_user(self._connection, name, self._connection.deadline(timeout))


def _to_datetime(timestamp_ms: int) -> datetime:
    return datetime.fromtimestamp(timestamp_ms / 1000, UTC)
