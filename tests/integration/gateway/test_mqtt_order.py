"""All that an MQTT client sends is handled, in its order, however it leaves."""

from __future__ import annotations

import random
import socket
from collections.abc import Iterator

import pytest

import millpond.sync
from millpond.testing import LocalCluster
from millpond_gateway.mqtt.messages import Mark, headers_of
from millpond_gateway.mqtt.packets import (
    Connect,
    Disconnect,
    Packet,
    Puback,
    Publish,
    Pubrel,
    Subscribe,
    Subscription,
    Version,
    Will,
)
from millpond_gateway.mqtt.packets.codec import encode
from millpond_gateway.mqtt.routing.live import LIVE, MARK
from millpond_gateway.mqtt.routing.log import MESSAGES
from millpond_gateway.mqtt.sessions.incoming import RECEIVE_MAX
from tests.support.gateway import running
from tests.support.mqtt_client import MqttClient

V3, V5 = Version.V3_1_1, Version.V5_0


@pytest.fixture(scope="module")
def address(cluster: LocalCluster) -> Iterator[str]:
    with running(cluster.bootstrap, "--mqtt", "127.0.0.1:0") as gateway:
        yield gateway.ready["mqtt"]


def send_and_close(address: str, *packets: Packet) -> None:
    """Send the packets at once, and close the socket without reading any answer."""
    host, _, port = address.rpartition(":")
    with socket.create_connection((host, int(port))) as link:
        link.sendall(b"".join(encode(packet, V3) for packet in packets))


def waking(name: str) -> Connect:
    return Connect(client_id=name, version=V3, clean_start=False, will=Will(name, b"will", 1))


@pytest.mark.parametrize("qos", [0, 1, 2])
def test_a_device_need_not_wait_for_any_answer_before_its_goodbye(address: str, name: str, qos: int):
    commands = Subscribe(1, (Subscription(f"{name}/commands", 1),))
    with MqttClient(address) as watcher:
        watcher.subscribe(name, qos=1)
        for number in range(5):
            reading = Publish(name, b"%d" % number, qos, packet_id=2 if qos else 0)
            send_and_close(address, waking(name), commands, reading, Disconnect())
            assert watcher.payloads(1) == [reading.payload], "and no will"


def test_the_will_follows_all_that_arrived_before_a_reset(address: str, name: str):
    """The gateway's first answer meets a closed socket while most of the messages are unread."""
    sent = [Publish(name, b"%d" % number, 1, packet_id=number) for number in range(1, 400)]
    with MqttClient(address) as watcher:
        watcher.subscribe(name, qos=1)
        send_and_close(address, waking(name), *sent)
        assert watcher.payloads(400) == [*(each.payload for each in sent), b"will"]


def test_a_newer_connection_waits_for_the_last_packets_of_the_older(address: str, name: str):
    with MqttClient(address) as watcher:
        watcher.subscribe(name, qos=1)
        old = MqttClient(address, name, version=V3, clean=False, will=Will(name, b"will", 1))
        slow = [Subscribe(number, (Subscription(f"{name}/{number}", 1),)) for number in range(1, 20)]
        old.send_bytes(b"".join(encode(each, V3) for each in (*slow, Publish(name, b"old"), Disconnect())))
        with MqttClient(address, name, version=V3, clean=False) as new:
            new.publish(name, b"new")
        old.cut()
        assert watcher.payloads(2) == [b"old", b"new"]


def test_a_client_that_ignores_the_receive_maximum_is_only_slowed(address: str, name: str):
    numbers = range(1, 2 * RECEIVE_MAX)
    with MqttClient(address) as client:
        client.send_bytes(b"".join(encode(Publish(name, b"x", 1, packet_id=each), V5) for each in numbers))
        assert [client.read() for _ in numbers] == [Puback(each) for each in numbers]


@pytest.fixture(scope="module")
def elsewhere(cluster: LocalCluster, address: str) -> Iterator[str]:
    """A second gateway."""
    with running(cluster.bootstrap, "--mqtt", "127.0.0.1:0") as gateway:
        yield gateway.ready["mqtt"]


def test_a_gateway_forwards_qos_0_from_its_first_moment(cluster: LocalCluster, address: str, name: str):
    with MqttClient(address) as far:
        far.subscribe(name)
        with (
            running(cluster.bootstrap, "--mqtt", "127.0.0.1:0") as new,
            MqttClient(new.ready["mqtt"]) as near,
        ):
            near.publish(name, b"0", 0)
            near.publish(name, b"1", 1)
            assert far.payloads(1) == [b"0"]


def publish_at_once(client: MqttClient, name: str, levels: list[int]) -> list[bytes]:
    """Send a message with each of these QoS to one of many topics, and return the payloads."""
    packets = list[Packet]()
    for number, qos in enumerate(levels, 1):
        packets.append(Publish(f"{name}/{number % 17}", b"%d" % number, qos, packet_id=number if qos else 0))
        packets += [Pubrel(number)] if qos == 2 else []
    client.send_bytes(b"".join(encode(packet, V3) for packet in packets))
    return [packet.payload for packet in packets if isinstance(packet, Publish)]


@pytest.mark.parametrize("is_kept", [False, True])
def test_a_publisher_keeps_its_order_across_qos_topics_and_gateways(address, elsewhere, name, is_kept):
    kept = {"clean": False, "session_expiry_s": 60} if is_kept else {}
    with (
        MqttClient(address, f"{name}-near", **kept) as near,
        MqttClient(elsewhere, f"{name}-far", **kept) as far,
        MqttClient(address, receive_max=1) as slow,
        MqttClient(address, name, version=V3, clean=not is_kept) as publisher,
    ):
        for each in (near, far, slow):
            each.subscribe(f"{name}/#")
        sent = publish_at_once(publisher, name, random.Random(1).choices(range(3), k=120))
        assert [each.payloads(len(sent)) for each in (near, far, slow)] == [sent] * 3


def test_two_batches_whose_messages_wait_for_each_other_are_interleaved(cluster, address, name):
    """A gateway that has fallen behind reads such batches, since its consumers join small ones."""

    def headers(qos: int, after: Mark | None) -> list[tuple[str, bytes]]:
        return headers_of(Publish(name, b"", qos), "publisher", after)

    with (
        MqttClient(address) as watcher,
        millpond.sync.connect(cluster.bootstrap) as client,
        client.producer() as producer,
    ):
        watcher.subscribe(name)
        (end,) = client.admin.list_offsets(MESSAGES, at="end", partitions=[0]).values()
        forwarded, keys = [Mark(name, number) for number in (1, 2, 3)], [name.encode()] * 3
        live = [[*headers(0, Mark("0", end + mark.number)), (MARK, mark.to_bytes())] for mark in forwarded]
        logged = [headers(1, mark) for mark in (None, *forwarded[:2])]
        producer.send_many(LIVE, [b"2", b"4", b"6"], keys=keys, headers=live, partition=0)
        producer.send_many(MESSAGES, [b"1", b"3", b"5"], keys=keys, headers=logged, partition=0)
        assert watcher.payloads(6) == [b"1", b"2", b"3", b"4", b"5", b"6"]


def test_qos_0_waits_for_what_a_slow_subscriber_has_left_in_the_log(address: str, name: str):
    with (
        MqttClient(address, receive_max=10) as slow,
        MqttClient(address) as watcher,
        MqttClient(address, version=V3) as publisher,
    ):
        slow.subscribe(f"{name}/#")
        watcher.subscribe(f"{name}/#", qos=0)
        sent = publish_at_once(publisher, name, [1] * 1200 + [0, 1, 0])
        assert watcher.payloads(len(sent)) == sent
        assert slow.payloads(len(sent)) == sent


def test_what_several_publishers_left_for_a_client_comes_in_the_order_of_time(cluster, address, name):
    """A gateway that is started later has none of it in memory."""
    kept, sent = {"clean": False, "session_expiry_s": 60}, [b"%d" % number for number in range(30)]
    for reader in ("early", "late"):
        with MqttClient(address, name + reader, **kept) as client:
            client.subscribe(name, qos=1)
    for payload in sent:
        with MqttClient(address, f"{name}-{payload.decode()}", session_expiry_s=1) as publisher:
            publisher.publish(name, payload)
    with MqttClient(address, name + "early", **kept) as client:
        assert client.payloads(len(sent)) == sent
    with (
        running(cluster.bootstrap, "--mqtt", "127.0.0.1:0") as later,
        MqttClient(later.ready["mqtt"], name + "late", **kept) as client,
    ):
        assert client.payloads(len(sent)) == sent


def test_a_confirmed_retained_message_is_found_at_once_at_another_gateway(cluster, address: str, name: str):
    with (
        running(cluster.bootstrap, "--mqtt", "127.0.0.1:0") as other,
        MqttClient(address) as publisher,
        MqttClient(other.ready["mqtt"]) as subscriber,
    ):
        for number in range(100):
            topic = f"{name}/{number}"
            publisher.publish(topic, b"state", retain=True)
            subscriber.subscribe(topic, qos=1)
            while not (found := subscriber.messages(1)[0]).retain:
                pass  # the live copy may still be under way
            assert found.topic == topic
