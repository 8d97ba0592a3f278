"""The broker's side of SCRAM (RFC 5802 and 7677), which checks a password without receiving it.

A client's proof reveals its client key to the broker, and that key can only be derived from the password. A
gateway then presents the key on the client's behalf. All keys of a user have the same salt, so the challenge
is the same for SHA-256 and SHA-512, and the length of the proof says which one the client has used.

`access.identity` runs the exchange.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import re
from typing import Final, NamedTuple

from millpond.wire.credentials import HASHES, ITERATIONS, KEY_BYTES, SALT_BYTES, Verifier
from millpond.wire.errors import InvalidRequest, Unauthenticated
from millpond_broker.core.access.credentials import User

MESSAGE_CHARACTERS_MAX: Final = 2000
WRONG: Final = "the name or the password is wrong"

_FIRST: Final = re.compile(r"([ny]),(?:a=([^,]+))?,(n=([^,]+),r=([!-+\--~]+))(?:,[^m].*)?", re.DOTALL)
"""A client's first message. Channel binding is not supported, because TLS ends at the gateway between client
and broker.
"""
_FINAL: Final = re.compile(r"(c=([^,]+),r=([!-+\--~]+)(?:,[^p].*)?),p=([^,]+)", re.DOTALL)
"""A client's last message."""


class ClientFirst(NamedTuple):
    """A client's first message, parsed."""

    header: str
    """The GS2 header, which the client's last message must repeat."""
    name: str
    bare: str
    """The message without that header. It is part of what the proof signs."""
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
    name = _unescape_name(found[4])
    other = found[2]
    if other is not None and _unescape_name(other) != name:
        raise InvalidRequest(reason="signing in on behalf of another user is not supported")
    bare = text[found.start(3) :]
    return ClientFirst(text[: found.start(3)], name, bare, found[5])


def _unescape_name(text: str) -> str:
    """Decode the escaped commas and equals signs in a name."""
    return text.replace("=2C", ",").replace("=3D", "=")


def unknown(name: str, key: bytes) -> User:
    """Return a decoy for a user that does not exist. No proof matches it. Its salt is the same on
    every attempt, like that of a real user.
    """
    salt = hmac.digest(key, name.encode(errors="replace"), "sha256")[:SALT_BYTES]
    return User(Verifier(salt, ITERATIONS, bytes(KEY_BYTES), bytes(KEY_BYTES)))


class Exchange:
    """One SCRAM authentication attempt. `nonce` must be random, and new for each attempt."""

    def __init__(self, first: ClientFirst, user: User, nonce: str) -> None:
        self._first = first
        self._user = user
        self._nonce = first.nonce + nonce
        salt = base64.b64encode(user.verifier.salt).decode()
        self.challenge: Final = f"r={self._nonce},s={salt},i={user.verifier.iterations}"
        """The broker's first message."""

    def finish(self, text: str) -> ExchangeResult:
        """Check the client's last message. Raises Unauthenticated for a wrong proof, or InvalidRequest."""
        found = _FINAL.fullmatch(text) if len(text) <= MESSAGE_CHARACTERS_MAX else None
        if found is None:
            raise InvalidRequest(reason="expected the last message of SCRAM")
        header = _decode_base64(found[2])
        proof = _decode_base64(found[4])
        # librdkafka before 2.6.1 puts its own nonce before the combined one. Accepting that allows no replay,
        # because the proof still covers the broker's nonce.
        nonces = self._nonce, self._first.nonce + self._nonce
        if header != self._first.header.encode() or found[3] not in nonces or len(proof) not in HASHES:
            raise InvalidRequest(reason="the last message of SCRAM does not belong to the first")
        messages = f"{self._first.bare},{self.challenge},{found[1]}".encode()
        hash_name = HASHES[len(proof)]
        for stored_key, server_key in self._user.keys:
            signature = hmac.digest(stored_key, messages, hash_name)
            client_key = bytes(a ^ b for a, b in zip(proof, signature, strict=True))
            if _hashes_to(client_key, stored_key):
                signature = hmac.digest(server_key, messages, hash_name)
                return ExchangeResult(client_key, f"v={base64.b64encode(signature).decode()}")
        raise Unauthenticated(reason=WRONG)


def is_key_of(user: User, client_key: bytes) -> bool:
    """Whether `client_key` was derived from the password of this user."""
    return len(client_key) in HASHES and any(_hashes_to(client_key, keys.stored_key) for keys in user.keys)


def _hashes_to(client_key: bytes, stored_key: bytes) -> bool:
    return hmac.compare_digest(hashlib.new(HASHES[len(client_key)], client_key).digest(), stored_key)


def _decode_base64(text: str) -> bytes:
    try:
        return base64.b64decode(text, validate=True)
    except ValueError:
        raise InvalidRequest(reason="a message of SCRAM is not valid base64") from None
