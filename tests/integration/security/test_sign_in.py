"""Signing in with SCRAM: a gateway gets no password, and still what the user may do."""

from __future__ import annotations

import asyncio
import base64
import hashlib
import hmac
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path

import pytest

import millpond
from millpond._transport.connection.authorization import UserKey
from millpond._transport.gateways.sign_in import ScramExchange
from millpond.errors import InvalidRequest, Unauthenticated
from tests.integration.security.secured import Secured, secured


@pytest.fixture
async def with_anna(tmp_path: Path) -> AsyncIterator[Secured]:
    async with secured(tmp_path) as found:
        await found.admin.admin.create_user("anna", "a long password")
        yield found


async def sign_in(address: str, name: str, password: str) -> UserKey:
    """What a client and its gateway do together."""
    async with ScramExchange(address, "test", None) as exchange:
        bare = f"n={name},r=abc"
        challenge = await exchange.challenge(f"n,,{bare}")
        nonce, salt, rounds = (part.partition("=")[2] for part in challenge.split(","))
        salted = hashlib.pbkdf2_hmac("sha256", password.encode(), base64.b64decode(salt), int(rounds))
        key = hmac.digest(salted, b"Client Key", "sha256")
        messages = f"{bare},{challenge},c=biws,r={nonce}".encode()
        signature = hmac.digest(hashlib.sha256(key).digest(), messages, "sha256")
        proof = bytes(a ^ b for a, b in zip(key, signature, strict=True))
        last = f"c=biws,r={nonce},p={base64.b64encode(proof).decode()}"
        verified, user = await exchange.finish(name, last)
        server_key = hmac.digest(salted, b"Server Key", "sha256")
        assert verified == f"v={base64.b64encode(hmac.digest(server_key, messages, 'sha256')).decode()}"
        return user


async def test_who_proves_a_password_is_that_user_until_it_changes(with_anna: Secured):
    user = await sign_in(with_anna.served.address, "anna", "a long password")
    assert user.key not in repr(user)
    async with millpond.connect(with_anna.served.address, user=user) as client:
        found = await client.admin.identify()
        assert (found.name, found.kind) == ("anna", "password")
        await with_anna.admin.admin.set_password("anna", "another password")
        async with asyncio.timeout(20):
            with suppress(Unauthenticated):
                while await client.admin.identify():
                    pass
    with pytest.raises(Unauthenticated):
        await millpond.connect(with_anna.served.address, user=user)


async def test_strangers_learn_nothing(with_anna: Secured):
    """Neither a wrong password nor an unknown name says which of the two it was."""
    reasons = set()
    for name, password in (("anna", "wrong"), ("nobody", "a long password")):
        with pytest.raises(Unauthenticated) as refused:
            await sign_in(with_anna.served.address, name, password)
        reasons.add(str(refused.value))
    assert len(reasons) == 1
    async with ScramExchange(with_anna.served.address, "test", None) as exchange:
        with pytest.raises(InvalidRequest):
            await exchange.challenge("hello")
    for made_up in (UserKey("anna", "00" * 32), UserKey("anna", "x"), UserKey("nobody", "")):
        with pytest.raises(Unauthenticated):
            await millpond.connect(with_anna.served.address, user=made_up)
