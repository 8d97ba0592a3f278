"""Stores the readings of all sensors.

python worker.py storage-1
"""

import json
import os
import sys
from pathlib import Path
from typing import Any

import paho.mqtt.client as mqtt
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

HOST, _, PORT = os.environ.get("MQTT", "127.0.0.1:1883").partition(":")
QUEUE = "$queue/readings"


def store(payload: bytes) -> None:
    """Append a reading to the file. Raises if the payload is not one."""
    reading = json.loads(payload)
    with Path("readings.txt").open("a") as file:
        file.write(f"{reading['celsius']:.1f}\n")


def on_connect(client: mqtt.Client, *_: Any) -> None:
    """Declare the queue, which changes nothing if it is there, and take messages of it."""
    client.publish("$admin/queue/create", json.dumps({"name": "readings", "binds": ["sensors/#"]}), qos=1)
    client.subscribe(QUEUE, qos=1)


def on_message(client: mqtt.Client, _: Any, message: mqtt.MQTTMessage) -> None:
    """Do the work, and then say what became of it."""
    told = dict(message.properties.UserProperty)
    answer = Properties(PacketTypes.PUBLISH)
    answer.UserProperty = ("message-id", told["message-id"])
    try:
        store(message.payload)
        outcome = "$ack"
    except (ValueError, KeyError, TypeError, OverflowError, RecursionError) as error:  # it will never be one
        outcome = "$reject"
        answer.UserProperty = ("reason", f"{told['source-topic']}: {error}")
    except OSError:  # the disk is full: again later
        outcome = "$nack"
    client.publish(f"{QUEUE}/{outcome}", qos=1, properties=answer)


if __name__ == "__main__":
    worker = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, sys.argv[1], protocol=mqtt.MQTTv5)
    worker.on_connect, worker.on_message = on_connect, on_message
    worker.connect(HOST, int(PORT))
    worker.loop_forever()
