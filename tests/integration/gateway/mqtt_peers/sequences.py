"""A seeded sequence of MQTT packets from several clients, and a transcript of all that they get.

Each step ends with a marker that every connected client waits for, so a transcript does not depend on timing.
The sequence avoids what the standard leaves open: overlapping subscriptions, and the order of retained
messages.
"""

from __future__ import annotations

import random
from dataclasses import replace
from typing import Any

from millpond_gateway.mqtt.packets import (
    Disconnect,
    Packet,
    Pingreq,
    Pingresp,
    Properties,
    Puback,
    Pubcomp,
    Publish,
    Pubrec,
    Pubrel,
    Suback,
    Subscribe,
    Subscription,
    Unsuback,
    Unsubscribe,
    Version,
    Will,
)
from millpond_gateway.mqtt.packets.codec import encode
from tests.support.mqtt_client import MqttClient

ROOTS = ("a", "b", "c")
LEAVES = ("", "/x", "/y", "/x/z", "/")
FILTERS = ("/#", "/#", "/+", "/x", "/x/#", "/+/z", "")


class Actor:
    """One client id, with a version and one possible subscription below each root."""

    def __init__(self, name: str, version: Version, subscriptions: list[Subscription]) -> None:
        self.name, self.version, self.subscriptions = name, version, subscriptions
        self.client: Any = None
        self.will: Will | None = None
        self.got = list[Packet]()
        self._last_id = 0
        self._open = set[tuple[str, int]]()
        """Requests without an answer, and messages with QoS 2 that are not released."""

    def next_id(self) -> int:
        self._last_id += 1
        self._open.add(("request", self._last_id))
        return self._last_id

    def connect(self, address: str, will: Will | None = None, **options: Any) -> None:
        self.client, self.will = (
            MqttClient(address, self.name, version=self.version, will=will, **options),
            will,
        )

    def send(self, *packets: Packet) -> None:
        self.client.send_bytes(b"".join(encode(packet, self.version) for packet in packets))

    def read(self) -> Packet | None:
        """Note and answer the next packet."""
        packet = self.client.read()
        match packet:
            case Publish(qos=1):
                self.send(Puback(packet.packet_id))
            case Publish(qos=2):
                self._open.add(("message", packet.packet_id))
                self.send(Pubrec(packet.packet_id))
            case Pubrel():
                self._open.discard(("message", packet.packet_id))
                self.send(Pubcomp(packet.packet_id))
            case Puback() | Pubcomp() | Suback() | Unsuback():
                self._open.remove(("request", packet.packet_id))
        self.got.append(packet)
        return packet

    def read_until(self, payload: bytes) -> None:
        while getattr(packet := self.read(), "payload", None) != payload:
            assert packet is not None, f"{self.name} was disconnected after {self.got}"

    def settle(self) -> None:
        """Complete all exchanges, and wait until the server has seen that."""
        while self._open:
            assert self.read() is not None, f"{self.name} was disconnected after {self.got}"
        self.send(Pingreq())
        while (packet := self.read()) != Pingresp():
            assert packet is not None

    def forget_connection(self) -> None:
        self.client.cut()
        self.client = None
        self._open.clear()


class Sequence:
    """Runs the steps of one seed against a server. All topics and client ids begin with `prefix`."""

    def __init__(self, address: str, prefix: str, seed: int) -> None:
        self._address, self._prefix, self._random = address, prefix, random.Random(seed)
        self._marker = Subscription(f"{prefix}/marker", 1)
        self._count = 0
        self._step = self._connect
        self._actors = [
            self._new_actor(number, version) for number, version in enumerate((*Version, Version.V5_0))
        ]
        self._watcher = Actor(f"{prefix}w", Version.V5_0, [])
        self.transcript = list[str]()

    def _new_actor(self, number: int, version: Version) -> Actor:
        choose, subscriptions = self._random.choice, []
        for root in ROOTS:
            options = (choose((False, True)), choose((False, True)), choose((0, 0, 1, 2)))
            topic_filter = f"{self._prefix}/{root}{choose(FILTERS)}"
            subscriptions.append(Subscription(topic_filter, 0, *(options if version is Version.V5_0 else ())))
        return Actor(f"{self._prefix}{number}", version, subscriptions)

    def run(self, steps: int) -> list[str]:
        watcher = self._watcher
        watcher.connect(self._address)
        watcher.client.subscribe(f"{self._prefix}/#")
        choices = (
            self._publish,
            self._subscribe,
            self._unsubscribe,
            self._leave,
            self._vanish,
            self._connect,
        )
        try:
            for _ in range(steps):
                actor = self._random.choice(self._actors)
                (step,) = self._random.choices(choices, (8, 5, 1, 1, 1, 1))
                if actor.client is None or (step == self._connect and actor.will is not None):
                    step = self._connect if actor.client is None else self._vanish
                self.transcript.append(f"{actor.name} {actor.version.name}: {step.__name__}")
                self._step = step
                step(actor)
                self._end_step(watcher if actor.client is None else actor)
        finally:
            for each in (*self._actors, watcher):
                if each.client is not None:
                    each.forget_connection()
        return self.transcript

    def _end_step(self, sender: Actor) -> None:
        marker = b"marker %d" % len(self.transcript)
        sender.send(Publish(self._marker.filter, marker, 1, packet_id=sender.next_id()))
        for each in (*self._actors, self._watcher):
            if each.client is not None:
                each.read_until(marker)
                each.settle()
            self.transcript += [f"  {each.name} got {line}" for line in self._lines_of(each.got)]
            each.got.clear()

    def _lines_of(self, got: list[Packet]) -> list[str]:
        """Messages in their order, then answers. The server chooses how the two kinds interleave."""
        messages = [each for each in got if isinstance(each, Publish) and each.topic != self._marker.filter]
        if self._step == self._subscribe:
            messages.sort(key=lambda each: each.topic)
        lines = [
            f"{each.topic} {each.payload!r} qos={each.qos} retain={each.retain} {each.properties}"
            for each in messages
        ]
        answers = [each for each in got if isinstance(each, Puback | Pubrec | Pubcomp | Suback | Unsuback)]
        return lines + sorted(map(repr, answers))

    # --- steps ------------------------------------------------------------------------------------------

    def _payload(self) -> bytes:
        self._count += 1
        return b"%d" % self._count

    def _topic(self) -> str:
        return f"{self._prefix}/{self._random.choice(ROOTS)}{self._random.choice(LEAVES)}"

    def _messages(self, actor: Actor) -> list[Packet]:
        chance, packets = self._random.random, list[Packet]()
        for _ in range(self._random.randint(1, 6)):
            qos, payload = self._random.randrange(3), self._payload() if chance() < 0.9 else b""
            number = actor.next_id() if qos else 0
            properties = Properties(correlation_data=b"c" + payload, user_properties=(("n", "1"), ("n", "2")))
            more = {"properties": properties} if chance() < 0.3 else {}
            packets.append(Publish(self._topic(), payload, qos, chance() < 0.3, packet_id=number, **more))
            packets += [Pubrel(number)] if qos == 2 else []
        return packets

    def _connect(self, actor: Actor) -> None:
        """Connect, maybe in place of an open connection."""
        chance, will, old = self._random.random, None, actor.client
        if chance() < 0.5:
            will = Will(self._topic(), self._payload(), self._random.randrange(3), chance() < 0.3)
        expiry = {"session_expiry_s": 600} if actor.version is Version.V5_0 and chance() < 0.8 else {}
        actor.connect(self._address, will, clean=chance() < 0.2, **expiry)
        if old is not None:
            old.cut()
        connack = actor.client.connack
        self.transcript.append(f"  {connack.reason!r} present={connack.session_present}")
        actor.send(Subscribe(actor.next_id(), (self._marker,)))

    def _subscribe(self, actor: Actor) -> None:
        number = self._random.randrange(len(ROOTS))
        wanted = replace(actor.subscriptions[number], qos=self._random.randrange(3))
        actor.send(Subscribe(actor.next_id(), (wanted,), Properties(subscription_ids=(number + 1,))))
        actor.settle()

    def _unsubscribe(self, actor: Actor) -> None:
        actor.send(Unsubscribe(actor.next_id(), (self._random.choice(actor.subscriptions).filter,)))

    def _publish(self, actor: Actor) -> None:
        actor.send(*self._messages(actor))

    def _leave(self, actor: Actor) -> None:
        """Say goodbye right behind a last message, to a topic that only the watcher has."""
        last = Publish(f"{self._prefix}/last", self._payload())
        actor.send(last, Disconnect())
        assert actor.read() is None
        actor.forget_connection()
        self._watcher.read_until(last.payload)

    def _vanish(self, actor: Actor) -> None:
        if actor.will is None:
            self._leave(actor)
        else:
            actor.forget_connection()
            self._watcher.read_until(actor.will.payload)
