"""What a client that goes on subscribing can make a gateway hold."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from millpond_gateway.mqtt.connection import Connection
from millpond_gateway.mqtt.messages import Message
from millpond_gateway.mqtt.packets import (
    Connect,
    Packet,
    Properties,
    Puback,
    Publish,
    ReasonCode,
    Suback,
    Subscribe,
    Subscription,
    Unsubscribe,
    Version,
)
from millpond_gateway.mqtt.packets.codec import Reader, encode
from millpond_gateway.mqtt.session_pool import SessionPool
from millpond_gateway.mqtt.sessions import outgoing, session
from millpond_gateway.shared.tasks import Background

V5 = Version.V5_0
GRANTED, REFUSED = ReasonCode(1), ReasonCode.QUOTA_EXCEEDED
TWO_BYTES = 2 * (session.SUBSCRIPTION_BYTES + 1)
"""Room for two subscriptions with filters of one letter."""


class Client:
    """A client whose session is not kept, and which takes one message at a time. Only `r` is retained."""

    unsent_bytes = 0

    def __init__(self, background: Background) -> None:
        self._reader = Reader(1000, V5)
        self._answers: asyncio.Queue[Packet] = asyncio.Queue()
        self.messages: asyncio.Queue[Packet] = asyncio.Queue()
        pool = SessionPool(SimpleNamespace(share=None), SimpleNamespace(owns=lambda _: False), background)
        retained = {"r": [Message.of(Publish("r", b"x", 1, retain=True), "", 0)]}
        pool._retained = SimpleNamespace(matching=lambda name: retained.get(name, ()))
        pool._log = SimpleNamespace(current_offsets=tuple)
        pool.on_client_left = lambda *_, **__: None
        options = SimpleNamespace(packet_bytes_max=1000)
        pools = SimpleNamespace(options=options, background=background, is_closed=False)
        self.connection = Connection(self, pools)
        connect = Connect(client_id="c", version=V5, properties=Properties(receive_max=1))
        self.connection.session = session.MqttSession("c", connect)
        self.connection._reader.version = V5
        self.connection._pool = pool

    def write(self, data: bytes) -> None:
        for packet in self._reader.feed(data):
            (self.messages if isinstance(packet, Publish) else self._answers).put_nowait(packet)

    def charge_to(self, share: None) -> None: ...

    def regulate(self, *_: int, is_busy: bool) -> None: ...

    def send(self, packet: Packet) -> None:
        self.connection.received(encode(packet, V5))

    async def ask(self, packet: Packet) -> Packet:
        self.send(packet)
        return await self._answers.get()

    async def subscribe(self, *filters: str) -> tuple[ReasonCode, ...]:
        answer = await self.ask(Subscribe(1, tuple(Subscription(name, 1) for name in filters)))
        assert isinstance(answer, Suback)
        return answer.reasons


@pytest.fixture
async def subscriber():
    async with Background() as background:
        client = Client(background)
        yield client
        client.connection.lost()


async def test_a_session_that_is_not_kept_has_room_for_only_so_many_subscriptions(subscriber, monkeypatch):
    monkeypatch.setattr(session, "SUBSCRIBED_BYTES_MAX", TWO_BYTES)
    assert await subscriber.subscribe("a", "b", "c", "a") == (GRANTED, GRANTED, REFUSED, GRANTED)
    await subscriber.ask(Unsubscribe(1, ("a",)))
    assert await subscriber.subscribe("long", "c") == (REFUSED, GRANTED)
    assert list(subscriber.connection.session.subscriptions) == ["b", "c"]


async def test_subscriptions_are_refused_until_the_client_acknowledges_retained_messages(
    subscriber, monkeypatch
):
    monkeypatch.setattr(session, "OWED_BYTES_MAX", TWO_BYTES)
    monkeypatch.setattr(outgoing, "WAITING_MAX", 1)
    reasons = [(await subscriber.subscribe("r"))[0] for _ in range(7)]
    # One message is sent, one waits for its turn, one for room, and two subscriptions wait behind that.
    assert reasons == [GRANTED] * 5 + [REFUSED] * 2
    for _ in range(5):
        subscriber.send(Puback((await subscriber.messages.get()).packet_id))
    assert await subscriber.subscribe("r") == (GRANTED,)
