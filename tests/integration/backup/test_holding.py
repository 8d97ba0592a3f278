"""Rule 60: a snapshot has a transaction's records exactly if it has its offsets and acknowledgements."""

from __future__ import annotations

import asyncio

import pytest

import millpond
from millpond._transport.admin.metadata import catch_up
from millpond._transport.backup import holding, holding_scheduled
from millpond.backup import _copying, back_up, opened, restore
from millpond.backup import _moment as moment
from millpond.backup._scope import Scope
from millpond.errors import BrokerNotReady, InvalidRequest
from millpond_broker.coordinators import holds
from millpond_broker.transactions.commit_gate import CommitGate
from tests.support.cluster import values
from tests.support.served_broker import serving


@pytest.fixture
async def shop(tmp_path):
    async with serving(tmp_path / "broker") as broker, millpond.connect(broker.address) as client:
        for topic in ("orders", "invoices"):
            await client.admin.create_topic(topic, partitions=1)
        async with client.producer() as producer:
            await producer.send("orders", b"order")
        async with client.producer(transactional_id="billing"):
            pass
        yield client


@pytest.fixture
async def store(tmp_path):
    async with opened(str(tmp_path / "backups"), is_new=True) as store:
        yield store


async def bill(client, kind="consumer"):
    async def handle(order, transaction):
        transaction.send("invoices", order.value)

    async with (
        client.producer(transactional_id="billing") as producer,
        getattr(client, kind)("orders", group="billing", stop="end") as source,
    ):
        await producer.process(source, handle)


def after_positions(monkeypatch, step):
    """Have a backup await `step` once, between reading positions and ends."""
    look = moment.written_ends

    async def late(*arguments):
        monkeypatch.setattr(moment, "written_ends", look)
        await step()
        return await look(*arguments)

    monkeypatch.setattr(moment, "written_ends", late)


async def restore_all(client, store):
    for topic in ("orders", "invoices"):
        await client.admin.delete_topic(topic)
    await restore(client, store)


@pytest.mark.parametrize("kind", ["consumer", "worker"])
async def test_a_commit_waits_while_positions_are_read_and_is_left_out(shop, store, monkeypatch, kind):
    enter, commits = CommitGate.enter, asyncio.Event()

    async def noticed(gate, name):
        commits.set()
        await enter(gate, name)

    async def begin_billing():
        tasks.create_task(bill(shop, kind))
        await asyncio.wait_for(commits.wait(), 60)

    monkeypatch.setattr(CommitGate, "enter", noticed)
    monkeypatch.setattr(holding, "HOLD_SECONDS", (30.0,))
    after_positions(monkeypatch, begin_billing)
    async with asyncio.TaskGroup() as tasks:
        assert (await back_up(shop, store, topics=["orders", "invoices"])).missing == ()
    await restore_all(shop, store)
    assert await values(shop, "invoices") == []
    await bill(shop, kind)
    assert await values(shop, "invoices") == [b"order"]


@pytest.mark.parametrize("kind", ["consumer", "worker"])
async def test_positions_are_read_again_if_a_hold_runs_out(shop, store, monkeypatch, kind):
    monkeypatch.setattr(holding, "HOLD_SECONDS", (0.5, 3.0, 30.0, 30.0))
    after_positions(monkeypatch, lambda: bill(shop, kind))
    assert (await back_up(shop, store)).missing == ()
    await restore_all(shop, store)
    await bill(shop, kind)
    assert await values(shop, "invoices") == [b"order"]


async def test_what_a_later_transaction_schedules_is_left_out_with_it(shop, store, monkeypatch):
    find_cut = _copying.find_cut

    async def after_producing(*arguments):
        async with shop.producer(transactional_id="billing") as producer, producer.transaction():
            await producer.schedule("invoices", b"reminder", delay=0)
        async with shop.consumer("invoices") as consumer:
            assert await consumer.poll(timeout=60)
        return await find_cut(*arguments)

    monkeypatch.setattr(_copying, "find_cut", after_producing)
    await back_up(shop, store)
    await restore_all(shop, store)
    assert await values(shop, "invoices") == []


async def test_a_reader_that_has_seen_commits_since_its_last_read_holds_them_at_once(shop):
    seen = holding.CommitsSeen()
    outage = Scope(shop.connection, (), None).outage
    await catch_up(shop.connection, shop.connection.deadline(None))

    async def is_held():
        holds_s = []
        _, hold = await holding.between_commits(
            shop.connection, outage, (), lambda: asyncio.sleep(0), count_held=holds_s.append, seen=seen
        )
        assert (hold, len(holds_s)) == (holding.Hold.KEPT, 1)
        return holds_s[0] > 0

    assert not await is_held()
    await bill(shop)
    assert await is_held()
    assert not await is_held()


async def test_due_messages_are_held_for_longer_after_a_read_has_outlasted_their_hold(shop, monkeypatch):
    async def read():
        await producer.schedule("invoices", b"reminder", delay=0)
        return await consumer.poll(timeout=next(waits_s))

    waits_s = iter((60, 0.5))
    monkeypatch.setattr(holding_scheduled, "HOLD_SECONDS", 0.001)
    outage = Scope(shop.connection, (), None).outage
    async with shop.producer() as producer, shop.consumer("invoices") as consumer:
        await producer.schedule("invoices", b"creates the coordinators", delay=3600)
        found = await holding_scheduled.while_nothing_is_due(shop.connection, outage, ["invoices"], read)
        assert found == ([], holding.Hold.KEPT)


async def test_a_snapshot_is_incomplete_if_the_last_hold_runs_out(shop, store, monkeypatch):
    monkeypatch.setattr(holding, "HOLD_SECONDS", (0.5,))
    after_positions(monkeypatch, lambda: bill(shop))
    (missing,) = (await back_up(shop, store, topics=["orders", "invoices"])).missing
    assert "could not be paused" in missing


async def test_holds_are_bounded_in_length_and_number():
    gate = CommitGate()
    with pytest.raises(InvalidRequest):
        gate.hold(0, holds.HOLD_SECONDS_MAX + 1)
    for holder in range(holds.HOLDS_MAX):
        gate.hold(holder, holds.HOLD_SECONDS_MAX)
    with pytest.raises(BrokerNotReady):
        gate.hold(-1, 1.0)
