"""Rules, roles, tenants and quotas in the metadata: changed as a whole, the same on every broker."""

from __future__ import annotations

import pytest

from millpond.wire.errors import ErrorCode
from millpond_broker.core.access.rules import Kind, Operation, Permissions, Resource, decide_access, tenant_of
from millpond_broker.core.metadata.apply import digest, from_snapshot, to_snapshot
from millpond_broker.core.metadata.commands import (
    BrokerStart,
    ChangeMembers,
    ChangeQuota,
    ChangeRules,
    RaiseFeatureLevel,
)
from millpond_broker.core.metadata.stored_levels import ACCESS_LEVEL, OWN_RIGHTS_LEVEL
from tests.support.builders.metadata import Cluster, cluster

READ = ("alice", "read", "topic", "orders*")
WRITE = ("role:billing", "write", "topic", "invoices")


def at_level(level: int) -> Cluster:
    made = cluster(1)
    for each in range(2, level + 1):
        made.must(RaiseFeatureLevel(each, (BrokerStart(1, made.image.brokers[1].epoch),)))
    return made


@pytest.fixture
def c() -> Cluster:
    return at_level(ACCESS_LEVEL)


def test_rules_are_added_and_removed_all_or_none(c: Cluster) -> None:
    c.must(ChangeRules((READ, WRITE)))
    before = c.image.access.rights
    c.must(ChangeRules((READ,)))
    assert c.image.access.rights is before, "nothing that was made ready for it is lost"
    topic = Resource(Kind.TOPIC, "orders-eu")
    assert decide_access(before, "alice", Operation.READ, topic).rule == READ
    refused = c.refused(
        ChangeRules((("bob", "read", "topic", "a"),), (("alice", "write", "topic", "orders*"),))
    )
    assert dict(refused.facts)["reason"] == "there is no rule 'alice write topic:orders*'"
    assert c.image.access.rights is before
    c.must(ChangeRules((), (READ, WRITE)))
    assert "access" not in to_snapshot(c.image)


@pytest.mark.parametrize(
    "rule",
    [
        ("", "read", "topic", "a"),
        ("role:", "read", "topic", "a"),
        ("role:a.b", "read", "topic", "a"),
        ("a\nb", "read", "topic", "a"),
        ("a ", "read", "topic", "a"),
        ("alice", "describe", "topic", "a"),
        ("alice", "read", "planet", "a"),
        ("alice", "read", "topic", ""),
        ("alice", "read", "topic", "a*b"),
        ("alice", "read", "topic", "a/b"),
        ("alice", "read", "cluster", "a"),
        ("alice", "write", "cluster", ""),
    ],
)
def test_what_is_no_rule_is_refused(c: Cluster, rule: tuple[str, str, str, str]) -> None:
    assert c.refused(ChangeRules((rule,))).code is ErrorCode.INVALID_REQUEST


def test_a_rule_that_a_tenant_could_not_use_is_refused(c: Cluster) -> None:
    """Its principals say `orders`, and the rule has to say `acme.orders`."""
    c.must(ChangeMembers("tenant:acme", ("shop",)))
    for subject in ("shop", "tenant:acme"):
        refused = c.refused(ChangeRules(((subject, "read", "group", "g"),)))
        assert "reaches only names like group:acme.g" in str(refused.facts)
        for name in ("acme.g", "acme.*", "*", "ac*"):
            c.must(ChangeRules(((subject, "read", "group", name),)))
    c.must(ChangeRules((("bob", "read", "group", "g"),)))


def test_a_principal_has_any_number_of_roles_and_one_tenant(c: Cluster) -> None:
    for party in ("role:billing", "role:ops", "tenant:acme"):
        c.must(ChangeMembers(party, ("alice", "bob")))
    rights = c.image.access.rights
    assert (Permissions(rights, "alice").roles, tenant_of(rights, "alice")) == (("billing", "ops"), "acme")
    assert "belongs to tenant:acme" in str(c.refused(ChangeMembers("tenant:other", ("bob",))).facts)
    assert "'carol' is not in role:ops" in str(c.refused(ChangeMembers("role:ops", (), ("carol",))).facts)
    c.must(ChangeMembers("tenant:acme", (), ("alice", "bob")))
    assert list(c.image.access.rights.members) == ["role:billing", "role:ops"]


def test_quotas_have_limits_that_their_subject_can_reach(c: Cluster) -> None:
    c.must(ChangeQuota("tenant:acme", (("topics", 10), ("write_rate", 1000))))
    c.must(ChangeQuota("alice", (("connections", 5),)))
    c.must(ChangeQuota("tenant:acme", (("topics", 20),), ("write_rate", "read_rate")))
    assert {key: dict(its) for key, its in c.image.access.rights.quotas.items()} == {
        "alice": {"connections": 5},
        "tenant:acme": {"topics": 20},
    }
    for subject, limit, value in (("alice", "topics", 1), ("alice", "speed", 1), ("alice", "connections", 0)):
        assert c.refused(ChangeQuota(subject, ((limit, value),))).code is ErrorCode.INVALID_CONFIG
    assert c.refused(ChangeQuota("role:ops", (("connections", 1),))).code is ErrorCode.INVALID_REQUEST


def test_a_snapshot_has_all_rights(c: Cluster) -> None:
    c.must(ChangeRules((READ, WRITE)))
    c.must(ChangeMembers("tenant:acme", ("alice",)))
    c.must(ChangeQuota("tenant:acme", (("topics", 10),)))
    again = from_snapshot(to_snapshot(c.image))
    assert again.access.rights == c.image.access.rights
    assert digest(again) == digest(c.image)


def test_older_clusters_refuse_the_commands() -> None:
    """As their brokers do, which do not know them."""
    c = at_level(ACCESS_LEVEL - 1)
    for command in (
        ChangeRules((READ,)),
        ChangeMembers("role:a", ("b",)),
        ChangeQuota("a", (("topics", 1),)),
    ):
        assert c.refused(command).code is ErrorCode.UNSUPPORTED_FORMAT


def with_bob_in_acme(level: int) -> Cluster:
    made = at_level(level)
    made.must(ChangeMembers("tenant:acme", ("bob", "carol")))
    made.must(ChangeMembers("role:readers", ("bob", "carol")))
    made.must(ChangeRules((("bob", "write", "topic", "*"), ("role:readers", "read", "topic", "*"))))
    return made


def test_leaving_a_tenant_ends_the_rules_and_roles_of_that_principal_only() -> None:
    made = with_bob_in_acme(OWN_RIGHTS_LEVEL)
    made.must(ChangeMembers("tenant:acme", removed=("bob",)))
    rights = made.image.access.rights
    assert [str(rule) for rule in rights.rules] == ["role:readers read topic:*"]
    assert rights.members == {"role:readers": ("carol",), "tenant:acme": ("carol",)}


@pytest.mark.parametrize(
    ("level", "change"),
    [
        (OWN_RIGHTS_LEVEL - 1, ChangeMembers("tenant:acme", removed=("bob",))),
        (OWN_RIGHTS_LEVEL, ChangeMembers("role:readers", removed=("bob",))),
        (OWN_RIGHTS_LEVEL, ChangeMembers("tenant:acme", added=("bob",), removed=("bob",))),
    ],
    ids=["as older brokers apply it", "a role", "it stays a member"],
)
def test_other_removals_leave_the_rules_of_a_principal(level: int, change: ChangeMembers) -> None:
    made = with_bob_in_acme(level)
    before = made.image.access.rights.rules
    made.must(change)
    assert made.image.access.rights.rules == before
