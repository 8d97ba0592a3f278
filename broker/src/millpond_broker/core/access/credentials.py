"""Tokens, users and issuers as the metadata stores them: enough to verify a secret, but not to sign in.

`millpond.wire.credentials` explains how the hashes and verifiers are made.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from millpond.wire.credentials import ScramKeys, Verifier

KEY_REQUESTS_MS_MIN: Final = 60_000
"""Tokens with unknown keys cause at most one fetch in this time. Anybody can make up such a token."""


@dataclass(frozen=True, slots=True)
class Token:
    """A stored access token: its principal, hash and lifetime. The metadata keys it by token id."""

    name: str
    """The token's principal. A principal may have several tokens, so that they can be rotated."""
    token_hash: bytes
    created_ms: int = 0
    expires_ms: int | None = None
    """When the token stops being accepted (ms UTC)."""
    groups: tuple[str, ...] = ()
    """For a session: those of the person's groups that the rights named at the sign-in."""

    @property
    def issuer(self) -> str:
        """Empty unless this is a *session*: the token of a person who has signed in at that issuer."""
        issuer, colon, _ = self.name.partition(":")  # no other token's name has a colon
        return issuer if colon else ""


@dataclass(frozen=True, slots=True)
class User:
    """A principal that signs in with a password."""

    verifier: Verifier
    other_keys: tuple[ScramKeys, ...] = ()
    """Further keys derived from the same password. A password that was set before feature level 9, or by an
    older client, has none.
    """

    @property
    def keys(self) -> tuple[ScramKeys, ...]:
        """All keys that a SCRAM proof may match."""
        return ScramKeys(self.verifier.stored_key, self.verifier.server_key), *self.other_keys


@dataclass(frozen=True, slots=True)
class IssuerSettings:
    """Whose JWTs an administrator trusts, and how they name their principal. See `admin.add_issuer`."""

    name: str
    url: str = ""
    audience: str = ""
    name_claim: str = "sub"
    groups_claim: str = ""
    ca: str = ""
    kubernetes: bool = False
    no_console: bool = False
    match_client_id: bool = False


@dataclass(frozen=True, slots=True)
class Provider:
    """What an identity provider has published about itself."""

    url: str
    """The claim `iss` of its tokens."""
    keys: tuple[str, ...]
    """Its public keys for signatures. Each is a JWK, in JSON."""
    fetched_ms: int
    """When the fetch began."""
    authorization_endpoint: str = ""
    token_endpoint: str = ""
    scopes: tuple[str, ...] = ()
    """What the console asks for."""
    userinfo_endpoint: str = ""


@dataclass(frozen=True, slots=True)
class Issuer:
    """A trusted identity provider."""

    settings: IssuerSettings
    provider: Provider | None = None
    """From the latest fetch that succeeded."""
    error: str = ""
    """Why the latest fetch failed, if it did."""
    requested_ms: int = 0
    """When a broker last asked for a fetch, because it had met an unknown key."""
    is_requested: bool = False
    """Whether that fetch is still to come."""

    @property
    def url(self) -> str:
        """The claim `iss` of its tokens. That of Kubernetes is empty until the first fetch."""
        return self.settings.url if self.provider is None else self.provider.url

    def takes_request(self, now_ms: int) -> bool:
        """Whether an unknown key may cause a fetch now."""
        return abs(now_ms - self.requested_ms) >= KEY_REQUESTS_MS_MIN
