"""Connections that say nothing are closed, and keep nobody else out."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path

import grpc.aio
import pytest

import millpond
from millpond_broker.rpc import server
from tests.support.served_broker import serving
from tests.support.waiting import until

CONNECTIONS = 500


@pytest.mark.proofs
async def test_strangers_who_say_nothing_are_sent_away(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    options = tuple((name, 500 if "handshake" in name else value) for name, value in server._OPTIONS)
    monkeypatch.setattr(server, "_OPTIONS", options)
    async with serving(tmp_path) as served:
        host, _, port = served.address.rpartition(":")
        silent = [await asyncio.open_connection(host, int(port)) for _ in range(CONNECTIONS)]
        async with millpond.connect(served.address) as client:
            await client.admin.list_topics()
        async with asyncio.timeout(60):
            for reader, writer in silent:
                with suppress(ConnectionError):
                    await reader.read()  # the broker's settings, and the end
                writer.close()


SERVING, NOT_SERVING = b"\x08\x01", b"\x08\x02"
HELLO = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes(3) + b"\x04" + bytes(5)
"""What an HTTP/2 connection begins with, and settings that change nothing."""


@pytest.mark.proofs
async def test_strangers_who_say_just_enough_leave_room_for_logs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "_OPTIONS", (*server._OPTIONS, ("grpc.max_allowed_incoming_connections", 20)))
    async with serving(tmp_path) as served, millpond.connect(served.address) as client:
        host, _, port = served.address.rpartition(":")
        strangers = [await asyncio.open_connection(host, int(port)) for _ in range(40)]
        for _, writer in strangers:
            writer.write(HELLO)

        async def ended(reader: asyncio.StreamReader) -> None:
            with suppress(ConnectionError):
                await reader.read()

        ends = [asyncio.ensure_future(ended(reader)) for reader, _ in strangers]
        await until(lambda: sum(end.done() for end in ends) >= 20)
        await client.admin.list_topics()
        for _, writer in strangers:
            writer.close()
        await asyncio.gather(*ends)


DEAF = (("grpc.http2.lookahead_bytes", 1), ("grpc.http2.bdp_probe", 0))
"""With such a window, what is written to a client waits until it reads."""


async def test_a_health_watcher_who_reads_nothing_stops_no_reports(tmp_path: Path) -> None:
    """Others hear of every change, and the broker ends."""
    async with (
        serving(tmp_path) as served,
        grpc.aio.insecure_channel(served.address, options=DEAF) as deaf,
        grpc.aio.insecure_channel(served.address) as channel,
    ):
        watches = [deaf.unary_stream("/grpc.health.v1.Health/Watch")(b"") for _ in range(3)]  # never read
        hearing = channel.unary_stream("/grpc.health.v1.Health/Watch")(b"")
        async with asyncio.timeout(30):
            assert await hearing.read() == NOT_SERVING
            for _ in range(5):
                served.server.set_serving(serving=True)
                assert await hearing.read() == SERVING
                served.server.set_serving(serving=False)
                assert await hearing.read() == NOT_SERVING
            await served.server.stop(0)
        assert len(watches) == 3
