"""The credential that a client presents to a gateway, and that the gateway passes on to the cluster."""

from __future__ import annotations

import os
from typing import Final, NamedTuple

from millpond.gateways import SharedToken

TOKEN_PREFIX: Final = "mpt_"  # noqa: S105 - not a secret
"""The prefix of every access token."""


class Credential(NamedTuple):
    """A token, a user's name and password, or what `jwts` has made of a JWT."""

    token: str | None = None
    user: tuple[str, str] | None = None
    shared: SharedToken | None = None
    is_own: bool = False
    """Whether this stands for the gateway's own credential, which the SDK takes from the environment."""

    @property
    def secret(self) -> str:
        """The token or password as the client has sent it."""
        return (self.token or "") if self.user is None else self.user[1]


ANONYMOUS: Final = Credential()
"""The credential of a client that presents none. The brokers decide whether it is served."""
OWN: Final = Credential(is_own=True)
"""The gateway's own token, password or certificate, for the work that it does on its own behalf."""
_CERTIFICATE_VARIABLE: Final = "MILLPOND_CERTIFICATE"
_OWN_VARIABLES: Final = ("MILLPOND_TOKEN", "MILLPOND_TOKEN_FILE", "MILLPOND_USER", _CERTIFICATE_VARIABLE)
"""The environment variables that give the gateway a credential. Command-line options set them too."""


def own_credential() -> Credential:
    """Return OWN, or ANONYMOUS if the gateway was given no credential."""
    return OWN if any(map(os.environ.get, _OWN_VARIABLES)) else ANONYMOUS


def has_certificate() -> bool:
    """Whether the gateway has a client certificate. Every connection to the brokers then presents it."""
    return bool(os.environ.get(_CERTIFICATE_VARIABLE))


def credential_of(name: str, password: str) -> Credential:
    """Return the credential for a login. A token may be sent as the password of any name."""
    if password.startswith(TOKEN_PREFIX):
        return Credential(token=password)
    return Credential(user=(name, password))
