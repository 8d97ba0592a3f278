"""What users of other MQTT brokers have reported of ordinary topics, replayed here.

Each test says what happened there.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

import pytest

from millpond.testing import LocalCluster
from millpond_gateway.mqtt.packets import (
    Disconnect,
    Properties,
    Pubcomp,
    Publish,
    Pubrec,
    Pubrel,
    ReasonCode,
    Version,
)
from millpond_gateway.mqtt.packets.codec import encode
from tests.support.gateway import running
from tests.support.mqtt_client import MqttClient, is_quiet

KEPT = {"clean": False, "session_expiry_s": 60}


@pytest.fixture(scope="module")
def address(cluster: LocalCluster) -> Iterator[str]:
    with running(cluster.bootstrap, "--mqtt", "127.0.0.1:0") as found:
        yield found.ready["mqtt"]


def test_an_alias_comes_beside_all_other_properties(address: str, name: str):
    """Elsewhere, for subscribers that allow aliases, it took the place of all others."""
    sent = Properties(
        content_type="text/plain",
        response_topic="answers",
        correlation_data=b"7",
        user_properties=(("a", "1"),),
    )
    with MqttClient(address, topic_alias_max=5) as reader, MqttClient(address) as publisher:
        reader.subscribe(name)
        for _ in range(2):
            publisher.publish(name, b"x", properties=sent)
        found = reader.messages(2)
    assert [each.topic for each in found] == [name, ""]
    assert [each.properties for each in found] == [replace(sent, topic_alias=1)] * 2


def test_retained_messages_match_both_wildcards_at_once(address: str, name: str):
    """Elsewhere, a filter with + and # got none."""
    with MqttClient(address) as client:
        for topic in ("a", "a/b", "c/d/e"):
            client.publish(f"{name}/{topic}", topic.encode(), retain=True)
        client.subscribe(f"{name}/+/#")
        assert sorted(client.payloads(3)) == [b"a", b"a/b", b"c/d/e"]


def test_a_message_that_broke_off_is_delivered_when_it_comes_again(address: str, name: str):
    """Elsewhere, it was acknowledged, and reached nobody."""
    message = Publish(name, b"whole", 2, packet_id=1)
    with MqttClient(address) as reader:
        reader.subscribe(name)
        publisher = MqttClient(address, name, **KEPT)
        publisher.send_bytes(encode(message, Version.V5_0)[:-1])
        publisher.cut()
        with MqttClient(address, name, **KEPT) as publisher:
            publisher.send(message._replace(is_duplicate=True))
            assert publisher.expect(Pubrec) == Pubrec(1)
            publisher.send(Pubrel(1))
            assert publisher.expect(Pubcomp) == Pubcomp(1)
        assert reader.payloads(1) == [b"whole"]
        assert is_quiet(reader)


def test_a_new_gateway_has_each_retained_message_with_its_own_topic_and_expiry(
    cluster: LocalCluster, address: str, name: str
):
    """Elsewhere, messages that came at the same moment, or before a restart, got each other's payload, and
    those that should expire stayed after a restart.
    """
    topics = [f"{name}/{number}" for number in range(60)]
    publishers = [MqttClient(address) for _ in range(3)]
    with MqttClient(address) as reader:
        reader.subscribe(f"{name}/#")
        for number, topic in enumerate(topics):
            expiring = Properties(message_expiry_s=3600)
            message = Publish(topic, topic.encode(), 1, True, packet_id=number + 1, properties=expiring)
            publishers[number % 3].send(message)
        assert {each.topic: each.payload.decode() for each in reader.messages(60)} == dict(
            zip(topics, topics, strict=True)
        )
    for publisher in publishers:
        for _ in range(20):
            publisher.read()  # PUBACK: it is stored
        publisher.cut()
    with running(cluster.bootstrap, "--mqtt", "127.0.0.1:0") as later, MqttClient(later.ready["mqtt"]) as new:
        new.subscribe(f"{name}/#")
        found = new.messages(60)
    assert sorted(each.topic for each in found) == sorted(topics)
    assert all(each.payload.decode() == each.topic for each in found)
    assert all(0 < (each.properties.message_expiry_s or 0) <= 3600 for each in found)


def test_the_largest_packet_is_taken_and_one_byte_more_is_refused(address: str, name: str):
    """Elsewhere, the fixed header did not count."""
    with MqttClient(address) as client:
        largest = client.connack.properties.packet_bytes_max or 0
        around = len(encode(Publish(name, b""), Version.V5_0)) + 2  # a longer packet has a longer length
        client.send(Publish(name, bytes(largest - around)))
        assert is_quiet(client)
        client.send(Publish(name, bytes(largest - around + 1)))
        assert client.expect(Disconnect).reason is ReasonCode.PACKET_TOO_LARGE


def test_who_sends_more_than_was_agreed_is_disconnected(address: str, name: str):
    """Elsewhere, PUBREC had a reason that it may not have."""
    client = MqttClient(address)
    most = client.connack.properties.receive_max or 0
    for number in range(1, most + 2):
        client.send(Publish(name, b"x", 2, packet_id=number))
    while isinstance(packet := client.read(), Pubrec):
        assert packet.reason is ReasonCode.SUCCESS
    assert isinstance(packet, Disconnect)
    assert packet.reason is ReasonCode.RECEIVE_MAXIMUM_EXCEEDED
    client.cut()


def test_who_comes_back_gets_what_has_waited_and_what_was_removed(address: str, name: str):
    """Elsewhere, only new messages came, or an empty retained message was kept from subscribers."""
    with MqttClient(address, name, **KEPT) as reader:
        reader.subscribe(name, qos=1)
    with MqttClient(address) as publisher:
        for payload in (b"1", b"2", b""):
            publisher.publish(name, payload, retain=True)
        with MqttClient(address, name, **KEPT) as reader:
            publisher.publish(name, b"3")
            assert reader.payloads(4) == [b"1", b"2", b"", b"3"]
        publisher.subscribe(name)
        assert is_quiet(publisher)


def test_each_kept_session_gets_what_came_while_it_was_away(address: str, name: str):
    """Elsewhere, it got nothing if another client had the same subscription."""
    with MqttClient(address, f"{name}1", **KEPT) as first, MqttClient(address, f"{name}2", **KEPT) as second:
        for reader in (first, second):
            reader.subscribe(name, qos=1)
        first.send(Disconnect())
        assert first.read() is None
        with MqttClient(address) as publisher:
            for number in range(5):
                publisher.publish(name, b"%d" % number)
        assert second.payloads(5) == [b"%d" % number for number in range(5)]
    with MqttClient(address, f"{name}1", **KEPT) as first:
        assert first.payloads(5) == [b"%d" % number for number in range(5)]


def test_removing_a_retained_message_leaves_that_of_the_level_above(address: str, name: str):
    """Elsewhere, both were gone, or a shared subscription could have no wildcard."""
    with MqttClient(address) as client:
        for topic in (name, f"{name}/sub"):
            client.publish(topic, topic.encode(), retain=True)
        client.publish(f"{name}/sub", b"", retain=True)
        client.subscribe(f"{name}/#")
        assert client.payloads(1) == [name.encode()]
        assert is_quiet(client)
        assert client.subscribe(f"$share/1/{name}/shared/#", qos=1) == (1,)


def test_a_message_with_qos_2_can_be_repeated_more_than_once(address: str, name: str):
    """Elsewhere, the first repetition was refused, or the second one ended the connection."""
    with MqttClient(address) as reader, MqttClient(address) as publisher:
        reader.subscribe(name, qos=1)
        for number in range(3):
            publisher.send(Publish(name, b"once", 2, is_duplicate=number > 0, packet_id=1000))
            assert publisher.expect(Pubrec) == Pubrec(1000)
        publisher.publish(name, b"next")
        assert reader.payloads(2) == [b"once", b"next"]


def test_a_subscription_that_is_repeated_after_a_take_over_delivers_once(address: str, name: str):
    """Elsewhere, each message came twice."""
    with MqttClient(address, name, **KEPT) as first:
        first.subscribe(name)
        with MqttClient(address, name, **KEPT) as second:
            second.subscribe(name)
            for payload in (b"1", b"2"):
                second.publish(name, payload, qos=0)
            assert second.payloads(2) == [b"1", b"2"]
