"""The credential that a client presents to a gateway, and that the gateway passes on to the cluster."""

from __future__ import annotations

from typing import Final, NamedTuple

from millpond.gateways import SharedToken

TOKEN_PREFIX: Final = "mpt_"  # noqa: S105 - not a secret
"""The prefix of every access token."""


class Credential(NamedTuple):
    """A token, a user's name and password, or what `jwts` has made of a JWT."""

    token: str | None = None
    user: tuple[str, str] | None = None
    shared: SharedToken | None = None

    @property
    def secret(self) -> str:
        """The token or password as the client has sent it."""
        return (self.token or "") if self.user is None else self.user[1]


ANONYMOUS: Final = Credential()
"""The credential of a client that presents none. Such a client has the gateway's own rights."""


def credential_of(name: str, password: str) -> Credential:
    """Return the credential for a login. A token may be sent as the password of any name."""
    if password.startswith(TOKEN_PREFIX):
        return Credential(token=password)
    return Credential(user=(name, password))
