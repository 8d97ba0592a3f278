"""What the metadata store of tokens and users: enough to verify a secret, but not to sign in.

`millpond.wire.credentials` explains how the hashes and verifiers are made.
"""

from __future__ import annotations

from dataclasses import dataclass

from millpond.wire.credentials import Verifier


@dataclass(frozen=True, slots=True)
class Token:
    """A token. Its id is its key in the metadata."""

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
