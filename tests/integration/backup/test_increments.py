"""A later backup copies what has changed, and restores the same as a whole one (rules 25 and 60)."""

from __future__ import annotations

import pytest

import millpond
from millpond._core.backup import chains
from millpond._transport.admin import ends
from millpond.backup import _copying, back_up, opened, restore
from millpond.backup._scope import Scope
from millpond.backup.writing import Silent, _BackupRun, read_snapshot
from tests.support.cluster import values
from tests.support.served_broker import serving

KEYS = [b"%d" % number for number in range(100)]


@pytest.fixture
async def client(tmp_path):
    async with serving(tmp_path / "broker") as broker, millpond.connect(broker.address) as client:
        yield client


@pytest.fixture
async def store(tmp_path):
    async with opened(str(tmp_path / "backups"), is_new=True) as store:
        yield store


async def write(client, keys, value):
    async with client.producer() as producer:
        await producer.send_many("prices", [value] * len(keys), keys=keys)


async def prices(client, **config):
    await client.admin.create_topic("prices", partitions=1, config={"cleanup_policy": "compact", **config})
    await write(client, KEYS, b"old")


async def restored_table(client, store):
    await client.admin.delete_topic("prices")
    await restore(client, store)
    async with client.table("prices") as table:
        return table.copy()


async def first_piece(store, saved):
    return (await read_snapshot(store, saved.id)).topics["prices"].partitions[0].pieces[0]


async def test_a_compacted_topic_is_followed_although_compaction_has_passed_the_copy(client, store):
    await prices(client)
    await back_up(client, store)
    await write(client, KEYS[:10], b"replaced")
    await write(client, KEYS[:5], b"new")
    await write(client, KEYS[5:10], None)
    await client.admin.compact_topic("prices")
    assert (await back_up(client, store)).new_records == 20
    wanted = dict.fromkeys(KEYS[:5], b"new") | dict.fromkeys(KEYS[10:], b"old")
    assert await restored_table(client, store) == wanted


@pytest.mark.parametrize("retention_ms", [0, 3_600_000], ids=["always", "lowered"])
async def test_a_copy_is_made_anew_if_a_tombstone_has_expired_unread(
    client, store, monkeypatch, retention_ms
):
    monkeypatch.setattr(chains, "is_spent", lambda *_: False)
    await prices(client, delete_retention_ms=retention_ms)
    first = await first_piece(store, await back_up(client, store))
    await client.admin.alter_topic("prices", config={"delete_retention_ms": 0})
    await write(client, KEYS[:1], b"new")
    await client.admin.compact_topic("prices")
    assert await first_piece(store, await back_up(client, store)) == first, "nothing was removed unread"
    await write(client, KEYS[:10], None)
    for _ in range(2):
        await write(client, KEYS[-1:], b"old")
        await client.admin.compact_topic("prices")
    await back_up(client, store)
    assert await restored_table(client, store) == dict.fromkeys(KEYS[10:], b"old")


async def test_a_chain_ends_when_it_is_old_or_its_tail_is_large(client, store, monkeypatch):
    await prices(client)
    first = await first_piece(store, await back_up(client, store))
    for _ in range(3):
        await write(client, KEYS, b"new")
    assert await first_piece(store, await back_up(client, store)) == first
    monkeypatch.setattr(chains, "TAIL_BYTES_MIN", 0)
    await client.admin.alter_topic("prices", config={"delete_retention_ms": 0})
    second = await first_piece(store, await back_up(client, store))
    assert second != first
    assert (await back_up(client, store)).new_records == 0, "it is old, but has not changed"
    await write(client, KEYS[:1], None)
    assert await first_piece(store, await back_up(client, store)) != second


async def test_an_open_transaction_that_blocks_nothing_costs_no_wait_and_no_hold(client, store, monkeypatch):
    await client.admin.create_topic("invoices", partitions=1)
    monkeypatch.delattr(ends, "_wait_for_open_transactions")
    async with client.producer(transactional_id="slow") as slow:
        async with slow.transaction():
            await slow.send("invoices", b"committed")
        async with slow.transaction():
            await slow.send("invoices", b"open")
            scope = Scope(client.connection, (), None)
            files = _BackupRun(store, scope)
            earlier = _copying.Earlier()
            copier = _copying.Copier(client, files, scope, snapshot_id="", earlier=earlier, progress=Silent())
            assert (await copier.run()).held_s == 0
            await back_up(client, store)
    await client.admin.delete_topic("invoices")
    await restore(client, store)
    assert await values(client, "invoices") == [b"committed"]
