"""All that an MQTT client sends is handled, in its order, however it leaves."""

from __future__ import annotations

import socket
from collections.abc import Iterator

import pytest

from millpond.testing import LocalCluster
from millpond_gateway.mqtt.packets import (
    Connect,
    Disconnect,
    Packet,
    Puback,
    Publish,
    Subscribe,
    Subscription,
    Version,
    Will,
)
from millpond_gateway.mqtt.packets.codec import encode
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
