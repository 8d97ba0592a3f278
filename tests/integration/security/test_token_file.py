"""A program with a token in a file goes on when that token is renewed."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

import millpond
from millpond._transport.connection import authorization
from millpond.errors import InvalidConfig, Unauthenticated
from millpond.wire.credentials import token_id_of
from tests.integration.security.secured import Secured, secured


@pytest.fixture
async def with_shop(tmp_path: Path) -> AsyncIterator[Secured]:
    async with secured(tmp_path / "data") as made:
        await made.admin.admin.create_topic("orders", partitions=1)
        await made.allow(("shop", "administer", "topic", "*"), ("shop", "read", "group", "*"))
        yield made


@pytest.fixture
async def file(with_shop: Secured, tmp_path: Path) -> Path:
    path = tmp_path / "token"
    path.write_text(await with_shop.token("shop") + "\n")
    return path


async def revoke(cluster: Secured) -> None:
    """Revoke the first token, and wait until the broker has ended the streams that have it."""
    witness = await cluster.client("shop")
    async with witness.consumer("orders", start="end") as consumer:
        await consumer.poll(timeout=0.1)
        await cluster.admin.admin.revoke_token(token_id_of(cluster.tokens["shop"]) or "")
        with pytest.raises(Unauthenticated):
            await consumer.poll(timeout=30)


@pytest.mark.parametrize("read_s", [0.0, math.inf], ids=["noticed before", "noticed by the refusal"])
async def test_open_streams_go_on_with_the_new_token(
    with_shop: Secured, file: Path, monkeypatch: pytest.MonkeyPatch, read_s: float
) -> None:
    monkeypatch.setattr(authorization, "READ_SECONDS", read_s)
    monkeypatch.setenv("MILLPOND_TOKEN_FILE", str(file))
    async with (
        asyncio.timeout(60),
        millpond.connect(with_shop.served.address) as client,
        client.producer() as producer,
        client.consumer("orders", group="billing") as consumer,
        client.worker("orders", group="jobs") as worker,
    ):
        messages = aiter(worker)

        async def passes(value: bytes) -> None:
            await producer.send("orders", value)
            assert [record.value for record in await consumer.poll(max_records=1, timeout=30)] == [value]
            message = await anext(messages)
            message.ack()
            assert message.value == value

        await passes(b"before")
        await asyncio.to_thread(file.write_text, await with_shop.admin.admin.create_token("shop"))
        await client.admin.list_queues()
        await revoke(with_shop)
        await passes(b"after")


async def test_a_revoked_token_without_a_successor_is_refused(with_shop: Secured, file: Path) -> None:
    async with millpond.connect(with_shop.served.address, token_file=file) as client:
        await asyncio.to_thread(file.write_text, "mpt_half")
        await revoke(with_shop)
        with pytest.raises(Unauthenticated):
            await client.admin.create_topic("more")


async def test_the_last_token_stays_while_the_file_is_missing(
    with_shop: Secured, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(authorization, "READ_SECONDS", 0.0)
    async with millpond.connect(with_shop.served.address, token_file=file) as client:
        await asyncio.to_thread(file.unlink)
        await client.admin.create_topic("more", partitions=1)


def test_a_file_without_a_token_is_refused_at_once(tmp_path: Path) -> None:
    path = tmp_path / "token"
    with pytest.raises(InvalidConfig, match=r"token_file: .*token cannot be read"):
        millpond.connect(token_file=path)
    path.write_text("hunter2")
    with pytest.raises(InvalidConfig, match="token is not a token") as refused:
        millpond.connect(token_file=path)
    assert "hunter2" not in str(refused.value)
    with pytest.raises(InvalidConfig, match="cannot be combined"):
        millpond.connect(token_file=path, user=("anna", "pencil"))
