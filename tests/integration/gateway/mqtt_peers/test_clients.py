"""Mosquitto's commands and bridges, and MQTT.js, at their defaults."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.mqtt_client import MqttClient

END_SECONDS = 60


def run(*command: object, text: str = "", **environment: str) -> list[str]:
    options = {"capture_output": True, "text": True, "timeout": END_SECONDS, "env": os.environ | environment}
    done = subprocess.run(list(map(str, command)), input=text, check=False, **options)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout.splitlines()


@pytest.mark.skipif(shutil.which("mosquitto_pub") is None, reason="they are not installed: make mqtt")
@pytest.mark.parametrize("version", [(), ("-V", "31"), ("-V", "5")], ids=["default", "3.1", "5"])
def test_mosquittos_commands(address, name, version):
    host, _, port = address.rpartition(":")
    where, lines = ("-h", host, "-p", port, "-t", name, *version), [str(number) for number in range(300)]
    with MqttClient(address) as watcher:
        watcher.subscribe(name)
        run(
            "mosquitto_pub",
            *where,
            "--will-topic",
            name,
            "--will-payload",
            "will",
            "-l",
            text="\n".join(lines) + "\n",
        )
        assert watcher.payloads(len(lines)) == list(map(str.encode, lines))
        run("mosquitto_pub", *where, "-r", "-m", "state")
        assert watcher.payloads(1) == [b"state"]
    assert run("mosquitto_sub", *where, "-C", 1) == ["state"]


@pytest.mark.parametrize("version", [None, "mqttv31", "mqttv50"])
def test_a_bridge_carries_messages_both_ways_and_none_circles(address, mosquitto, name, version):
    lines = [f"connection {name}", f"address {address}", f"remote_clientid {name}", f"topic {name}/# both 1"]
    site = mosquitto(*lines, *([f"bridge_protocol_version {version}"] if version else []))
    with MqttClient(address) as watcher:
        watcher.subscribe(f"$SYS/broker/connection/{name}/state")
        while watcher.payloads(1) != [b"1"]:
            pass
    with MqttClient(address) as centre, MqttClient(site) as device:
        centre.subscribe(f"{name}/#", no_local=True)
        device.subscribe(f"{name}/#", no_local=True)
        for number in range(3):
            device.publish(f"{name}/up", b"up %d" % number)
            assert centre.payloads(1) == [b"up %d" % number]
            centre.publish(f"{name}/down", b"down %d" % number, retain=True)
            assert device.payloads(1) == [b"down %d" % number]
    with MqttClient(site) as late:
        late.subscribe(f"{name}/down")
        assert late.payloads(1) == [b"down 2"]


@pytest.mark.skipif("MQTT_JS" not in os.environ, reason="MQTT.js is not installed: make mqtt")
@pytest.mark.parametrize(
    ("scheme", "options"),
    [("mqtt", {}), ("ws", {}), ("mqtt", {"protocolVersion": 5})],
    ids=["default", "ws", "5"],
)
def test_a_burst_of_mqtt_js_arrives_whole_and_in_order(address, name, scheme, options):
    program = Path(__file__).with_name("burst.js")
    words = (f"{scheme}://{address}", name, 1000, json.dumps(options))
    (line,) = run("node", "--no-warnings", program, *words, NODE_PATH=os.environ["MQTT_JS"])
    assert json.loads(line) == [*map(str, range(1000)), "last"]
