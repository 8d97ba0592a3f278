"""Tokens and users in the metadata: what every broker knows of them, and what snapshots keep."""

from __future__ import annotations

import json

import pytest

from millpond.wire.credentials import ScramKeys, Verifier
from millpond.wire.errors import ErrorCode
from millpond_broker.core.access.credentials import Token
from millpond_broker.core.metadata import credentials
from millpond_broker.core.metadata.apply import digest, from_snapshot, to_snapshot
from millpond_broker.core.metadata.commands import Command, DeleteUser, RevokeToken, SetToken, SetUser
from millpond_broker.core.metadata.credentials import FORGOTTEN_MS
from millpond_broker.core.metadata.stored_levels import ACCESS_LEVEL, OTHER_KEYS_LEVEL
from tests.support.builders.metadata import Cluster
from tests.unit.broker.core.metadata.levels import at_level

HASH = b"#" * 32
VERIFIER = Verifier(b"s" * 16, 15_000, b"k" * 32, b"v" * 32)


@pytest.fixture
def c() -> Cluster:
    return at_level(ACCESS_LEVEL)


def test_the_other_keys_of_a_password_wait_for_their_level_and_end_with_the_password() -> None:
    keys = (ScramKeys(b"k" * 64, b"v" * 64),)
    at_level(OTHER_KEYS_LEVEL - 1).refused(SetUser("anna", *VERIFIER, keys))
    c = at_level(OTHER_KEYS_LEVEL)
    for wrong in (keys * 4, (ScramKeys(b"k" * 64, b"v" * 32),), (ScramKeys(b"", b""),)):
        assert c.refused(SetUser("anna", *VERIFIER, wrong)).code is ErrorCode.INVALID_REQUEST
    c.must(SetUser("anna", *VERIFIER, keys))
    assert from_snapshot(json.loads(json.dumps(to_snapshot(c.image)))).access.users["anna"].other_keys == keys
    c.must(SetUser("anna", *VERIFIER))
    assert c.image.access.users["anna"].other_keys == ()


def test_a_token_and_a_user_come_and_go_and_leave_no_trace_in_snapshots(c: Cluster) -> None:
    assert "access" not in to_snapshot(c.image)
    c.must(SetToken("b", "billing", HASH, 1000, 2000))
    c.must(SetToken("a", "billing", HASH, 1000))
    c.must(SetUser("anna", *VERIFIER))
    assert dict(c.image.access.tokens) == {
        "a": Token("billing", HASH, 1000),
        "b": Token("billing", HASH, 1000, 2000),
    }
    assert c.image.access.users["anna"].verifier == VERIFIER
    again = from_snapshot(json.loads(json.dumps(to_snapshot(c.image))))
    assert (again, digest(again)) == (c.image, digest(c.image))
    for command in (RevokeToken("a"), RevokeToken("b"), DeleteUser("anna")):
        c.must(command)
        assert c.refused(command).code is ErrorCode.INVALID_REQUEST
    assert "access" not in to_snapshot(c.image)


def test_tokens_that_expired_long_ago_are_forgotten_when_another_is_made(c: Cluster) -> None:
    c.must(SetToken("old", "billing", HASH, 0, 1000))
    c.must(SetToken("new", "billing", HASH, 1000 + FORGOTTEN_MS - 1))
    assert set(c.image.access.tokens) == {"old", "new"}
    c.must(SetToken("newer", "billing", HASH, 1000 + FORGOTTEN_MS))
    assert set(c.image.access.tokens) == {"new", "newer"}


def test_expired_tokens_make_room_for_new_ones(c: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(credentials, "TOKENS_MAX", 3)
    for key, expires_ms in (("a", 3000), ("b", 2000), ("c", None)):
        c.must(SetToken(key, "billing", HASH, 1000, expires_ms))
    assert c.refused(SetToken("d", "billing", HASH, 1999)).code is ErrorCode.INVALID_REQUEST
    c.must(SetToken("d", "billing", HASH, 4000))
    assert set(c.image.access.tokens) == {"a", "c", "d"}


@pytest.mark.parametrize(
    "command",
    [
        SetToken("A", "billing", HASH, 0),
        SetToken("a", "role:admins", HASH, 0),
        SetToken("a", "billing", b"short", 0),
        SetUser("two words", *VERIFIER),
        SetUser("anna", *VERIFIER._replace(salt=b"")),
        SetUser("anna", *VERIFIER._replace(iterations=1)),
        SetUser("anna", *VERIFIER._replace(stored_key=b"")),
    ],
    ids=repr,
)
def test_values_that_would_protect_nothing_are_refused(c: Cluster, command: Command) -> None:
    access = c.image.access
    assert c.refused(command).code is ErrorCode.INVALID_REQUEST
    assert c.image.access is access


def test_below_its_level_a_cluster_does_not_know_tokens() -> None:
    refused = at_level(ACCESS_LEVEL - 1).refused(SetToken("a", "billing", HASH, 0))
    assert refused.code is ErrorCode.UNSUPPORTED_FORMAT
