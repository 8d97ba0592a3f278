"""A watch of the metadata at a broker that loses touch with the controller."""

from __future__ import annotations

import asyncio
import math

import grpc
import pytest

from millpond._transport.connection.channel import Link
from millpond.errors import BrokerNotReady
from millpond.v1 import metadata_pb2
from millpond_broker.rpc.metadata import LOST_SECONDS, NEVER_SECONDS, POLL_SECONDS, ControllerContact
from tests.support.served_broker import Served
from tests.support.waiting import WAIT_SECONDS

METADATA = metadata_pb2.DESCRIPTOR.services_by_name["MetadataService"]


def test_a_watch_ends_soon_after_the_lease_and_later_where_there_was_none() -> None:
    """Rule 39: by then another may lead what this one led, and who sends to it hears of nothing else."""
    lost = ControllerContact()
    assert not any(lost.is_lost(now, is_in_touch=True) for now in (0.0, 50.0))
    assert not lost.is_lost(50.5, is_in_touch=False), "a moment is nothing: a loop that was busy"
    assert not lost.is_lost(51.0, is_in_touch=True)
    assert not lost.is_lost(51.5, is_in_touch=False)
    assert lost.is_lost(52.0, is_in_touch=False)
    never = ControllerContact()
    assert not any(never.is_lost(now, is_in_touch=False) for now in (0.0, 1.0, 2.5))
    assert never.is_lost(3.0, is_in_touch=False)
    assert POLL_SECONDS + LOST_SECONDS <= 1.0 < NEVER_SECONDS


@pytest.mark.parametrize(("asked_ms", "idle_ms"), [(0, 1000), (2000, 2000), (3_600_000, 10_000)])
async def test_a_client_says_how_often_it_wants_to_hear_from_an_idle_broker(
    served: Served, asked_ms: int, idle_ms: int
) -> None:
    link = Link(served.address, "tests", lambda: None)
    watch = link.watch(METADATA, "Watch", metadata_pb2.WatchRequest(idle_ms=asked_ms))
    assert (await watch.read()).idle_ms == idle_ms
    watch.cancel()
    await link.close()


async def test_a_metadata_watch_learns_that_its_broker_lost_the_controller(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    link = Link(served.address, "tests", lambda: None)
    watch = link.watch(METADATA, "Watch", metadata_pb2.WatchRequest())
    assert (await watch.read()).HasField("changed")
    async with asyncio.timeout(WAIT_SECONDS):
        while (await watch.read()).ByteSize():  # until a sign of life; a stalled broker registers again
            pass
    monkeypatch.setattr("millpond_broker.rpc.metadata.NEVER_SECONDS", math.inf)  # only the loss can end it
    monkeypatch.setattr(served.broker, "is_in_touch", lambda: False)

    async def read_on() -> None:
        while True:
            await watch.read()

    with pytest.raises(grpc.aio.AioRpcError) as ended:
        await asyncio.wait_for(read_on(), WAIT_SECONDS)
    assert isinstance(link.error_of(ended.value, "Watch"), BrokerNotReady)
    await link.close()
