"""A client that leaks streams is named, and cannot lock out the operator."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import grpc
import pytest

import millpond
from millpond import cli
from millpond._transport.connection.watch import METADATA
from millpond.errors import BrokerNotReady, DeliveryTimeout
from millpond.testing import LocalCluster
from millpond_broker.rpc.metadata import RESERVED_WATCHES
from tests.support.gateway import running
from tests.support.raw_client import code_of, detail_of
from tests.support.served_broker import OPTIONS, Served, serving
from tests.support.waiting import block_until, until

STREAMS_MAX = 5


@pytest.fixture
async def own(tmp_path: Path) -> AsyncIterator[Served]:
    async with serving(tmp_path, options=replace(OPTIONS, streams_max=STREAMS_MAX)) as served:
        yield served


async def open_watches(channel: grpc.aio.Channel, client_id: str, token: str = "") -> list[grpc.aio.Call]:
    """Open metadata watches until the broker rejects one, and return those that are open."""
    metadata = [("millpond-client-id", client_id), *([("authorization", f"Bearer {token}")] if token else [])]
    calls = []
    for _ in range(200):
        call = channel.unary_stream(f"/{METADATA.full_name}/Watch")(b"", metadata=metadata)
        try:
            await call.read()
        except grpc.aio.AioRpcError as error:
            rejection = detail_of(error)
            break
        calls.append(call)
    else:
        pytest.fail("no watch was rejected")
    assert code_of(rejection) == "BROKER_NOT_READY"
    return calls


async def test_the_client_with_most_streams_is_named_and_commands_work_at_the_limit(
    own: Served, capsys: pytest.CaptureFixture[str]
) -> None:
    async def run(command: str) -> str:
        assert await asyncio.to_thread(cli.main, ["cluster", command, "-o", "json", "-b", own.address]) == 0
        return capsys.readouterr().out

    async with (
        millpond.connect(own.address),
        millpond.connect(own.address, client_id="leaky") as leaky,
    ):
        await leaky.admin.create_topic("t", partitions=1)
        for _ in range(2):
            await (await leaky.producer()).send("t", b"x")
        await until(lambda: own.broker.health_monitor.current)  # 4 of 5
        await (await leaky.producer()).send("t", b"x")
        status = json.loads(await run("status"))
        (problem,) = status["problems"]
        assert (status["healthy"], problem["problem"]) == (True, "limit_near")
        assert "'leaky'" in problem["first"][0]
        assert own.broker.readiness()[0]
        await run("clients")
    await until(lambda: not own.broker.health_monitor.current)


async def test_a_rejected_producer_names_the_limit(own: Served, caplog: pytest.LogCaptureFixture) -> None:
    async with millpond.connect(own.address) as client:
        await client.admin.create_topic("t", partitions=1)
        for _ in range(STREAMS_MAX - 1):
            await (await client.producer()).send("t", b"x")
        producer = await client.producer(delivery_timeout=3)
        with pytest.raises(DeliveryTimeout, match=r"limits\.streams_max") as late:
            await producer.send("t", b"x")
        assert isinstance(late.value.__cause__, BrokerNotReady)
        (logged,) = [each.getMessage() for each in caplog.records if each.name == "millpond"]
        assert "limits.streams_max" in logged


async def test_the_reserve_is_bounded_and_gateways_leave_some_for_the_command_line(own: Served) -> None:
    async with grpc.aio.insecure_channel(own.address) as channel:
        opened = {name: await open_watches(channel, name) for name in ("shop", *RESERVED_WATCHES)}
        counts = {name: len(calls) for name, calls in opened.items()}
        assert counts == {"shop": STREAMS_MAX, "millpond-gateway": 50, "millpond-cli": 50}


async def test_only_those_who_may_view_the_cluster_get_the_reserve_and_so_does_their_console() -> None:
    def names_the_leak(cluster: LocalCluster) -> None:
        with running(cluster.bootstrap) as console:
            console.token = cluster.admin_token
            block_until(lambda: console.ok("GET", "/v1/attention")["items"])
            (finding,) = console.ok("GET", "/v1/attention")["items"]
            assert (finding["severity"], finding["trouble"]) == ("warning", "limit_near")
            assert "'leaky'" in finding["cause"]
            assert console.ok("GET", "/v1/cluster/state")["current"]
            assert console.ok("GET", "/v1/cluster/load")["brokers"]

    config = {"security.required": True, "limits.upkeep_ms": 100, "limits.streams_max": STREAMS_MAX}
    async with (
        LocalCluster(config=config) as cluster,
        grpc.aio.insecure_channel(cluster.bootstrap) as channel,
        cluster.client() as client,
    ):
        token = await client.admin.create_token("shop")
        leaked = await open_watches(channel, "leaky", token)
        assert len(leaked) == STREAMS_MAX - 1
        assert await open_watches(channel, "millpond-cli", token) == []
        await asyncio.to_thread(names_the_leak, cluster)
