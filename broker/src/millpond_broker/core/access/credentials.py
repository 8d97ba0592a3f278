"""What the metadata keep of tokens and users: enough to recognise a secret, but nothing to get in with.

`millpond.wire.credentials` says how it is made.
"""

from __future__ import annotations

from dataclasses import dataclass

from millpond.wire.credentials import Verifier


@dataclass(frozen=True, slots=True)
class Token:
    """A token. Its id is its key in the metadata."""

    name: str
    """The principal that it stands for. Several tokens may, so that one can replace another."""
    token_hash: bytes
    created_ms: int = 0
    expires_ms: int | None = None
    """From this instant (ms UTC) on it is refused."""


@dataclass(frozen=True, slots=True)
class User:
    """A principal that signs in with a password."""

    verifier: Verifier
