"""A broker reports its load, and the traffic of each client ID."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

import millpond
import millpond.sync
from millpond import cli
from millpond_broker.observe.load import OVERLOAD_SAMPLES
from millpond_broker.observe.metrics import render
from millpond_gateway.http.attention import findings
from tests.support.served_broker import Served, serving
from tests.support.waiting import until

INDEXED = {"cleanup_policy": "compact", "key_index": "true"}
HOSTILE = 'a"b\\\n\r\x1b[2J<b>' + "x" * 500


@pytest.fixture
async def own(tmp_path: Path) -> AsyncIterator[Served]:
    async with serving(tmp_path) as served:
        served.broker.metrics.gauges = served.broker.gauges
        yield served


def scraped(served: Served, name: str) -> dict[str, float]:
    families = text_string_to_metric_families(render(served.broker.metrics)[2].decode())
    samples = [each for family in families for each in family.samples]
    return {it.labels["client_id"]: it.value for it in samples if it.name == f"millpond_client_{name}_total"}


async def printed(served: Served, capsys: pytest.CaptureFixture[str], *words: str) -> str:
    assert await asyncio.to_thread(cli.main, ["cluster", *words, "-b", served.address]) == 0
    return capsys.readouterr().out


async def test_every_way_to_write_and_read_is_counted_for_its_client(own: Served) -> None:
    def send(client_id: str, *, direct: bool) -> int:
        client = millpond.sync.connect(own.address, client_id=client_id, direct=direct)
        with client, client.producer() as producer:
            for _ in range(60):
                producer.send("t", b"x" * 1000)
            return own.broker.metrics.direct_streams

    async with millpond.connect(own.address, client_id="reader") as client:
        await client.admin.create_topic("t", partitions=1)
        assert not await asyncio.to_thread(send, "grpc", direct=False)
        assert await asyncio.to_thread(send, "direct", direct=True)
        async with client.consumer("t", start="beginning") as consumer:
            await anext(consumer)
    async with millpond.connect(own.address, client_id="table") as client:
        await client.admin.create_topic("kv", partitions=1, config={"cleanup_policy": "compact"})
        async with client.table("kv") as table:
            await table.set(b"k", b"v")
    async with millpond.connect(own.address, client_id="keys") as client:
        await client.admin.create_topic("indexed", partitions=1, config=INDEXED)
        async with client.table("indexed", lazy=True) as lazy:
            await lazy.set(b"k", b"v")
    await until(lambda: scraped(own, "batches_in").get("keys"))
    batches = {"grpc": 60, "direct": 60, "table": 1, "keys": 1, "reader": 0, "(others)": 0}
    assert scraped(own, "batches_in") == batches
    assert min(scraped(own, "bytes_in")[name] for name in ("grpc", "direct")) > 60_000
    assert scraped(own, "bytes_out")["reader"] > 1000
    assert (scraped(own, "deliveries")["reader"] > 0, scraped(own, "deliveries")["grpc"]) == (True, 0)


async def test_a_client_id_is_plain_text(own: Served, capsys: pytest.CaptureFixture[str]) -> None:
    async with millpond.connect(own.address, client_id=HOSTILE):
        await until(lambda: HOSTILE[:200] in scraped(own, "requests"))
    lines = (await printed(own, capsys, "clients")).split("\n")
    assert all(line.isprintable() for line in lines)
    assert sum(line.endswith("x" * 150) for line in lines) == 1
    rows = map(json.loads, (await printed(own, capsys, "clients", "-o", "json")).splitlines())
    assert HOSTILE[:200] in [row["client_id"] for row in rows]


@pytest.mark.parametrize(("lag", "wait"), [(0.4, 0.0), (0.002, 9.0)])
async def test_overload_is_only_a_warning(
    own: Served, capsys: pytest.CaptureFixture[str], lag: float, wait: float
) -> None:
    for _ in range(OVERLOAD_SAMPLES):
        own.broker.metrics.process_load.note_wait(wait)
        own.broker.metrics.process_load.sample(lag, 0.9)
    await until(lambda: own.broker.health_monitor.current)
    assert own.broker.readiness()[0]
    status = json.loads(await printed(own, capsys, "status", "-o", "json"))
    assert (status["healthy"], [each["problem"] for each in status["problems"]]) == (True, ["overloaded"])
    row = json.loads(await printed(own, capsys, "brokers", "-o", "json"))
    assert (row["cpu"], row["loop_lag_seconds"], row["overloaded"]) == (0.9, lag, True)
    async with millpond.connect(own.address) as client:
        found = findings(await client.admin.status(), await client.admin.measure())
    assert [(each.severity, each.trouble) for each in found] == [("warning", "overloaded")]


async def test_a_quota_without_security_is_set_with_a_note(
    own: Served, capsys: pytest.CaptureFixture[str]
) -> None:
    words = ["quota", "set", "backfill", "write_rate=10MB", "-o", "json", "-b", own.address]
    assert await asyncio.to_thread(cli.main, words) == 0
    out, err = capsys.readouterr()
    assert json.loads(out) == {"subject": "backfill", "write_rate": 10_000_000}
    assert "security.required" in err
