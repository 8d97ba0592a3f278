"""Makes tokens, and the hashes of tokens and passwords that brokers store.

A token is `mpt_ID_SECRET`. Its id is not secret: lists and logs show it. The secret has 192 random bits, so
one round of SHA-256 is enough to protect it.

For a password, brokers store the verifier of SCRAM-SHA-256 (RFC 5802 and 7677), and the keys of
`other_keys_of`. With those, SCRAM logins of other protocols can be checked without the password being sent.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import json
import re
import stringprep
import unicodedata
from itertools import product
from typing import Final, NamedTuple

from millpond.wire.errors import InvalidRequest

TOKEN_PREFIX: Final = "mpt_"  # noqa: S105 - what every token begins with
SECRET_BYTES: Final = 24
TOKEN_ID_BYTES: Final = 6
"""The length of a randomly generated token id."""
SALT_BYTES: Final = 16
ITERATIONS: Final = 15_000
"""The PBKDF2 iterations for new passwords, as RFC 7677 recommends: some milliseconds of work."""
ITERATIONS_MIN: Final = 4096
ITERATIONS_MAX: Final = 1_000_000
"""The most PBKDF2 iterations: half a second of work for the process that checks the password."""
KEY_BYTES: Final = 32
HASHES: Final = {KEY_BYTES: "sha256", 64: "sha512"}
"""SCRAM's hash functions, by the length of their keys and proofs."""
PASSWORD_CHARACTERS_MAX: Final = 1024
JWT_BYTES_MAX: Final = 32_768
"""The longest token of an identity provider. It has room for 500 groups that are named by UUIDs."""

_TOKEN: Final = re.compile(rf"mpt_([a-z0-9-]{{1,40}})_[0-9a-f]{{{2 * SECRET_BYTES}}}", re.ASCII)
_IN_TEXT: Final = re.compile(r"(mpt_[a-z0-9-]*_)[0-9a-f]{8,}", re.ASCII | re.IGNORECASE)
_JWT: Final = re.compile(r"e[wy][\w-]+=*\.([\w-]+)=*\.[\w-]*=*", re.ASCII)
_JWT_IN_TEXT: Final = re.compile(r"eyJ[\w-]{8,}(?:\.[\w-]*){0,2}", re.ASCII)
_TOKEN_ID: Final = re.compile(r"[a-z0-9-]{1,40}", re.ASCII)
_NAME: Final = re.compile(r"[a-zA-Z0-9@._+-]{1,100}", re.ASCII)


def make_token(token_id: str, secret: bytes) -> str:
    """Return the token with this id and SECRET_BYTES of randomness."""
    assert len(secret) == SECRET_BYTES, "it is as long as all others"
    return f"mpt_{token_id}_{secret.hex()}"


def token_id_of(token: str) -> str | None:
    """Return the id of a token, or None if the text is not a token."""
    found = _TOKEN.fullmatch(token)
    return None if found is None else found[1]


def is_jwt(text: str) -> bool:
    """Whether the text has the shape of a JSON Web Token. Only brokers check one."""
    return _JWT.fullmatch(text) is not None


def unverified_claims(text: str) -> dict[str, object]:
    """Return what a JWT claims, which anybody may have written. Any other text has no claims."""
    found = _JWT.fullmatch(text)
    try:
        claims = found and json.loads(base64.urlsafe_b64decode(found[1] + "=="))
    except (ValueError, RecursionError):
        return {}
    return claims if isinstance(claims, dict) else {}


def issuer_of(text: str) -> str | None:
    """Return the issuer that a JWT claims to have, or None."""
    issuer = unverified_claims(text).get("iss")
    return issuer if isinstance(issuer, str) else None


def without_secrets(text: str) -> str:
    """Return the text with the secrets of tokens removed, for logs. A user might pass a token as a name."""
    if "eyJ" in text:
        text = _JWT_IN_TEXT.sub(lambda found: "eyJ..." if is_jwt(found[0]) else found[0], text)
    return _IN_TEXT.sub(r"\1...", text) if "mpt_" in text else text


def hash_of(token: str) -> bytes:
    """Return the SHA-256 hash of a token, which brokers store instead of the token."""
    return hashlib.sha256(token.encode()).digest()


def spare_id_of(token_hash: bytes) -> str:
    """Return the id under which a standby stores a token of its source whose own id is taken (rule M3)."""
    return f"copy-{token_hash[:TOKEN_ID_BYTES].hex()}"


def is_token_id(text: str) -> bool:
    """Whether a token may have this id."""
    return _TOKEN_ID.fullmatch(text) is not None


def is_principal_name(name: str) -> bool:
    """Whether this is a valid name for a user or token. Names in certificates are not restricted."""
    return _NAME.fullmatch(name) is not None


class Verifier(NamedTuple):
    """The SCRAM-SHA-256 verifier that brokers store instead of a password."""

    salt: bytes
    iterations: int
    stored_key: bytes
    server_key: bytes


class ScramKeys(NamedTuple):
    """SCRAM's two keys for one form of a password (with or without SASLprep) and one hash function."""

    stored_key: bytes
    server_key: bytes


def verifier_of(password: str, salt: bytes, iterations: int = ITERATIONS) -> Verifier:
    """Return the SCRAM verifier of a password. Takes some milliseconds. Raises InvalidRequest if the password
    is empty, too long, or has prohibited characters.
    """
    return Verifier(salt, iterations, *_keys_of(_saslprep(password), "sha256", salt, iterations))


def other_keys_of(password: str, verifier: Verifier) -> tuple[ScramKeys, ...]:
    """Return the keys that a password needs beside its verifier: those for SHA-512, and those for Kafka's
    clients, most of which hash a password as it is, without SASLprep.
    """
    forms = dict.fromkeys((_saslprep(password), password))
    # The first combination, SASLprep with SHA-256, is the verifier's own.
    _, *others = product(forms, HASHES.values())
    return tuple(_keys_of(form, name, verifier.salt, verifier.iterations) for form, name in others)


def _keys_of(password: str, hash_name: str, salt: bytes, iterations: int) -> ScramKeys:
    salted = hashlib.pbkdf2_hmac(hash_name, password.encode(), salt, iterations)
    client_key = hmac.digest(salted, b"Client Key", hash_name)
    return ScramKeys(
        hashlib.new(hash_name, client_key).digest(), hmac.digest(salted, b"Server Key", hash_name)
    )


def _saslprep(password: str) -> str:
    """Normalise a password with SASLprep (RFC 4013), so that it is the same from every keyboard."""
    wrong_length = InvalidRequest(reason=f"a password must have 1 to {PASSWORD_CHARACTERS_MAX} characters")
    # Checked first, because normalising is slow. It joins at most four characters into one.
    if len(password) > 4 * PASSWORD_CHARACTERS_MAX:
        raise wrong_length
    mapped = "".join(
        " " if stringprep.in_table_c12(character) else character
        for character in password
        if not stringprep.in_table_b1(character)
    )
    prepared = unicodedata.normalize("NFKC", mapped)
    if not 0 < len(prepared) <= PASSWORD_CHARACTERS_MAX:
        raise wrong_length
    if any(map(_is_prohibited, prepared)):
        raise InvalidRequest(
            reason="the password has control characters, or others that passwords cannot have"
        )
    return prepared


def _is_prohibited(character: str) -> bool:
    return unicodedata.category(character) in ("Cc", "Cs", "Co", "Cn") or stringprep.in_table_c8(character)
