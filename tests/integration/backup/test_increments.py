"""A later backup copies what has changed, and restores the same as a whole one (rules 25 and 60)."""

from __future__ import annotations

from collections import Counter

import pytest

import millpond
from millpond._core.backup import chains
from millpond._transport.admin import ends
from millpond._transport.backup import calls
from millpond.admin.schemas import Schema
from millpond.backup import _copying, back_up, opened, restore
from millpond.backup._scope import Scope
from millpond.backup.writing import Silent, _BackupRun, read_snapshot
from millpond.v1 import backup_pb2 as pb
from millpond_broker.core.schedules import changes
from millpond_broker.schedules.log import ScheduledLog
from tests.support.cluster import values
from tests.support.served_broker import serving
from tests.support.small_bounds import SMALL_BOUNDS

KEYS = [b"%d" % number for number in range(100)]


@pytest.fixture
async def shop(tmp_path):
    async with serving(tmp_path / "broker") as broker, millpond.connect(broker.address) as shop:
        yield shop


@pytest.fixture
async def store(tmp_path):
    async with opened(str(tmp_path / "backups"), is_new=True) as store:
        yield store


async def write(shop, keys, value):
    async with shop.producer() as producer:
        await producer.send_many("prices", [value] * len(keys), keys=keys)


async def prices(shop, **config):
    await shop.admin.create_topic("prices", partitions=1, config={"cleanup_policy": "compact", **config})
    await write(shop, KEYS, b"old")


async def restored_table(shop, store):
    await shop.admin.delete_topic("prices")
    await restore(shop, store)
    async with shop.table("prices") as table:
        return table.copy()


async def first_piece(store, saved):
    return (await read_snapshot(store, saved.id)).topics["prices"].partitions[0].pieces[0]


async def test_a_compacted_topic_is_followed_although_compaction_has_passed_the_copy(shop, store):
    await prices(shop)
    await back_up(shop, store)
    await write(shop, KEYS[:10], b"replaced")
    await write(shop, KEYS[:5], b"new")
    await write(shop, KEYS[5:10], None)
    await shop.admin.compact_topic("prices")
    assert (await back_up(shop, store)).new_records == 20
    wanted = dict.fromkeys(KEYS[:5], b"new") | dict.fromkeys(KEYS[10:], b"old")
    assert await restored_table(shop, store) == wanted


@pytest.mark.parametrize("retention_ms", [0, 3_600_000], ids=["always", "lowered"])
async def test_a_copy_is_made_anew_if_a_tombstone_has_expired_unread(shop, store, monkeypatch, retention_ms):
    monkeypatch.setattr(chains, "is_spent", lambda *_: False)
    await prices(shop, delete_retention_ms=retention_ms)
    first = await first_piece(store, await back_up(shop, store))
    await shop.admin.alter_topic("prices", config={"delete_retention_ms": 0})
    await write(shop, KEYS[:1], b"new")
    await shop.admin.compact_topic("prices")
    assert await first_piece(store, await back_up(shop, store)) == first, "nothing was removed unread"
    await write(shop, KEYS[:10], None)
    for _ in range(2):
        await write(shop, KEYS[-1:], b"old")
        await shop.admin.compact_topic("prices")
    await back_up(shop, store)
    assert await restored_table(shop, store) == dict.fromkeys(KEYS[10:], b"old")


async def test_a_chain_ends_when_it_is_old_or_its_tail_is_large(shop, store, monkeypatch):
    await prices(shop)
    first = await first_piece(store, await back_up(shop, store))
    for _ in range(3):
        await write(shop, KEYS, b"new")
    assert await first_piece(store, await back_up(shop, store)) == first
    monkeypatch.setattr(chains, "TAIL_BYTES_MIN", 0)
    await shop.admin.alter_topic("prices", config={"delete_retention_ms": 0})
    second = await first_piece(store, await back_up(shop, store))
    assert second != first
    assert (await back_up(shop, store)).new_records == 0, "it is old, but has not changed"
    await write(shop, KEYS[:1], None)
    assert await first_piece(store, await back_up(shop, store)) != second


async def test_an_open_transaction_that_blocks_nothing_costs_no_wait_and_no_hold(shop, store, monkeypatch):
    await shop.admin.create_topic("invoices", partitions=1)
    monkeypatch.delattr(ends, "_wait_for_open_transactions")
    async with shop.producer(transactional_id="slow") as slow:
        async with slow.transaction():
            await slow.send("invoices", b"committed")
        async with slow.transaction():
            await slow.send("invoices", b"open")
            scope = Scope(shop.connection, (), None)
            files = _BackupRun(store, scope)
            earlier = _copying.Earlier()
            copier = _copying.Copier(shop, files, scope, snapshot_id="", earlier=earlier, progress=Silent())
            assert (await copier.run()).held_s == 0
            await back_up(shop, store)
    await shop.admin.delete_topic("invoices")
    await restore(shop, store)
    assert await values(shop, "invoices") == [b"committed"]


@pytest.fixture
def traffic(monkeypatch):
    """Counts the calls to leaders by method, and the bytes of their answers."""
    ask = calls.ask_leader
    counts = Counter()

    async def counted(connection, key, method, request, **more):
        answer = await ask(connection, key, method, request, **more)
        counts.update({method: 1, f"{method} bytes": answer.ByteSize()})
        return answer

    monkeypatch.setattr(calls, "ask_leader", counted)
    return counts


async def scheduled_values(store, saved):
    pieces = (await read_snapshot(store, saved.id)).scheduled
    pages = [pb.StoredScheduled.FromString(await store.read(*piece[:3])) for piece in pieces]
    return sorted(each.message.value for page in pages for each in page.messages)


@pytest.mark.parametrize("is_old_broker", [False, True])
async def test_only_changed_pages_of_scheduled_messages_are_read(
    shop, store, traffic, monkeypatch, is_old_broker
):
    monkeypatch.setattr(changes, "RANGE_OFFSETS", 2)
    if is_old_broker:
        read = calls.read_scheduled
        monkeypatch.setattr(calls, "read_scheduled", lambda *given: read(*given[:3], None))
    for topic in ("mail", "other"):
        await shop.admin.create_topic(topic, partitions=1)
    wanted = {str(number): b"%d" % number for number in range(160)}
    async with shop.producer() as producer:
        await producer.schedule("other", b"other", delay=3600)
        for name, value in wanted.items():
            await producer.schedule("mail", value, delay=3600, id=name)
        await back_up(shop, store, topics=["mail"])
        wanted["other"] = b"other"
        whole = await back_up(shop, store)
        assert await scheduled_values(store, whole) == sorted(wanted.values())
        traffic.clear()
        same = await back_up(shop, store)
        assert (same.scheduled, same.new_bytes, traffic["ReadScheduled"]) == (161, 0, 0)

        await producer.cancel("mail", "0")
        await producer.schedule("mail", b"replaced", delay=3600, id="50")
        await producer.schedule("mail", b"sent", delay=0, id="100")
    async with shop.consumer("mail") as consumer:
        assert await consumer.poll(timeout=60)
    later = await back_up(shop, store, keep=1)
    wanted["50"] = b"replaced"
    del wanted["0"], wanted["100"]
    # A message may still be there just after it was sent.
    assert [each for each in await scheduled_values(store, later) if each != b"sent"] == sorted(
        wanted.values()
    )
    assert is_old_broker or later.new_bytes < 11 * 60, "at most three pages, and the last of each partition"


async def test_scheduled_messages_that_a_trim_has_moved_are_there_once(shop, store, monkeypatch):
    waiting = ScheduledLog.waiting
    logs = set()

    async def noticed(log, *arguments):
        logs.add(log)
        return await waiting(log, *arguments)

    monkeypatch.setattr(ScheduledLog, "waiting", noticed)
    monkeypatch.setattr(changes, "RANGE_OFFSETS", 2)
    await shop.admin.create_topic("mail", partitions=1)
    async with shop.producer() as producer:
        for key in KEYS:
            await producer.schedule("mail", key, delay=3600, id=key.decode())
        await back_up(shop, store)
        await producer.cancel("mail", "0")
    for log in logs:
        await log._trim()
    assert await scheduled_values(store, await back_up(shop, store)) == sorted(KEYS[1:])


async def test_only_changed_lines_of_a_queue_are_sent(tmp_path, store, traffic, monkeypatch):
    for each in SMALL_BOUNDS:
        monkeypatch.setattr(*each)
    async with serving(tmp_path / "broker") as broker, millpond.connect(broker.address) as shop:
        await shop.admin.create_topic("jobs", partitions=1)
        async with shop.producer() as producer:
            await producer.send_many("jobs", [b"job"] * 120)
        async with shop.worker("jobs", group="g", concurrency=20) as worker:
            for _ in range(120):
                (await anext(worker)).nack(3600, "down")
        first = await read_snapshot(store, (await back_up(shop, store)).id)
        whole_bytes = traffic["ReadProgress bytes"]
        traffic.clear()
        second = await read_snapshot(store, (await back_up(shop, store)).id)
    assert second.queues == first.queues
    assert traffic["ReadProgress"] == 2
    assert traffic["ReadProgress bytes"] < whole_bytes / 5


async def test_schemas_are_read_only_after_a_change(shop, store, monkeypatch):
    await shop.admin.register_schema("a-value", Schema(text='{"type":"string"}', kind="JSON"))
    first = await read_snapshot(store, (await back_up(shop, store)).id)
    with monkeypatch.context() as patched:
        patched.delattr(_copying, "read_schemas")
        assert (await read_snapshot(store, (await back_up(shop, store)).id)).requests == first.requests
    await shop.admin.set_schema_settings("a-value", compatibility="FULL")
    last = await read_snapshot(store, (await back_up(shop, store)).id)
    assert last.requests["schema_settings"]["a-value"]["compatibility"] == "FULL"
