"""Tokens are recognised by their hash, and passwords by what SCRAM-SHA-256 keeps of them."""

from __future__ import annotations

import base64
import hashlib
import hmac

import pytest

from millpond.wire.credentials import (
    SECRET_BYTES,
    hash_of,
    is_principal_name,
    make_token,
    token_id_of,
    verifier_of,
)
from millpond.wire.errors import InvalidRequest

SALT = base64.b64decode("W22ZaJ0SNY7soEsUEjb6gQ==")


def test_a_token_tells_its_id_and_nothing_else_is_one() -> None:
    token = make_token("3f9a0c1b27de", bytes(range(SECRET_BYTES)))
    assert token_id_of(token) == "3f9a0c1b27de"
    for other in ("", token[:-1], token + "0", token.upper(), f" {token}", token + "\n", "mpt_" + "0" * 48):
        assert token_id_of(other) is None
    assert hash_of(token) != hash_of(make_token("3f9a0c1b27de", bytes(SECRET_BYTES)))


def test_a_verifier_checks_the_exchange_of_rfc_7677() -> None:
    """The example of section 3: what the client proves, and what the server answers."""
    nonce = "rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0"
    messages = (
        "n=user,r=rOprNGfwEbeRWgbNEkqO",
        f"r={nonce},s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096",
        f"c=biws,r={nonce}",
    )
    exchange = ",".join(messages).encode()
    _, _, stored_key, server_key = verifier_of("pencil", SALT, 4096)
    proof = base64.b64decode("dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=")
    signature = hmac.digest(stored_key, exchange, "sha256")
    client_key = bytes(a ^ b for a, b in zip(proof, signature, strict=True))
    assert hashlib.sha256(client_key).digest() == stored_key
    answer = hmac.digest(server_key, exchange, "sha256")
    assert base64.b64encode(answer).decode() == "6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4="


def test_a_password_is_the_same_from_every_keyboard() -> None:
    """RFC 4013, section 3: a soft hyphen is left out, and compatible characters are one."""
    assert verifier_of("I\u00adX", SALT, 4096) == verifier_of("IX", SALT, 4096)
    assert verifier_of("\u2168", SALT, 4096) == verifier_of("IX", SALT, 4096)
    assert verifier_of("ix", SALT, 4096) != verifier_of("IX", SALT, 4096)


@pytest.mark.parametrize("password", ["", "\u00ad", "a\x07", "x" * 1025])
def test_what_cannot_be_a_password_is_refused_without_repeating_it(password: str) -> None:
    with pytest.raises(InvalidRequest) as caught:
        verifier_of(password, SALT, 4096)
    assert "\x07" not in str(caught.value)


def test_names_cannot_be_taken_for_roles_tenants_or_everybody() -> None:
    assert is_principal_name("anna.smith+ci@example.com")
    for name in ("", "*", "role:admins", "tenant:acme", "two words", "x" * 101, "a\n"):
        assert not is_principal_name(name)
