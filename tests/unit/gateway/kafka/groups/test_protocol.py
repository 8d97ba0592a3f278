"""What consumers tell the leader of their group, and what it tells them."""

import struct

import pytest
from hypothesis import given
from hypothesis import strategies as st

from millpond import TopicPartition
from millpond_gateway.kafka.groups import protocol
from millpond_gateway.kafka.groups.protocol import Subscription

ORDERS = [TopicPartition("orders", number) for number in range(4)]


def text(value):
    return struct.pack(">h", len(value.encode())) + value.encode()


SUBSCRIPTION = struct.pack(">hi", 1, 2) + text("orders") + text("é") + struct.pack(">i", -1)
OWNED = struct.pack(">i", 1) + text("orders") + struct.pack(">iii", 2, 0, 3)


def test_a_subscription_names_topics_and_what_is_still_read():
    found = protocol.decode_subscription(SUBSCRIPTION + OWNED)
    assert found == Subscription(frozenset(("orders", "é")), frozenset((ORDERS[0], ORDERS[3])))


def test_consumers_of_the_first_version_read_nothing_meanwhile():
    assert protocol.decode_subscription(b"\0\0" + SUBSCRIPTION[2:]).owned == frozenset()


def test_subscriptions_are_compared_by_their_topics():
    assert protocol.is_same_subscription(SUBSCRIPTION + OWNED, SUBSCRIPTION + struct.pack(">i", 0))
    assert not protocol.is_same_subscription(SUBSCRIPTION + OWNED, b"")


def test_an_assignment_loses_only_what_is_not_allowed():
    whole = protocol.encode_assignment([*ORDERS, TopicPartition("other", 7)], b"data of the assignor", 1)
    left = protocol.restrict_assignment(whole, {ORDERS[1], ORDERS[2]})
    assert protocol.decode_assignment(left) == {ORDERS[1], ORDERS[2]}
    assert left.endswith(b"data of the assignor")
    assert left[:2] == whole[:2]
    assert protocol.restrict_assignment(whole, protocol.decode_assignment(whole)) == whole


def test_what_was_withheld_is_known():
    assignments = {
        "a": protocol.encode_assignment(ORDERS[:2]),
        "b": protocol.encode_assignment(ORDERS[2:]),
        "c": b"",
    }
    restricted, withheld = protocol.restrict_assignments(assignments, {ORDERS[0], ORDERS[2]})
    assert withheld == {ORDERS[1], ORDERS[3]}
    assert protocol.decode_assignment(restricted["b"]) == {ORDERS[2]}
    assert restricted["c"] == b""


@given(st.binary(max_size=60))
def test_what_cannot_be_read_is_nothing(data):
    assert isinstance(protocol.decode_subscription(data), Subscription)
    assert isinstance(protocol.decode_assignment(data), frozenset)
    protocol.restrict_assignment(data, ())


@pytest.mark.parametrize("cut", range(0, len(SUBSCRIPTION + OWNED) - 1, 5))
def test_a_subscription_that_ends_too_early_counts_as_far_as_it_goes(cut):
    topics = frozenset(("orders", "é") if cut >= len(SUBSCRIPTION) - 4 else ())
    assert protocol.decode_subscription((SUBSCRIPTION + OWNED)[:cut]) == Subscription(topics)


@pytest.mark.parametrize("version", [1, 4, 999])
@pytest.mark.parametrize("tail", [b"", b"\xff" * 3, b"fields of the future"])
def test_a_subscription_names_its_topics_whatever_version_it_claims(version, tail):
    found = protocol.decode_subscription(struct.pack(">h", version) + SUBSCRIPTION[2:] + tail)
    assert found == Subscription(frozenset(("orders", "é")))


def test_unreadable_subscriptions_are_the_same_only_if_they_are_equal():
    assert protocol.is_same_subscription(b"one", b"one")
    assert not protocol.is_same_subscription(b"one", b"two")


@pytest.mark.parametrize("tail", [b"", b"\0", b"\0\0\0\1a and fields of the future"])
def test_a_restricted_assignment_keeps_whatever_follows_its_partitions(tail):
    whole, part = (protocol.encode_assignment(each, version=7)[:-4] + tail for each in (ORDERS, ORDERS[:1]))
    assert protocol.restrict_assignment(whole, ORDERS[:1]) == part


def test_bytes_that_only_look_like_an_assignment_are_passed_on():
    theirs = protocol.encode_assignment([TopicPartition("{no topic}", 1)])
    assert protocol.restrict_assignments({"a": theirs}, ()) == ({"a": theirs}, frozenset())


def test_a_size_that_lies_costs_nothing():
    assert protocol.decode_assignment(struct.pack(">hi", 0, (1 << 31) - 1)) == frozenset()
