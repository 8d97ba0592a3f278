"""Devices for tests, made of paho-mqtt. They go on with another gateway when theirs is lost."""

from __future__ import annotations

import json
import queue
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import paho.mqtt.client as paho
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

END_SECONDS = 60


class Gateway(NamedTuple):
    """A running `millpond gateway` that speaks MQTT."""

    process: subprocess.Popen[str]
    host: str
    port: int


@contextmanager
def gateway(bootstrap: str, *options: str) -> Iterator[Gateway]:
    """It has to end cleanly, unless it was ended before."""
    command = (sys.executable, "-m", "millpond", "gateway", "--mqtt", "127.0.0.1:0", "-o", "json", "-b")
    with subprocess.Popen([*command, bootstrap, *options], stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            host, _, port = json.loads(process.stdout.readline())["mqtt"].rpartition(":")
            yield Gateway(process, host, int(port))
            if process.poll() is None:
                process.terminate()
                assert process.wait(END_SECONDS) == 0
        finally:
            process.kill()


def properties(kind: int = PacketTypes.PUBLISH, **users: object) -> Properties:
    """User properties, given with _ for -."""
    made = Properties(kind)
    made.UserProperty = [(name.replace("_", "-"), str(value)) for name, value in users.items()]
    return made


def told(message: paho.MQTTMessage) -> dict[str, str]:
    """The user properties of a message."""
    return dict(message.properties.UserProperty)


class Device:
    """A client that connects at once. `inbox` has what it received.

    old: speak version 3.1.1.
    keeps: the session outlives the connection.
    """

    def __init__(
        self,
        name: str,
        *gateways: Gateway,
        old: bool = False,
        keeps: bool = False,
        receive_max: int | None = None,
        will: tuple[str, str] | None = None,
    ) -> None:
        self.name = name
        self.inbox: queue.Queue[paho.MQTTMessage] = queue.Queue()
        self.refused: list[str] = []
        """Reasons of PUBACKs that tell of a failure."""
        self._gateways: Sequence[Gateway] = gateways
        self._next = 0
        self._answers: queue.Queue[Any] = queue.Queue()
        self._is_connected = threading.Event()
        options: dict[str, Any] = {"clean_session": not keeps} if old else {}
        self.client = paho.Client(
            paho.CallbackAPIVersion.VERSION2, name, protocol=paho.MQTTv311 if old else paho.MQTTv5, **options
        )
        self.client.reconnect_delay_set(1, 2)
        if will is not None:
            self.client.will_set(*will, qos=1)
        self.client.on_connect = self._connected
        self.client.on_disconnect = lambda *_: self._connect()
        self.client.on_subscribe = self.client.on_unsubscribe = lambda *found: self._answers.put(found[3])
        self.client.on_message = lambda _client, _data, message: self.received(message)
        self.client.on_publish = self._published
        self._connecting: dict[str, Any] = {}
        if not old:
            asked = Properties(PacketTypes.CONNECT)
            asked.SessionExpiryInterval = 3600 if keeps else 0
            if receive_max is not None:
                asked.ReceiveMaximum = receive_max
            self._connecting = {"clean_start": not keeps, "properties": asked}
        self._connect()
        self.client.loop_start()
        assert self._is_connected.wait(END_SECONDS)

    def _connect(self) -> None:
        to = self._gateways[self._next % len(self._gateways)]
        self._next += 1
        self.client.connect_async(to.host, to.port, keepalive=30, **self._connecting)

    def _connected(
        self, _client: paho.Client, _data: Any, _flags: Any, reason: Any, _properties: Any
    ) -> None:
        assert not reason.is_failure, reason
        self.connected()
        self._is_connected.set()

    def _published(
        self, _client: paho.Client, _data: Any, number: int, reason: Any, _properties: Any
    ) -> None:
        if reason.is_failure:
            self.refused.append(str(reason))
        self.acknowledged(number)

    # --- what tests override --------------------------------------------------------------------------

    def connected(self) -> None:
        """It is connected, maybe again."""

    def acknowledged(self, number: int) -> None:
        """PUBACK has come for the message with this number."""

    def received(self, message: paho.MQTTMessage) -> None:
        """A message has come."""
        self.inbox.put(message)

    # --- what tests call ------------------------------------------------------------------------------

    def subscribe(self, topic: str, qos: int = 1, **users: object) -> Any:
        """The reason code that was answered."""
        options = {"properties": properties(PacketTypes.SUBSCRIBE, **users)} if users else {}
        self.client.subscribe(topic, qos, **options)
        (answer,) = self._answers.get(timeout=END_SECONDS)
        return answer

    def unsubscribe(self, topic: str) -> None:
        self.client.unsubscribe(topic)
        self._answers.get(timeout=END_SECONDS)

    def send(self, topic: str, payload: str = "", qos: int = 1, **users: object) -> None:
        """Publish, and wait until that is acknowledged."""
        options = {"properties": properties(**users)} if users else {}
        self.client.publish(topic, payload, qos, **options).wait_for_publish(END_SECONDS)

    def next(self) -> paho.MQTTMessage:
        return self.inbox.get(timeout=END_SECONDS)

    def settle(self, message: paho.MQTTMessage, outcome: str = "$ack", **users: object) -> None:
        self.send(f"{message.topic}/{outcome}", message_id=told(message)["message-id"], **users)

    def jobs(self, count: int) -> list[str]:
        """The payloads of the next messages, each settled."""
        found = []
        for _ in range(count):
            found.append(self.next())
            self.settle(found[-1])
        return [message.payload.decode() for message in found]

    def drop(self) -> None:
        """Lose the connection without a DISCONNECT, for good."""
        self.client.on_disconnect = None
        self.client._thread_terminate = True
        self.client._sock_close()
        self.client.loop_stop()

    def close(self) -> None:
        self.client.on_disconnect = None
        self.client.disconnect()
        self.client.loop_stop()
