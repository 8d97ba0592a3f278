"""What a client hears of a message that the cluster does not store, and how silent connections end."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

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
    Puback,
    Publish,
    Pubrec,
    ReasonCode,
    Version,
)
from millpond_gateway.mqtt.packets.codec import Reader, encode
from millpond_gateway.mqtt.queue_port import Answer
from millpond_gateway.mqtt.session_pools import Options
from millpond_gateway.mqtt.sessions.session import MqttSession
from millpond_gateway.shared.tasks import Background

V3, V5 = Version.V3_1_1, Version.V5_0
TIMEOUT = DeliveryTimeout(timeout=5.0)
FORBIDDEN = Forbidden(principal="c", operation="write", resource="topic:mqtt.messages")
FULL = QuotaExceeded(subject="c", limit="bytes", maximum=1)


class Link:
    """Where a connection writes to."""

    unsent_bytes = 0

    def __init__(self) -> None:
        self.written = b""
        self.is_closed = asyncio.Event()

    def write(self, data: bytes) -> None:
        self.written += data

    def close(self) -> None:
        self.is_closed.set()

    abort = close

    def set_reading(self, *, is_wanted: bool) -> None:
        self.is_read = is_wanted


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
        pools = SimpleNamespace(options=Options(drops_rejected=drops), background=background, is_closed=False)
        client = Connection(link, pools)
        client.session = MqttSession("c", Connect(client_id="c", version=version))
        client._reader.version = version
        client._pool = SimpleNamespace(
            publish=lambda *_: stored(),
            answer_of=lambda answer: answer,
            on_client_left=lambda *_, **__: None,
            rejections=SimpleNamespace(report=lambda *_: None),
        )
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
    client._pool = SimpleNamespace(on_client_left=lambda *_, **__: None)
    before = loop.time()
    client.set_stalled(is_stalled=True)
    client.enforce_timeouts(before)
    assert (link.is_read, client.is_ended) == (False, False)
    client.enforce_timeouts(loop.time() + STALLED_SECONDS + 1)
    assert link.is_closed.is_set()
