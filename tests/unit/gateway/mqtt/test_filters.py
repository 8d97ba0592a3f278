"""Topic names and filters, and the trees that search them."""

from __future__ import annotations

import random

import pytest

from millpond_gateway.mqtt.routing.filters import is_filter, is_topic, matches, parse_shared_filter
from millpond_gateway.mqtt.routing.trees import FilterTree, TopicTree

SEED = 7


@pytest.mark.parametrize(
    ("topic_filter", "topic", "is_match"),
    [
        ("sport/tennis/player1/#", "sport/tennis/player1", True),
        ("sport/tennis/player1/#", "sport/tennis/player1/ranking/today", True),
        ("sport/+", "sport", False),
        ("sport/+", "sport/", True),
        ("+/+", "/finance", True),
        ("/+", "/finance", True),
        ("+", "/finance", False),
        ("#", "$SYS/uptime", False),  # [MQTT-4.7.2-1]
        ("+/uptime", "$SYS/uptime", False),
        ("$SYS/#", "$SYS/uptime", True),
        ("ACCOUNTS", "Accounts", False),  # [MQTT-4.7.3-4]
    ],
)
def test_examples_of_the_specification(topic_filter: str, topic: str, is_match: bool):
    assert matches(topic_filter, topic) is is_match
    tree = FilterTree[str, int]()
    tree.put(topic_filter, "a", 1)
    assert [*tree.match(topic)] == ([("a", 1)] if is_match else [])


def test_wildcards_have_a_level_of_their_own_mqtt_4_7_1():
    assert all(map(is_filter, ("#", "+", "a/#", "+/b/+", "/", "a//b")))
    assert not any(map(is_filter, ("", "a#", "#/a", "a+", "a/b+/c", "a/\0")))
    assert not any(map(is_topic, ("", "a/+", "#", "\0")))


def test_shared_filters_have_a_name_and_a_filter_mqtt_4_8_2():
    assert parse_shared_filter("$share/workers/jobs/#") == ("workers", "jobs/#")
    assert parse_shared_filter("a/b") is None
    for wrong in ("$share/", "$share/a", "$share/a/", "$share//a", "$share/a+/b"):
        with pytest.raises(ValueError, match="NAME/FILTER"):
            parse_shared_filter(wrong)


def test_trees_find_what_comparing_each_finds():
    chance = random.Random(SEED)
    levels = ("a", "b", "", "$c")

    def draw(*more: str) -> str:
        return "/".join(chance.choices((*levels, *more), k=chance.randrange(1, 5)))

    filters = {found for _ in range(300) if is_filter(found := draw("+", "+", "#"))}
    topics = {found for _ in range(300) if is_topic(found := draw())}
    by_filter, by_topic = FilterTree[str, None](), TopicTree()
    for each in filters:
        by_filter.put(each, each, None)
    for topic in topics:
        by_topic.add(topic)
    for removed in (frozenset(), frozenset(sorted(filters)[::2])):
        for each in removed:
            by_filter.remove(each, each)
        for topic in topics:
            found = sorted(key for key, _ in by_filter.match(topic))
            assert found == sorted(each for each in filters - removed if matches(each, topic)), topic
    for each in filters:
        assert sorted(by_topic.match(each)) == sorted(topic for topic in topics if matches(each, topic)), each
    for topic in topics:
        by_topic.discard(topic)
    assert [*by_topic.match("#")] == []
