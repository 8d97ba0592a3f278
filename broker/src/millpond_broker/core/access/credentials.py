"""Tokens and users as the metadata stores them: enough to verify a secret, but not to sign in with it.

`millpond.wire.credentials` explains how the hashes and verifiers are made.
"""

from __future__ import annotations

from dataclasses import dataclass

from millpond.wire.credentials import ScramKeys, Verifier


@dataclass(frozen=True, slots=True)
class Token:
    """A stored access token: its principal, hash and lifetime. The metadata keys it by token id."""

    name: str
    """The token's principal. A principal may have several tokens, so that they can be rotated."""
    token_hash: bytes
    created_ms: int = 0
    expires_ms: int | None = None
    """When the token stops being accepted (ms UTC)."""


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
