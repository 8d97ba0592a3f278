"""The broker's side of SCRAM-SHA-256 (RFC 5802 and 7677), which checks a password without receiving it.

A client's proof reveals its client key to the broker, and that key can only be derived from the password. A
gateway then presents the key on the client's behalf.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import re
from typing import Final, NamedTuple

from millpond.wire.credentials import ITERATIONS, KEY_BYTES, SALT_BYTES, Verifier
from millpond.wire.errors import InvalidRequest, Unauthenticated

MESSAGE_CHARACTERS_MAX: Final = 2000
WRONG: Final = "the name or the password is wrong"

_FIRST: Final = re.compile(r"([ny]),(?:a=([^,]+))?,(n=([^,]+),r=([!-+\--~]+))(?:,[^m].*)?", re.DOTALL)
"""Channel binding is not supported, because TLS ends at the gateway between client and broker."""
_FINAL: Final = re.compile(r"(c=([^,]+),r=([!-+\--~]+)(?:,[^p].*)?),p=([^,]+)", re.DOTALL)


class ClientFirst(NamedTuple):
    """A client's first message, parsed."""

    header: str
    name: str
    bare: str
    nonce: str


class ExchangeResult(NamedTuple):
    """The result of a successful exchange: the client knows the password."""

    client_key: bytes
    message: str
    """The final message, which proves to the client that the broker has the password's verifier."""


def client_first(text: str) -> ClientFirst:
    """Read a client's first message. Raises InvalidRequest."""
    found = _FIRST.fullmatch(text) if len(text) <= MESSAGE_CHARACTERS_MAX else None
    if found is None:
        raise InvalidRequest(reason="expected the first message of SCRAM, without channel binding")
    name, other = _unescape_name(found[4]), found[2]
    if other is not None and _unescape_name(other) != name:
        raise InvalidRequest(reason="signing in on behalf of another user is not supported")
    bare = text[found.start(3) :]
    return ClientFirst(text[: found.start(3)], name, bare, found[5])


def _unescape_name(text: str) -> str:
    """Decode the escaped commas and equals signs in a name."""
    return text.replace("=2C", ",").replace("=3D", "=")


def unknown(name: str, key: bytes) -> Verifier:
    """Return a decoy verifier for a user that does not exist. No proof matches it. Its salt is the same on
    every attempt, like that of a real user.
    """
    salt = hmac.digest(key, name.encode(errors="replace"), "sha256")[:SALT_BYTES]
    return Verifier(salt, ITERATIONS, bytes(KEY_BYTES), bytes(KEY_BYTES))


class Exchange:
    """One SCRAM authentication attempt. `nonce` must be random, and new for each attempt."""

    def __init__(self, first: ClientFirst, verifier: Verifier, nonce: str) -> None:
        self._first = first
        self._verifier = verifier
        self._nonce = first.nonce + nonce
        salt = base64.b64encode(verifier.salt).decode()
        self.challenge: Final = f"r={self._nonce},s={salt},i={verifier.iterations}"
        """The broker's first message."""

    def finish(self, text: str) -> ExchangeResult:
        """Check the client's last message. Raises Unauthenticated for a wrong proof, or InvalidRequest."""
        found = _FINAL.fullmatch(text) if len(text) <= MESSAGE_CHARACTERS_MAX else None
        if found is None:
            raise InvalidRequest(reason="expected the last message of SCRAM")
        header, proof = _decode_base64(found[2]), _decode_base64(found[4])
        if header != self._first.header.encode() or found[3] != self._nonce or len(proof) != KEY_BYTES:
            raise InvalidRequest(reason="the last message of SCRAM does not belong to the first")
        messages = f"{self._first.bare},{self.challenge},{found[1]}".encode()
        signature = hmac.digest(self._verifier.stored_key, messages, "sha256")
        client_key = bytes(a ^ b for a, b in zip(proof, signature, strict=True))
        if not is_key_of(self._verifier, client_key):
            raise Unauthenticated(reason=WRONG)
        signature = hmac.digest(self._verifier.server_key, messages, "sha256")
        return ExchangeResult(client_key, f"v={base64.b64encode(signature).decode()}")


def is_key_of(verifier: Verifier, client_key: bytes) -> bool:
    """Whether `client_key` was derived from the password of this verifier."""
    return hmac.compare_digest(hashlib.sha256(client_key).digest(), verifier.stored_key)


def _decode_base64(text: str) -> bytes:
    try:
        return base64.b64decode(text, validate=True)
    except ValueError:
        raise InvalidRequest(reason="a message of SCRAM is not valid base64") from None
