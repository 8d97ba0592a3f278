"""Clients of others work with the queues of a gateway: paho-mqtt, aiomqtt, and mosquitto's commands."""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Iterator
from contextlib import closing

import aiomqtt
import pytest
from paho.mqtt.packettypes import PacketTypes

from millpond.testing import LocalCluster
from tests.integration.gateway.mqtt_devices import END_SECONDS, Device, Gateway, gateway, properties

pytestmark = pytest.mark.foreign


@pytest.fixture(scope="module")
def mqtt(cluster: LocalCluster) -> Iterator[Gateway]:
    with gateway(cluster.bootstrap) as found:
        yield found


@pytest.mark.parametrize("old", [False, True], ids=["5.0", "3.1.1"])
@pytest.mark.gate
def test_paho(mqtt, name, old):
    with (
        closing(Device("sensor", mqtt, old=old)) as sensor,
        closing(Device("worker-1", mqtt, old=old)) as worker,
    ):
        for number in range(3):
            sensor.send(f"$queue/{name}", str(number), qos=1 + number % 2)
        worker.subscribe(f"$queue/{name}", qos=2)
        found = [worker.next() for _ in range(3)]
        assert sorted(message.payload for message in found) == [b"0", b"1", b"2"]
        if not old:
            for message in found:
                worker.settle(message)
    with closing(Device("worker-2", mqtt)) as worker:
        worker.subscribe(f"$queue/{name}")
        worker.send(f"$queue/{name}", "last")
        assert worker.next().payload == b"last", "all others are settled"


async def test_aiomqtt(mqtt, name):
    options = {"hostname": mqtt.host, "port": mqtt.port, "protocol": aiomqtt.ProtocolVersion.V5}
    async with aiomqtt.Client(identifier="worker-1", **options) as client:
        asked = properties(PacketTypes.SUBSCRIBE, consumer_group="mailer")
        await client.subscribe(f"$queue/{name}", qos=1, properties=asked)
        await client.publish(f"$queue/{name}", b"hello", qos=1)
        message = await anext(client.messages)
        told = dict(message.properties.UserProperty)
        assert (message.payload, told["group-id"]) == (b"hello", "mailer")
        answer = properties(message_id=told["message-id"])
        await client.publish(f"$queue/{name}/$ack", qos=1, properties=answer)


@pytest.mark.skipif(shutil.which("mosquitto_pub") is None, reason="mosquitto's commands are not installed")
def test_mosquitto(mqtt, name):
    def run(command: str, *words: str) -> str:
        where = ("-h", mqtt.host, "-p", str(mqtt.port), "-q", "1", "-t", f"$queue/{name}")
        done = subprocess.run(
            [command, *where, *words], capture_output=True, text=True, timeout=END_SECONDS, check=True
        )
        assert not done.stderr
        return done.stdout

    run("mosquitto_pub", "-m", "photo-1.jpg")
    run("mosquitto_pub", "-V", "5", "-m", "photo-2.jpg", "-D", "publish", "user-property", "priority", "low")
    assert sorted(run("mosquitto_sub", "-i", "resizer-1", "-C", "2").split()) == [
        "photo-1.jpg",
        "photo-2.jpg",
    ]
