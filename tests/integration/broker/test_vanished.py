"""A client that vanished without closing its connection, as when its host loses power."""

from __future__ import annotations

import pytest

from millpond_broker.rpc import server
from millpond_broker.rpc.server import PING_ANSWER_MS_MAX, SILENCE_MS
from tests.support.proxy import Wire
from tests.support.raw_client import RawClient
from tests.support.served_broker import serving
from tests.support.waiting import until


@pytest.mark.proofs
async def test_the_streams_of_a_client_that_vanished_end(tmp_path, monkeypatch):
    """With a twentieth of the times in use."""
    in_use = (SILENCE_MS, PING_ANSWER_MS_MAX)
    options = tuple((name, value // 20 if value in in_use else value) for name, value in server._OPTIONS)
    monkeypatch.setattr(server, "_OPTIONS", options)

    async with serving(tmp_path / "data") as served:
        metrics = served.broker.metrics

        async def until_streams(count):
            await until(lambda: (metrics.produce_streams, metrics.fetch_streams) == (count, count))

        host, _, port = served.address.rpartition(":")
        with Wire((host, int(port))) as wire:
            async with RawClient(wire.address) as client:
                streams = client.produce(), client.fetch()
                await until_streams(1)
                wire.hold()
                await until_streams(0)
                del streams
                wire.let_go()


def test_a_client_that_vanished_is_noticed_within_40_seconds():
    assert SILENCE_MS + PING_ANSWER_MS_MAX <= 40_000
