"""Who may come in: known callers at once, and strangers at a bounded cost."""

from __future__ import annotations

import asyncio
import base64
import logging
from dataclasses import replace
from types import MappingProxyType

import pytest

from millpond.wire.credentials import SECRET_BYTES, hash_of, make_token, verifier_of
from millpond.wire.errors import BrokerNotReady, Unauthenticated
from millpond_broker.access import identity as module
from millpond_broker.access.identity import Identity, PresentedCredentials, address_key, open_call
from millpond_broker.core.access.credentials import Token, User
from millpond_broker.core.access.principal import ANONYMOUS, Principal
from millpond_broker.core.metadata.access import AccessImage
from millpond_broker.core.metadata.apply import EMPTY
from millpond_broker.core.metadata.stored_levels import ACCESS_LEVEL
from tests.support.clock import FakeClock
from tests.support.waiting import until

TOKEN = make_token("aa", bytes(SECRET_BYTES))
VERIFIER = verifier_of("pencil", b"s" * 16, 4096)


class Broker:
    """Has metadata, which a test changes."""

    def __init__(self) -> None:
        self.tokens = {"aa": Token("billing", hash_of(TOKEN), 0, 2_000_000)}
        self.users = {"anna": User(VERIFIER)}
        self.level = ACCESS_LEVEL

    def metadata(self):
        access = AccessImage(MappingProxyType(dict(self.tokens)), MappingProxyType(dict(self.users)))
        return replace(EMPTY, access=access, feature_level=self.level)


def bearer(token: str) -> PresentedCredentials:
    return PresentedCredentials(f"Bearer {token}")


def basic(name: str, password: str) -> PresentedCredentials:
    return PresentedCredentials(f"Basic {base64.b64encode(f'{name}:{password}'.encode()).decode()}")


@pytest.fixture
def broker() -> Broker:
    return Broker()


@pytest.fixture
def identity(broker: Broker, clock: FakeClock) -> Identity:
    return Identity(broker, clock, is_required=True)


async def refusal(identity: Identity, shown: PresentedCredentials) -> str:
    with pytest.raises(Unauthenticated) as caught:
        await identity.caller(shown)
    return caught.value.reason


async def test_each_credential_names_its_principal(identity: Identity) -> None:
    assert (await identity.caller(bearer(TOKEN))).principal == Principal("billing", "token")
    assert (await identity.caller(basic("anna", "pencil"))).principal == Principal("anna", "password")
    assert (await identity.caller(PresentedCredentials("", "broker-7"))).principal == Principal(
        "broker-7", "certificate"
    )


async def test_a_wrong_credential_is_a_warning_and_a_missing_one_is_only_noted(
    broker: Broker, clock: FakeClock, caplog: pytest.LogCaptureFixture
) -> None:
    identity = Identity(broker, clock, is_required=True)
    with caplog.at_level("INFO"):
        await refusal(identity, PresentedCredentials())
        await refusal(identity, PresentedCredentials("Negotiate abc"))
    assert [record.levelname for record in caplog.records] == ["INFO", "WARNING"]


async def test_without_a_credential_one_is_anonymous_or_refused(broker: Broker, clock: FakeClock) -> None:
    assert (
        await Identity(broker, clock, is_required=False).caller(PresentedCredentials())
    ).principal is ANONYMOUS
    assert "requires a token" in await refusal(
        Identity(broker, clock, is_required=True), PresentedCredentials()
    )


FOREIGN = ["Bearer", "Bearer eyJ.x.y", "Basic", "Basic ====", "Digest x", "\x00"]
"""What callers may have for a proxy in between."""


@pytest.mark.parametrize("authorization", FOREIGN)
async def test_what_is_meant_for_others_counts_for_nothing(
    broker: Broker, clock: FakeClock, authorization: str
) -> None:
    open_to_all = Identity(broker, clock, is_required=False)
    assert (await open_to_all.caller(PresentedCredentials(authorization))).principal is ANONYMOUS
    assert (await open_to_all.caller(basic("somebody", "else"))).principal is ANONYMOUS
    required = Identity(broker, clock, is_required=True)
    assert "the " in await refusal(required, PresentedCredentials(authorization))
    assert (
        await required.caller(PresentedCredentials(authorization, "broker-7"))
    ).principal.name == "broker-7"


async def test_a_token_that_is_wrong_is_refused_also_where_none_is_required(
    broker: Broker, clock: FakeClock
) -> None:
    open_to_all = Identity(broker, clock, is_required=False)
    assert "revoked" in await refusal(open_to_all, bearer(TOKEN[:-1] + "1"))
    assert "incomplete" in await refusal(open_to_all, bearer(TOKEN[:-1]))


async def test_a_token_expires_by_the_clock_of_the_broker(identity: Identity, clock: FakeClock) -> None:
    clock.now = 1999.999
    await identity.caller(bearer(TOKEN))
    clock.now = 2000.0
    assert await refusal(identity, bearer(TOKEN)) == "the token has expired"


async def test_a_token_that_was_just_made_is_waited_for(identity: Identity, broker: Broker) -> None:
    its = broker.tokens.pop("aa")
    asking = asyncio.ensure_future(identity.caller(bearer(TOKEN)))
    await asyncio.sleep(0)
    assert not asking.done()
    broker.tokens["aa"] = its
    assert (await asking).principal.name == "billing"


async def test_a_flood_of_wrong_tokens_makes_one_line_and_few_waiting_calls(
    identity: Identity, clock: FakeClock, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "BEHIND_SECONDS", 0.2)
    caplog.set_level(logging.INFO)
    wrong = [make_token(f"x{number}", bytes(SECRET_BYTES)) for number in range(1000)]
    calls = [asyncio.ensure_future(identity.caller(bearer(token))) for token in wrong]
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    assert sum(not call.done() for call in calls) == module.WAITING_MAX
    results = await asyncio.gather(*calls, return_exceptions=True)
    kinds = [type(result) for result in results]
    assert kinds.count(Unauthenticated) == module.WAITING_MAX
    assert kinds.count(BrokerNotReady) == 1000 - module.WAITING_MAX, "one of them may be known in a moment"
    assert len(caplog.records) == 1
    clock.now += 60.0
    await refusal(identity, bearer(wrong[0]))
    assert len(caplog.records) == 2
    assert caplog.records[1].millpond_fields["left_out"] == module.WAITING_MAX - 1
    assert not any(
        token.rpartition("_")[2] in str(vars(record)) for record in caplog.records for token in wrong
    )


async def test_a_password_is_checked_once_and_again_after_it_was_changed(
    identity: Identity, broker: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    checks = []
    monkeypatch.setattr(module, "verifier_of", lambda *args: checks.append(args) or verifier_of(*args))
    for _ in range(3):
        await identity.caller(basic("anna", "pencil"))
    assert len(checks) == 1
    for name, password in (("anna", "pen"), ("berta", "pencil"), ("anna", "")):
        assert await refusal(identity, basic(name, password)) == "the name or the password is wrong"
    assert len(checks) == 4, "an unknown name takes as long"
    broker.users["anna"] = User(verifier_of("eraser", b"s" * 16, 4096))
    assert await refusal(identity, basic("anna", "pencil"))


async def test_who_guesses_passwords_keeps_nobody_else_out(
    identity: Identity, broker: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "WRONG_PASSWORD_SECONDS", 0.2)
    broker.users["berta"] = broker.users["anna"]
    here, there = "ipv4:10.0.0.1:1", "ipv4:10.0.0.2:1"
    guesses = [basic("anna", str(number))._replace(address=here) for number in range(100)]
    guessing = [asyncio.ensure_future(identity.caller(guess)) for guess in guesses]
    await asyncio.sleep(0)
    await identity.caller(basic("berta", "pencil")._replace(address=here))
    await identity.caller(basic("anna", "pencil")._replace(address=there))
    results = [type(result) for result in await asyncio.gather(*guessing, return_exceptions=True)]
    assert results.count(Unauthenticated) == module.CHECKS_OF_USER_MAX
    assert results.count(BrokerNotReady) == 100 - module.CHECKS_OF_USER_MAX


def test_a_machine_with_many_addresses_is_one_place() -> None:
    assert address_key("ipv6:%5B2001:db8::1%5D:4711") == address_key("ipv6:%5B2001:db8::2%5D:4712")
    assert address_key("ipv6:%5B2001:db8::1%5D:4711") != address_key("ipv6:%5B2001:db8:1::1%5D:4711")
    assert address_key("ipv4:10.0.0.1:1") == address_key("ipv4:10.0.0.1:2") != address_key("ipv4:10.0.0.2:1")


@pytest.mark.parametrize("how", ["revoked", "expired"])
async def test_an_open_call_ends_when_its_token_does(
    identity: Identity, broker: Broker, clock: FakeClock, monkeypatch: pytest.MonkeyPatch, how: str
) -> None:
    monkeypatch.setattr(module, "POLL_SECONDS", 0.01)
    credential = (await identity.caller(bearer(TOKEN))).credential
    assert credential is not None
    ended, failed = asyncio.Event(), []
    with identity.watch_call(credential, ended.set):
        call = open_call.get()
        assert call is not None
        call.fail = failed.append
        await asyncio.sleep(0.05)
        assert not failed
        if how == "revoked":
            del broker.tokens["aa"]
        else:
            clock.now = 2000.0
        await until(lambda: failed)
        assert not ended.is_set(), "it may answer what is in progress"
        clock.now += 1.0
        await ended.wait()
    assert len(failed) == 1
    assert open_call.get() is None
