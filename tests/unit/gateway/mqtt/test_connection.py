"""What a client hears of a message that the cluster does not store, and how silent connections end."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from millpond import Ack
from millpond.errors import (
    BrokerNotReady,
    DeliveryTimeout,
    Forbidden,
    InternalError,
    MillpondError,
    QuotaExceeded,
    Unauthenticated,
)
from millpond_gateway.mqtt import connection
from millpond_gateway.mqtt.connection import STALLED_SECONDS, Connection
from millpond_gateway.mqtt.packets import (
    Connect,
    Disconnect,
    Packet,
    Pingreq,
    Pingresp,
    Puback,
    Pubcomp,
    Publish,
    Pubrec,
    Pubrel,
    ReasonCode,
    Version,
)
from millpond_gateway.mqtt.packets.codec import Reader, encode
from millpond_gateway.mqtt.queue_port import Answer
from millpond_gateway.mqtt.session_pools import Options
from millpond_gateway.mqtt.sessions.session import MqttSession
from millpond_gateway.shared.budget import CROWDED_SECONDS
from millpond_gateway.shared.tasks import Background

V3, V5 = Version.V3_1_1, Version.V5_0
TIMEOUT = DeliveryTimeout(timeout=5.0)
FORBIDDEN = Forbidden(principal="c", operation="write", resource="topic:mqtt.messages")
FULL = QuotaExceeded(subject="c", limit="bytes", maximum=1)


class Link:
    """Where a connection writes to."""

    unsent_bytes = 0
    is_reading = True
    keeps_others_waiting = False

    def __init__(self) -> None:
        self.written = b""
        self.is_closed = asyncio.Event()

    def write(self, data: bytes) -> None:
        self.written += data

    def close(self) -> None:
        self.is_closed.set()

    abort = close

    def charge_to(self, share: None) -> None: ...

    def regulate(self, received: int, missing: int, *, is_busy: bool) -> None:
        self.is_reading = not is_busy
        self.held = received, missing


def connected(link: Link, background: Background, version: Version, publish, options: Options) -> Connection:
    """A connection whose pool stores messages with `publish`."""
    client = Connection(link, SimpleNamespace(options=options, background=background, is_closed=False))
    client.session = MqttSession("c", Connect(client_id="c", version=version))
    client._reader.version = version
    client._pool = SimpleNamespace(
        publish=publish,
        is_behind=False,
        pace_s=0.0,
        cluster=SimpleNamespace(share=None),
        answer_of=lambda answer: answer,
        on_client_left=lambda *_, **__: None,
        rejections=SimpleNamespace(report=lambda *_: None),
    )
    return client


async def heard(
    version: Version, qos: int, outcome: MillpondError | Answer, *, drops: bool = False
) -> list[Packet]:
    """What the client of this version gets for a message, before it says goodbye."""

    async def stored() -> Answer:
        if isinstance(outcome, Answer):
            return outcome
        raise outcome

    async with Background() as background:
        link = Link()
        client = connected(link, background, version, lambda *_: stored(), Options(drops_rejected=drops))
        client.received(encode(Publish("t", b"x", qos, packet_id=1), version))
        await asyncio.sleep(0)
        while client._is_storing:
            await asyncio.sleep(0)
        client._close()
    return list(Reader(1000, version).feed(link.written))


@pytest.mark.parametrize("error", [TIMEOUT, BrokerNotReady(reason="no leader"), InternalError(reason="?")])
@pytest.mark.parametrize("qos", [1, 2])
async def test_what_may_be_lost_is_not_acknowledged(error: MillpondError, qos: int):
    assert await heard(V3, qos, error) == []
    (packet,) = await heard(V5, qos, error)
    assert isinstance(packet, Disconnect)


async def test_a_ping_does_not_wait_behind_paced_messages():
    async with Background() as background:
        link = Link()
        client = connected(link, background, V5, lambda *_: None, Options())
        client._pool.is_behind, client._pool.pace_s = True, 3600.0
        for number in range(1, connection.RECEIVE_MAX + 1):
            client.received(encode(Publish("t", b"x", 1, packet_id=number), V5))
        assert link.is_reading
        client.received(encode(Pingreq(), V5))
        client._close()
    assert list(Reader(1000, V5).feed(link.written)) == [Pingresp()]


async def test_what_is_refused_does_not_come_again():
    for error in (FORBIDDEN, FULL):
        for qos, kind in ((1, Puback), (2, Pubrec)):
            (packet,) = await heard(V5, qos, error)
            assert isinstance(packet, kind)
            assert packet.reason.is_failure
    for error in (FULL, Unauthenticated(reason="the token has expired")):
        assert await heard(V3, 1, error, drops=True) == []


@pytest.mark.parametrize("outcome", [FORBIDDEN, Answer(ReasonCode.TOPIC_NAME_INVALID, "no such name")])
@pytest.mark.parametrize(("qos", "kind"), [(1, Puback), (2, Pubrec)])
async def test_version_3_acknowledges_a_rejected_message_only_if_the_operator_asks(outcome, qos, kind):
    assert await heard(V3, qos, outcome) == []
    assert await heard(V3, qos, outcome, drops=True) == [kind(1)]


async def store_unless_forbidden(_client: Connection, publish: Publish) -> Answer:
    await asyncio.sleep(0)
    if publish.topic == "forbidden":
        raise FORBIDDEN
    return Answer()


@pytest.mark.parametrize(
    ("topic", "size", "acknowledged"), [("forbidden", 1, [1, 3]), ("t", 2000, [1]), ("t/#", 1, [1])]
)
async def test_version_3_gets_an_acknowledgement_for_all_that_is_stored_around_a_rejected_message(
    topic, size, acknowledged
):
    """The client resends the others on every connection, and each time they would be stored again."""
    stored = []

    def publish(client: Connection, publish: Publish):
        stored.append(publish.packet_id)
        return store_unless_forbidden(client, publish)

    contents = [("t", b"before"), (topic, bytes(size)), ("t", b"after")]
    async with Background() as background:
        link = Link()
        client = connected(link, background, V3, publish, Options(packet_bytes_max=1000))
        sent = [Publish(*each, 1, packet_id=number) for number, each in enumerate(contents, 1)]
        client.received(b"".join(encode(each, V3) for each in sent))
        await link.is_closed.wait()
    assert [number for number in stored if number != 2] == acknowledged
    assert list(Reader(1000, V3).feed(link.written)) == [Puback(number) for number in acknowledged]


async def test_version_3_can_release_a_message_with_qos_2_after_another_was_rejected(monkeypatch):
    monkeypatch.setattr(connection, "RELEASE_SECONDS", 0.01)
    async with Background() as background:
        link = Link()
        client = connected(link, background, V3, store_unless_forbidden, Options())
        for number, topic in enumerate(("t", "forbidden"), 1):
            client.received(encode(Publish(topic, b"x", 2, packet_id=number), V3))
        while client._is_storing:
            await asyncio.sleep(0)
        client.received(encode(Pubrel(1), V3) + encode(Publish("t", b"too late", 1, packet_id=3), V3))
        await link.is_closed.wait()
    assert list(Reader(1000, V3).feed(link.written)) == [Pubrec(1), Pubcomp(1)]


async def test_the_log_tells_of_a_refusal_that_the_client_cannot_be_told_of(caplog):
    assert await heard(V3, 1, Answer(ReasonCode.TOPIC_NAME_INVALID, "no such name"), drops=True) == [
        Puback(1)
    ]
    assert "no such name" in caplog.text


async def test_a_client_that_says_nothing_is_disconnected(monkeypatch):
    monkeypatch.setattr(connection, "CONNECT_SECONDS", 0.0)
    link = Link()
    client = Connection(link, SimpleNamespace(options=SimpleNamespace(packet_bytes_max=1000)))
    await link.is_closed.wait()
    assert client.is_ended


async def test_a_client_that_never_reads_is_not_read_either_and_then_disconnected():
    link, loop = Link(), asyncio.get_running_loop()
    client = Connection(link, SimpleNamespace(options=SimpleNamespace(packet_bytes_max=1000)))
    client.session = MqttSession("c", Connect(client_id="c", version=V5))
    client._pool = SimpleNamespace(on_client_left=lambda *_, **__: None, cluster=SimpleNamespace(share=None))
    before = loop.time()
    client.set_stalled(is_stalled=True)
    client.enforce_timeouts(before)
    assert (link.is_reading, client.is_ended) == (False, False)
    client.enforce_timeouts(loop.time() + STALLED_SECONDS + 1)
    assert link.is_closed.is_set()


async def test_a_packet_counts_from_its_first_byte_until_it_is_stored():
    async with Background() as background:
        link = Link()
        client = connected(link, background, V3, store_unless_forbidden, Options())
        packet = encode(Publish("t", bytes(5000), 1, packet_id=1), V3)
        client.received(packet[:100])
        assert link.held == (100, len(packet) - 100)
        client.received(packet[100:] + packet[:100])
        assert link.held[0] >= 5100
        client.lost()
    assert link.held == (0, 0)


@pytest.mark.parametrize(
    ("is_crowded", "is_reading", "is_ended"), [(True, True, True), (False, True, False), (True, False, False)]
)
async def test_an_unfinished_packet_ends_its_connection_only_if_others_wait_for_the_client(
    is_crowded, is_reading, is_ended
):
    async with Background() as background:
        link = Link()
        client = connected(link, background, V3, store_unless_forbidden, Options())
        client.session.keep_alive_s = 0
        client.received(encode(Publish("t", bytes(5000), 1, packet_id=1), V3)[:100])
        link.keeps_others_waiting, link.is_reading = is_crowded, is_reading
        client.enforce_timeouts(client.heard_at + CROWDED_SECONDS + 1)
        assert client.is_ended is is_ended
        client.lost()


@pytest.mark.parametrize(("is_behind", "in_flight"), [(False, 20), (True, 1)])
async def test_while_delivery_is_behind_a_publisher_has_one_undispatched_message(is_behind, in_flight):
    published, dispatched, counts = [], [0], []

    async def stored(offset: int) -> Ack:
        return Ack("mqtt.messages", 0, offset, 0)

    def publish(_client: Connection, message: Publish):
        published.append(message.packet_id)
        counts.append(len(published) - dispatched[0])
        return stored(len(published) - 1)

    async def dispatch(_partition: int, offset: int) -> None:
        dispatched[0] = offset

    async with Background() as background:
        client = connected(Link(), background, V3, publish, Options())
        client.pool.is_behind, client.pool.answer_of = is_behind, lambda _: Answer()
        client.pool.log = SimpleNamespace(wait_until_dispatched=dispatch)
        client.received(b"".join(encode(Publish("t", b"x", 1, packet_id=n), V3) for n in range(1, 21)))
    client.lost()
    assert (published, max(counts)) == (list(range(1, 21)), in_flight)
