"""One real port, and the streams of many brokers. One other port opens them all, under many ids."""

from __future__ import annotations

from dataclasses import replace

import pytest

from millpond_broker.peers.observer_messages import Subscribe
from millpond_broker.peers.port import PeerStream, PeerUnreachable, Purpose
from millpond_broker.rpc.peers.direct_stream import DirectStream
from tests.integration.streams.brokers import Broker, acknowledged, answer, question, receive
from tests.integration.streams.conftest import MakeBroker
from tests.support.waiting import until

PLENTY = 1 << 16
"""Descriptors."""


async def pair_as(
    broker_id: int, many: Broker, served: Broker, purpose: Purpose = Purpose.CONTROL
) -> tuple[PeerStream, PeerStream]:
    many.me = replace(many.me, broker_id=broker_id)
    return await many.pair(served, purpose)


async def test_a_port_serves_a_hundred_brokers_as_a_controller_does(broker: MakeBroker) -> None:
    served, many = await broker(1, descriptors_max=PLENTY), await broker(2, descriptors_max=PLENTY)
    streams = [
        (broker_id, message, *await pair_as(broker_id, many, served, purpose))
        for broker_id in range(2, 102)
        for purpose, message in (
            (Purpose.CONTROL, question(broker_id)),
            (Purpose.CONTROL, answer(broker_id)),
            (Purpose.SUBSCRIPTION, Subscribe(broker_id)),
            (Purpose.REPLICATION, acknowledged(broker_id)),
        )
    ]
    for _, message, near, _ in streams:
        near.send(message)
    for broker_id, message, _, far in streams:
        assert (far.peer.broker_id, await receive(far, 1)) == (broker_id, [message])
    assert sum(isinstance(far, DirectStream) for *_, far in streams) == 100


async def test_whoever_is_beyond_the_limit_is_told_and_the_others_go_on(broker: MakeBroker) -> None:
    served, many = await broker(1, descriptors_max=1024), await broker(2, descriptors_max=PLENTY)
    pairs = [await pair_as(broker_id, many, served) for broker_id in range(2, 130)]
    with pytest.raises(PeerUnreachable, match=r"the limit of 128 streams is reached; .* open files"):
        await pair_as(130, many, served)
    for near, far in pairs:
        far.send(answer(1))
        assert await receive(near, 1) == [answer(1)]
    pairs[0][1].close()
    await until(lambda: len(served.streams._served) < len(pairs))
    await pair_as(130, many, served)
