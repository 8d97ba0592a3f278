"""Rules for MQTT topics."""

from __future__ import annotations

import pytest

from millpond.wire.errors import InvalidRequest
from millpond_broker.core.access.changes import parse_rule, with_members, with_rules
from millpond_broker.core.access.rules import NO_RIGHTS, Kind, Operation, Resource, decide_access


def may_read(kind: str, allowed: str, asked: str, name: str = "d7") -> bool:
    rights = with_rules(NO_RIGHTS, [parse_rule("*", "read", kind, allowed)], [])
    assert not decide_access(rights, name, Operation.WRITE, Resource(Kind.MQTT, asked)).allowed
    return decide_access(rights, name, Operation.READ, Resource(Kind.MQTT, asked)).allowed


@pytest.mark.parametrize(
    ("allowed", "inside", "outside"),
    [
        ("a/{name}/#", ["a/d7", "a/d7/+/x", "a/d7/#"], ["a/d70", "a/+/x", "a/#", "#", "a/{name}"]),
        ("a/+", ["a/b", "a/+", "a/"], ["a", "a/#", "a/b/c", "+/b"]),
        ("#", ["#", "+/x", "/"], ["$queue/jobs", "$SYS/#"]),
        ("$queue/#", ["$queue/jobs"], ["$admin/queue/create", "jobs"]),
    ],
)
def test_a_rule_allows_the_filters_that_match_nothing_else(allowed, inside, outside):
    assert [each for each in inside + outside if may_read("mqtt", allowed, each)] == inside


@pytest.mark.parametrize("name", ["+", "#", "a/b", "$queue"])
def test_a_name_is_never_a_wildcard(name):
    assert not any(may_read("mqtt", "{name}/x", asked, name) for asked in ("d7/x", f"{name}/x"))


def test_the_right_for_the_log_covers_ordinary_topics_only():
    assert may_read("topic", "mqtt.messages", "#")
    assert not may_read("topic", "mqtt.messages", "$queue/jobs")


@pytest.mark.parametrize("name", ["", "a/#/b", "a+", "a/*", "a/%u", "a/{client}", "$share/g/a", "a" * 1001])
def test_a_filter_that_would_not_mean_what_it_seems_is_refused(name):
    with pytest.raises(InvalidRequest):
        with_rules(NO_RIGHTS, [parse_rule("*", "read", "mqtt", name)], [])


def test_the_filters_of_a_tenant_have_no_prefix():
    rights = with_members(NO_RIGHTS, "tenant:acme", ["d7"], [])
    rights = with_rules(rights, [parse_rule("tenant:acme", "administer", "mqtt", "a")], [])
    assert decide_access(rights, "d7", Operation.WRITE, Resource(Kind.MQTT, "a")).allowed


def test_below_their_feature_level_such_rules_are_refused_in_the_words_of_older_brokers():
    with pytest.raises(InvalidRequest, match="there are no rules for a 'mqtt'"):
        parse_rule("*", "read", "mqtt", "a", knows_mqtt=False)
