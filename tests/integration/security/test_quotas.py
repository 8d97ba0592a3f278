"""Quotas as those meet them who reach them."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

import millpond
from millpond._core.backoff import Backoff
from millpond._core.producer import sender
from millpond.errors import ClusterUnavailable, DeliveryTimeout, QuotaExceeded
from millpond.gateways import batch_writer, view_of
from tests.integration.security.secured import Secured, secured
from tests.support.raw_client import batch

SIZE = 300_000


@pytest.fixture
async def with_alice(tmp_path: Path) -> AsyncIterator[Secured]:
    async with secured(tmp_path) as made:
        await made.admin.admin.create_topic("orders", partitions=1)
        for operation in ("read", "write"):
            await made.allow(("alice", operation, "topic", "orders"))
        yield made


async def test_who_writes_or_reads_too_fast_is_held_back_and_told(with_alice: Secured) -> None:
    """One second's worth can be used at once."""
    await with_alice.admin.admin.set_quota("alice", write_rate=SIZE // 3, read_rate=SIZE // 4)
    alice = await with_alice.client("alice")
    async with alice.producer(compression=None) as producer:
        await producer.send("orders", bytes(SIZE))
        assert producer.throttled_ms >= 1000
    async with alice.consumer("orders") as consumer, with_alice.admin.producer() as producer:
        assert len(await consumer.poll(max_records=1, timeout=30)) == 1
        began = time.monotonic()
        await producer.send("orders", b"more")
        assert len(await consumer.poll(max_records=1, timeout=30)) == 1
        assert time.monotonic() - began >= 1
    used = {each.limit: each for each in await with_alice.admin.admin.describe_quotas()}
    assert used["write_rate"].throttled_seconds >= 1
    assert used["read_rate"].throttled_seconds >= 1


async def test_a_send_that_would_wait_too_long_is_told_why_and_writes_nothing(
    with_alice, monkeypatch
) -> None:
    """So the caller can send the record again without duplicating it."""
    await with_alice.admin.admin.set_quota("alice", write_rate=SIZE // 100)
    alice = await with_alice.client("alice")
    async with alice.producer(compression=None) as producer:
        await producer.send("orders", bytes(SIZE))
    # One attempt, and time for its answer: one that is unanswered at the time-out has an unknown outcome.
    monkeypatch.setattr(sender, "RETRY", Backoff(first_s=600.0, factor=2.0, max_s=600.0))
    monkeypatch.setattr(sender.SenderOptions, "stall_s", sender.STALL_SECONDS)
    async with alice.producer(compression=None, delivery_timeout=3) as producer:
        with pytest.raises(DeliveryTimeout, match="quota write_rate of 'alice'") as late:
            await producer.send("orders", b"more")
    assert late.value.outcome == "not_written"
    assert sum((await with_alice.admin.admin.list_offsets("orders", at="end")).values()) == 1


async def fill(producer: millpond.Producer[bytes, bytes]) -> None:
    """Until there is no room: the broker looks at what is stored every two seconds."""
    for _ in range(1000):
        await producer.send("a", b"v")
        await asyncio.sleep(0.01)


async def test_what_a_tenant_may_not_have_is_refused(with_alice: Secured) -> None:
    admin = with_alice.admin.admin
    await admin.add_members("tenant:acme", "shop")
    for resource in ("topic:*", "group:*"):
        await admin.add_rule("tenant:acme", "administer", resource)
    await admin.set_quota("tenant:acme", topics=2, partitions=3, groups=1, stored_bytes=1000)
    await admin.set_quota("alice", connections=9)
    shop = await with_alice.client("shop")
    assert {each.subject for each in await shop.admin.describe_quotas()} == {"tenant:acme"}, "its own"
    await shop.admin.create_topic("a", partitions=2)
    with pytest.raises(QuotaExceeded, match="partitions"):
        await shop.admin.create_topic("b", partitions=2)
    with pytest.raises(QuotaExceeded, match="partitions"):
        await shop.admin.alter_topic("a", partitions=4)
    await shop.admin.create_topic("b", partitions=1)
    with pytest.raises(QuotaExceeded, match="topics"):
        await shop.admin.create_topic("c", partitions=1)
    async with shop.producer(compression=None) as producer:
        await producer.send("a", bytes(5000))
        with pytest.raises(QuotaExceeded, match="stored_bytes"):
            await fill(producer)
    async with shop.consumer("a", group="one", stop="end") as consumer:
        assert len(await consumer.poll(max_records=1, timeout=60)) == 1
    with pytest.raises(QuotaExceeded, match="groups"):
        async with shop.consumer("a", group="two", stop="end") as consumer:
            await consumer.poll(timeout=60)


async def test_with_too_many_connections_a_client_cannot_connect(with_alice: Secured) -> None:
    await with_alice.admin.admin.set_quota("alice", connections=1)
    await with_alice.client("alice")
    with pytest.raises(ClusterUnavailable, match="quota"):
        await millpond.connect(with_alice.served.address, token=with_alice.tokens["alice"], timeout=1)
    await with_alice.admin.admin.set_quota("alice", connections=2)
    await with_alice.client("alice")


async def test_closing_waits_until_the_broker_has_read_what_was_sent_without_acks(
    with_alice: Secured,
) -> None:
    await with_alice.admin.admin.set_quota("alice", write_rate=SIZE // 4)
    alice = await with_alice.client("alice")
    async with alice.producer(acks="none", compression=None) as producer:
        for _ in range(100):
            await producer.send("orders", bytes(SIZE // 100))
    assert sum((await with_alice.admin.admin.list_offsets("orders", at="end")).values()) == 100


async def test_the_end_of_a_program_waits_for_what_was_sent_without_acks(with_alice: Secured) -> None:
    await with_alice.admin.admin.set_quota("alice", write_rate=SIZE // 2)
    alice = await with_alice.client("alice")
    async with alice.producer(acks="none", compression=None) as producer:
        for _ in range(100):
            await producer.send("orders", bytes(SIZE // 100))
        await alice.connection.deliver(30)
        assert sum((await with_alice.admin.admin.list_offsets("orders", at="end")).values()) == 100
        await producer.send("orders", b"from a later exit handler")
    assert sum((await with_alice.admin.admin.list_offsets("orders", at="end")).values()) == 101


async def test_closing_a_gateways_writer_waits_for_what_was_sent_without_acks(with_alice: Secured) -> None:
    await with_alice.admin.admin.set_quota("alice", write_rate=SIZE // 4)
    alice = await with_alice.client("alice")
    writer, topic = batch_writer(alice), view_of(alice).topics["orders"]
    for _ in range(100):
        await writer.write(topic, 0, batch([bytes(SIZE // 100)]), "none")
    await alice.close()
    assert sum((await with_alice.admin.admin.list_offsets("orders", at="end")).values()) == 100


async def test_a_slowed_stream_without_acks_does_not_count_as_hung(with_alice: Secured) -> None:
    await with_alice.admin.admin.set_quota("alice", write_rate=SIZE)
    alice = await with_alice.client("alice")
    async with alice.producer(acks="none", compression=None, delivery_timeout=9) as producer:
        for _ in range(40):
            await producer.send("orders", b"x")
        assert not with_alice.served.broker.metrics.direct_streams
        count, ends_at = 40, time.monotonic() + 1
        while time.monotonic() < ends_at:
            await producer.send("orders", bytes(10_000))
            count += 1
    assert sum((await with_alice.admin.admin.list_offsets("orders", at="end")).values()) == count


async def test_a_throttled_writer_leaves_the_memory_for_requests_to_others(with_alice: Secured) -> None:
    """Rule 80."""
    await with_alice.admin.admin.set_quota("alice", write_rate=SIZE // 3)
    alice = await with_alice.client("alice")
    async with (
        with_alice.admin.consumer("orders", start="beginning") as consumer,
        alice.producer(compression=None, acks="none") as producer,
    ):
        await producer.send("orders", bytes(SIZE))
        assert len(await consumer.poll(max_records=1, timeout=30)) == 1
        memory = with_alice.served.broker._backlog.receive_memory
        assert memory.size_bytes == 0
