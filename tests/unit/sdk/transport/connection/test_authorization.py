"""What a client shows of itself: its arguments before the environment, and never half of a credential."""

from __future__ import annotations

import pytest

from millpond._transport.connection.authorization import authorization_of, with_certificate_hint
from millpond.errors import InvalidConfig, Unauthenticated

TOKEN = f"mpt_aa_{'0' * 48}"
ANNA = {"MILLPOND_USER": "anna", "MILLPOND_PASSWORD": "pencil"}


def test_arguments_come_first_and_a_token_before_a_user() -> None:
    assert authorization_of({}) is None
    assert authorization_of({"MILLPOND_TOKEN": f"{TOKEN}\n", **ANNA}) == f"Bearer {TOKEN}"
    assert authorization_of(ANNA) == authorization_of({"MILLPOND_TOKEN": TOKEN}, user=("anna", "pencil"))
    assert authorization_of(ANNA, token=TOKEN) == f"Bearer {TOKEN}"


@pytest.mark.parametrize(
    "given",
    [
        {"environ": {"MILLPOND_USER": "anna"}},
        {"environ": {}, "token": TOKEN, "user": ("anna", "pencil")},
        {"environ": {}, "user": ("an:na", "pencil")},
        {"environ": {"MILLPOND_TOKEN": TOKEN[:-1]}},
    ],
)
def test_half_of_a_credential_is_refused_without_repeating_it(given: dict) -> None:
    with pytest.raises(InvalidConfig) as caught:
        authorization_of(**given)
    assert "pencil" not in str(caught.value)
    assert "000" not in str(caught.value)


def test_a_token_is_a_text() -> None:
    with pytest.raises(TypeError, match="not function"):
        authorization_of({}, token=lambda: TOKEN)  # type: ignore[arg-type]  # what is tested


def test_who_has_only_a_certificate_is_told_that_nobody_asked_for_it() -> None:
    refusal = Unauthenticated(reason="who are you")
    assert with_certificate_hint(refusal, "Bearer x", has_certificate=True) is refusal
    assert with_certificate_hint(refusal, None, has_certificate=False) is refusal
    assert "tls.client_ca" in with_certificate_hint(refusal, None, has_certificate=True).reason
