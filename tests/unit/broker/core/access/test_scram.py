"""The exchange of RFC 7677, and everything that has to fail in one."""

from __future__ import annotations

import base64
import hashlib
import hmac

import pytest

from millpond.wire.credentials import other_keys_of, verifier_of
from millpond.wire.errors import InvalidRequest, Unauthenticated
from millpond_broker.core.access.credentials import User
from millpond_broker.core.access.scram import Exchange, client_first, is_key_of, unknown

VERIFIER = verifier_of("pencil", base64.b64decode("W22ZaJ0SNY7soEsUEjb6gQ=="), 4096)
FIRST = "n,,n=user,r=rOprNGfwEbeRWgbNEkqO"
NONCE = "%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0"
FINAL = (
    "c=biws,r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,"
    "p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ="
)


def exchange(first: str = FIRST) -> Exchange:
    return Exchange(client_first(first), User(VERIFIER), NONCE)


def test_the_example_of_the_rfc():
    begun = exchange()
    assert begun.challenge == f"r=rOprNGfwEbeRWgbNEkqO{NONCE},s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096"
    proven = begun.finish(FINAL)
    assert proven.message == "v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4="
    salted = hashlib.pbkdf2_hmac("sha256", b"pencil", VERIFIER.salt, 4096)
    assert proven.client_key == hmac.digest(salted, b"Client Key", "sha256")


def test_a_wrong_proof_is_refused_and_so_is_an_old_one():
    with pytest.raises(Unauthenticated):
        exchange().finish(FINAL.replace("p=dH", "p=dA"))
    with pytest.raises(InvalidRequest):
        Exchange(client_first(FIRST), User(VERIFIER), "another").finish(FINAL)


def test_nobody_proves_anything_against_an_unknown_name():
    made = unknown("user", b"key")
    assert made == unknown("user", b"key") != unknown("other", b"key")
    with pytest.raises(Unauthenticated):
        Exchange(client_first(FIRST), made, NONCE).finish(FINAL)


@pytest.mark.parametrize(
    "first",
    [
        "",
        "n=user,r=x",
        "p=tls-unique,,n=user,r=x",
        "n,,m=more,n=user,r=x",
        "n,,n=user",
        "n,a=other,n=user,r=x",
        "n,,n=user,r=x,m=more",
        "n,,n=user,r=" + "x" * 5000,
    ],
)
def test_what_is_no_first_message_is_refused(first: str):
    with pytest.raises(InvalidRequest):
        client_first(first)


@pytest.mark.parametrize(
    "final", ["", "c=biws", FINAL.replace("biws", "eSws"), FINAL[:-4], FINAL + "=", "c=?,r=x,p=?"]
)
def test_what_is_no_last_message_is_refused(final: str):
    with pytest.raises(InvalidRequest):
        exchange().finish(final)


def sign_in(user: User, password: str, hash_name: str, before_nonce: str = "") -> None:
    """Do what a client does that hashes the password as it is."""
    begun = Exchange(client_first("n,,n=u,r=mine"), user, "yours")
    salted = hashlib.pbkdf2_hmac(hash_name, password.encode(), user.verifier.salt, user.verifier.iterations)
    key, last = hmac.digest(salted, b"Client Key", hash_name), f"c=biws,r={before_nonce}mineyours"
    messages = f"n=u,r=mine,{begun.challenge},{last}".encode()
    signature = hmac.digest(hashlib.new(hash_name, key).digest(), messages, hash_name)
    proof = bytes(a ^ b for a, b in zip(key, signature, strict=True))
    proven = begun.finish(f"{last},p={base64.b64encode(proof).decode()}")
    verified = hmac.digest(hmac.digest(salted, b"Server Key", hash_name), messages, hash_name)
    assert proven == (key, f"v={base64.b64encode(verified).decode()}")
    assert is_key_of(user, key)


@pytest.mark.parametrize("hash_name", ["sha256", "sha512"])
def test_a_password_is_taken_as_it_is_and_normalised(hash_name: str):
    verifier = verifier_of("m²", VERIFIER.salt, 4096)
    user = User(verifier, other_keys_of("m²", verifier))
    sign_in(user, "m²", hash_name)
    sign_in(user, "m2", hash_name)
    with pytest.raises(Unauthenticated):
        sign_in(user, "m3", hash_name)
    assert not any(is_key_of(user, key) for key in (b"", *user.keys[0], *user.keys[1]))


def test_a_password_without_other_keys_is_checked_only_with_sha_256():
    sign_in(User(VERIFIER), "pencil", "sha256")
    with pytest.raises(Unauthenticated):
        sign_in(User(VERIFIER), "pencil", "sha512")


def test_a_client_may_repeat_its_own_nonce_as_old_librdkafka_does_but_add_nothing_else():
    sign_in(User(VERIFIER), "pencil", "sha256", before_nonce="mine")
    with pytest.raises(InvalidRequest):
        sign_in(User(VERIFIER), "pencil", "sha256", before_nonce="other")


def test_names_may_have_commas_and_equals_signs():
    assert client_first("y,a=a=2Cb=3Dc,n=a=2Cb=3Dc,r=x").name == "a,b=c"
