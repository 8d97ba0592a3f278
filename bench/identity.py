"""What it costs a broker to know its callers: `python -m bench identity`.

A produce stream is checked once, when it is opened. Short calls are checked each by itself, and so the
interceptor that all calls pass is measured alone as well.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import replace
from types import MappingProxyType, SimpleNamespace
from typing import Any

import grpc

import millpond
from bench.replicated import brokers_cpu_seconds
from bench.serving import Row, row, values
from millpond.testing import LocalCluster
from millpond.wire.credentials import SECRET_BYTES, hash_of, make_token, verifier_of
from millpond_broker.access.identity import Identity
from millpond_broker.cluster.tunnel_ends import TunnelEnds
from millpond_broker.core.access.credentials import Token
from millpond_broker.core.metadata.access import AccessImage
from millpond_broker.core.metadata.apply import EMPTY
from millpond_broker.core.metadata.commands import ACCESS_LEVEL
from millpond_broker.rpc.interceptor import require_identity
from millpond_broker.system import SystemClock

ROUNDS = 5
BATCHES = 400
RECORDS = 1000
CALLS = 10_000
TOKEN = make_token("aa", bytes(SECRET_BYTES))


def identity() -> Iterator[Row]:
    """CPU for a call's way in, and of a broker for each batch of 1,000 records, with a token and without."""
    began = time.process_time()
    verifier_of("correct horse", bytes(16))
    yield row("check a password for the first time", "us", [(time.process_time() - began) * 1e6])
    yield from asyncio.run(_interceptor())
    yield from asyncio.run(_batches())


async def _interceptor() -> list[Row]:
    tokens = MappingProxyType({"aa": Token("bench", hash_of(TOKEN))})
    image = replace(EMPTY, access=AccessImage(tokens), feature_level=ACCESS_LEVEL)
    broker: Any = SimpleNamespace(metadata=lambda: image, access=SimpleNamespace(is_required=False))
    broker.tunnel_ends = TunnelEnds()
    broker.identity = Identity(broker, SystemClock(), is_required=False)

    async def answer(request: bytes, _context: object) -> bytes:
        return request

    handler = grpc.unary_unary_rpc_method_handler(answer)
    serve = require_identity("Bench/Call", handler, broker).unary_unary
    rows = []
    for name, shown in (("no credential", ()), ("a token", (("authorization", f"Bearer {TOKEN}"),))):
        context = SimpleNamespace(
            invocation_metadata=lambda shown=shown: shown, auth_context=dict, peer=lambda: "ipv4:127.0.0.1:1"
        )
        took = []
        for _ in range(ROUNDS):
            began = time.process_time()
            for _ in range(CALLS):
                await serve(b"", context)
            took.append((time.process_time() - began) * 1e6 / CALLS)
        rows.append(row(f"the way in of a call, {name}", "us", took))
    return rows


async def _batches() -> list[Row]:
    column = values(RECORDS)
    spent: dict[str, list[float]] = {}
    async with LocalCluster() as cluster, millpond.connect(cluster.bootstrap) as anonymous:
        await anonymous.admin.create_topic("t", partitions=1, config={"flush": "interval"})
        token = await anonymous.admin.create_token("bench")
        async with millpond.connect(cluster.bootstrap, token=token) as known:
            for turn in range(ROUNDS + 1):
                for name, client in (("no credential", anonymous), ("a token", known)):

                    async def produce(client: millpond.Client = client) -> None:
                        async with client.producer() as producer:
                            for _ in range(BATCHES):
                                await producer.send_many("t", column, partition=0)

                    used = await _cpu_us(produce) / BATCHES
                    if turn:  # the first one warms up
                        spent.setdefault(f"a batch, {name}", []).append(used)
    return [row(name, "us", spent[name]) for name in spent]


async def _cpu_us(work: Callable[[], Awaitable[None]]) -> float:
    before = sum(brokers_cpu_seconds().values())
    await work()
    return (sum(brokers_cpu_seconds().values()) - before) * 1e6
