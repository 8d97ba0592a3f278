"""Limits by key for all workers of a group, on a real broker."""

from __future__ import annotations

import asyncio

import pytest

from millpond import testing
from millpond.errors import InvalidRequest
from tests.integration.handlers import runner_functions
from tests.integration.queues.tenants import Tenants
from tests.support.waiting import until


async def test_a_limit_holds_across_workers_partitions_and_priorities(client, name):
    tenants = Tenants()
    await client.admin.create_topic(name, partitions=2)
    async with client.producer() as producer:
        for number in range(12):
            await producer.send(
                name, b"big", partition=number % 2, priority=("high", "normal", "low")[number % 3]
            )
        await producer.send(name, b"small")
    async with (
        client.worker(name, group=name, concurrency=8) as one,
        client.worker(name, group=name, concurrency=8) as other,
    ):
        running = asyncio.gather(one.run(tenants), other.run(tenants))
        await until(lambda: tenants.done and tenants.running[b"big"] == 2)
        tenants.go.set()
        await until(lambda: len(tenants.done) == 13)
    await running
    assert tenants.most[b"big"] == 2
    assert tenants.done == [(b"small", 1), *[(b"big", 1)] * 12]


async def test_more_parked_messages_than_may_be_open_hold_up_no_other_key(client, name):
    tenants = Tenants()
    await client.admin.create_topic(name, partitions=1)
    async with client.producer() as producer:
        await producer.send_many(name, [*[b"big"] * 11_000, b"small"])
    async with client.worker(name, group=name, concurrency=500) as worker:
        running = asyncio.create_task(worker.run(tenants, grace=0))
        await until(lambda: tenants.done)
        assert await client.admin.purge(name, name) >= 11_000
    await running
    assert (tenants.done, tenants.most[b"big"]) == ([(b"small", 1)], 2)


async def test_a_handler_in_a_process_takes_slots(client, name, tmp_path):
    await client.admin.create_topic(name, partitions=1)
    async with client.producer() as producer:
        await producer.send_many(name, [bytes(tmp_path)] * 4)
    async with client.worker(name, group=name, concurrency=2, retries=0, stop="end") as worker:
        await worker.run(runner_functions.alone, run_in="process")
    assert len(list(tmp_path.glob("done-*"))) == 4


async def test_a_second_key_is_refused(client, name):
    await client.admin.create_topic(name, partitions=1)
    async with client.producer() as producer:
        await producer.send(name, b"v")
    async with client.worker(name, group=name) as worker:
        assert not (await anext(worker)).take_slot(1, "a")
        message = await anext(worker)
        assert message.take_slot(1, "a")
        with pytest.raises(InvalidRequest, match="only one"):
            message.take_slot(1, "b")


async def test_a_token_is_refused_after_a_slot_and_before_an_upgrade(client, name, monkeypatch):
    message = testing.message(b"v")
    for rate in 0, float("nan"), float("inf"), "5":
        with pytest.raises(ValueError, match="rate must be"):
            message.take_token(rate, "a")
    assert message.take_slot(1, "a")
    with pytest.raises(InvalidRequest, match="only once"):
        message.take_token(5, "a")


def test_a_test_message_always_has_a_slot_and_checks_the_arguments():
    assert testing.message(b"v").take_slot(1, "a")
    with pytest.raises(ValueError, match="limit must be"):
        testing.message(b"v").take_slot(0, "a")
    with pytest.raises(TypeError, match="key must be"):
        testing.message(b"v").take_slot(1, 7)
