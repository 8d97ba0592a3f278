"""Single keys of a table at their leader: reads, waits, conditional writes and expiry (rules K1 to K6)."""

from __future__ import annotations

import asyncio
import json
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace

import pytest

import millpond
from millpond import ABSENT, Entry, VersionConflict, Write
from millpond._core.tables.keys.router import Router
from millpond._transport.connection.stream_pump import read_response
from millpond._transport.tables import keys as keys_transport
from millpond._transport.tables.keys import KEYS
from millpond.backup import back_up, opened, restore
from millpond.errors import (
    ClientClosed,
    DeserializationError,
    InvalidConfig,
    InvalidRecord,
    InvalidRequest,
    OperationTimeout,
    PartialDelivery,
    RecordTooLarge,
    TooManyKeys,
    UnknownTopic,
)
from millpond.v1 import keys_pb2
from millpond.wire.partitioner import partition_for
from millpond_broker.keys import stream
from millpond_broker.rpc import keys as rpc_keys
from tests.support.waiting import WAIT_SECONDS, until

pytestmark = pytest.mark.asyncio(loop_scope="session")

INDEXED = {"cleanup_policy": "compact", "key_index": "true"}


@pytest.fixture
def new_table(served_client, name):
    async def make(partitions=2, **config):
        await served_client.admin.create_topic(name, partitions=partitions, config=INDEXED | config)
        return served_client.table(name, lazy=True)

    return make


def waiting(served):
    return served.broker._features.keys.waiting


async def records(client, name):
    async with client.consumer(name, stop="end") as consumer:
        return [(record.key, record.value) async for record in consumer]


async def test_versions_never_come_again_and_survive_compaction(served_client, name, new_table):
    table = await new_table(1, delete_retention_ms=0)
    kept = await table.set(b"kept", b"v")
    old = await table.set(b"k", b"same")
    await table.delete(b"k")
    for _ in range(2):  # the second pass removes the tombstone
        await served_client.admin.compact_topic(name)
    assert await table.set(b"k", b"same", if_version=ABSENT) > old
    with pytest.raises(VersionConflict):
        await table.set(b"k", b"late", if_version=old)
    await table.set(b"kept", b"w", if_version=kept)


async def test_concurrent_calls_share_batches_and_each_has_its_own_outcome(served, new_table):
    table, keys = await new_table(), [b"%d" % number for number in range(3000)]
    await table.set_many(Write(key, b"old") for key in keys[::7])
    appends = served.broker.metrics.append_seconds.count
    outcomes = await asyncio.gather(
        *(table.set(key, key, if_version=ABSENT) for key in keys), return_exceptions=True
    )
    assert served.broker.metrics.append_seconds.count - appends < 100
    for number, (outcome, entry) in enumerate(zip(outcomes, await table.get_many(keys), strict=True)):
        assert entry == (Entry(keys[number], outcome) if number % 7 else outcome.current)


async def test_no_update_of_a_counter_is_lost(served_client, name, new_table):
    await new_table()
    table = served_client.table(
        name, lazy=True, key_serializer=str.encode, value_serializer=b"%d".__mod__, value_deserializer=int
    )
    counts = await asyncio.gather(*(table.update("n", lambda count: (count or 0) + 1) for _ in range(20)))
    assert sorted(counts) == list(range(1, 21))
    assert await table.update("n", lambda _: None) is None
    assert await table.get("n") is None


@pytest.mark.parametrize("lost", ["request", "response"])
async def test_a_write_whose_message_is_lost_learns_its_true_outcome(
    served_client, name, new_table, monkeypatch, lost
):
    """Rule K4. Compaction has removed the record by the time that the writer asks."""
    table = await new_table(1)
    await table.set(b"taken", b"other")
    router, late = served_client._keys._router, []
    if lost == "request":
        write = stream.KeySession.write
        monkeypatch.setattr(stream.KeySession, "write", lambda *asked: late.append(asked))
    else:
        monkeypatch.setattr(Router, "answered", lambda *told: late.append(told))
    writing = asyncio.ensure_future(
        table.set_many(Write(key, b"mine", ABSENT) for key in (b"a", b"taken", b"b"))
    )
    await until(lambda: late)
    monkeypatch.undo()
    if lost == "response":
        async with served_client.producer() as producer:
            await producer.send(name, b"newer", key=b"a")
        await served_client.admin.compact_topic(name)
    router.lost(1, millpond.errors.BrokerNotReady(reason="the stream broke"), 0.0)
    served_client._keys._send_soon()
    a, taken, b = await writing
    assert (type(a), taken.current.value) == (int, b"other")
    assert await table.get(b"b") == Entry(b"mine", b)
    if lost == "request":
        await table.delete(b"a")
        write(*late[0])
        assert await table.get(b"a") is None, "the first attempt arrives too late"


async def test_a_wait_ends_with_the_change_and_leaves_nothing_behind(served, new_table):
    table = await new_table()
    waits = [asyncio.ensure_future(table.wait(key, ABSENT)) for key in (b"k", b"k", b"other")]
    await until(lambda: waiting(served) == 3)
    version = await table.set(b"k", b"v")
    assert await asyncio.gather(*waits[:2]) == [Entry(b"v", version)] * 2
    assert await table.wait(b"k", ABSENT) == Entry(b"v", version), "it has changed already"
    waits[2].cancel()
    with pytest.raises(OperationTimeout) as late:
        await table.wait(b"k", version, timeout=0.05)
    assert late.value.outcome == "not_written"
    await until(lambda: not waiting(served))
    deleted = asyncio.ensure_future(table.wait(b"k", version))
    await table.delete(b"k")
    assert await deleted is None


async def test_waits_beyond_the_limit_take_no_memory_and_still_end(served, new_table, monkeypatch):
    monkeypatch.setattr(stream, "STREAM_WAITS_MAX", 2)
    table, keys = await new_table(), [b"%d" % number for number in range(6)]
    waits = asyncio.gather(*(table.wait(key, ABSENT) for key in keys))
    assert await table.get_many(keys) == [None] * 6
    assert waiting(served) == 2
    await table.set_many(Write(key, key) for key in keys)
    assert [entry.value for entry in await waits] == keys


async def test_an_expired_key_is_absent_and_compaction_removes_it(served_client, name, new_table):
    table = await new_table(1)
    stays = await table.set(b"stays", b"v", ttl=3600)
    assert abs((await table.get(b"stays")).expires_at - time.time() - 3600) < 600
    await table.set_many([Write(b"renewed", b"v", ttl=0.05), Write(b"renewed", b"w")])
    version = await table.set(b"k", b"secret", ttl=0.05)
    assert await table.wait(b"k", version) is None
    with pytest.raises(VersionConflict):
        await table.set(b"k", b"late", if_version=version)
    async with served_client.table(name) as loaded, served_client.producer() as producer:
        await producer.send(name, b"secret", key=b"unread", ttl=0.05)
        await loaded.catch_up()
        await until(lambda: sorted(loaded) == [b"renewed", b"stays"])
    await served_client.admin.compact_topic(name)
    assert b"secret" not in [value for _, value in await records(served_client, name)]
    assert (await table.get(b"stays")).version == stays


@pytest.mark.parametrize("commits", [True, False])
async def test_a_key_in_an_open_transaction_waits_for_its_end(
    served, served_client, name, new_table, commits
):
    table = await new_table(1)
    before = await table.set(b"k", b"before")
    async with (
        served_client.producer(transactional_id=name) as producer,
        producer.transaction() as transaction,
    ):
        await producer.send_many(name, [b"inside"] * 2, keys=[b"k", b"replaced"])
        after = await table.set(b"replaced", b"after")
        assert await table.get(b"replaced") == Entry(b"after", after)
        writing = asyncio.ensure_future(table.set_many([Write(b"k", b"mine", before)]))
        reading = asyncio.ensure_future(table.get(b"k"))
        await until(lambda: waiting(served) == 2)
        if not commits:
            await transaction.abort()
    (outcome,) = await writing
    assert isinstance(outcome, VersionConflict) == commits
    assert (await reading).value in ([b"inside"] if commits else [b"before", b"mine"])
    assert await table.get(b"replaced") == Entry(b"after", after)


async def test_an_index_is_built_while_a_large_transaction_is_open(served_client, name, new_table):
    table, keys = await new_table(1, keys_max=2000), [b"%d" % number for number in range(1500)]
    await table.set(b"other", b"outside")
    async with served_client.producer(transactional_id=name) as producer, producer.transaction():
        await producer.send_many(name, keys, keys=keys)
        for setting in ("false", "true"):  # as at a change of leader
            await served_client.admin.alter_topic(name, config={"key_index": setting})
        assert (await table.get(b"other")).value == b"outside"
    assert (await table.get(b"1")).value == b"1"


async def test_an_existing_topic_gets_an_index_and_can_give_it_up(served, served_client, name):
    await served_client.admin.create_topic(name, partitions=1)
    keys = [b"%d" % number for number in range(5000)]
    async with served_client.producer() as producer:
        await producer.send(name, b"without a key")
        await producer.send_many(name, keys, keys=keys)
        await producer.send(name, None, key=b"7")
    with pytest.raises(InvalidRequest, match="key_index=true"):
        await served_client.table(name, lazy=True)
    await served_client.admin.alter_topic(name, config=INDEXED | {"keys_max": 10})
    table = served_client.table(name, lazy=True)
    with pytest.raises(TooManyKeys):
        await table.get(b"8")
    await served_client.admin.alter_topic(name, config={"keys_max": 5000})
    assert await table.get_many([b"7", b"4999"]) == [None, Entry(b"4999", 5001)]
    wait = asyncio.ensure_future(table.wait(b"7", ABSENT))
    await until(lambda: waiting(served))
    await served_client.admin.alter_topic(name, config={"key_index": "false"})
    with pytest.raises(InvalidRequest):
        await wait


async def test_a_full_index_refuses_only_new_keys(served_client, name, new_table):
    table = await new_table(1, keys_max=2)
    with pytest.raises(PartialDelivery) as partial:
        await table.set_many(Write(key, b"v") for key in (b"a", b"b", b"c", b"a"))
    assert {at: type(error) for at, error in partial.value.failed.items()} == {2: TooManyKeys}
    async with served_client.producer() as producer:
        await producer.send(name, b"w", key=b"a")
        with pytest.raises(TooManyKeys):
            await producer.send(name, b"w", key=b"c")
    await table.delete(b"b")
    await table.set(b"c", b"v")


@pytest.mark.parametrize("key_hash", ["murmur3", "murmur2", "crc32"])
async def test_a_producers_record_is_found_or_refused(served_client, name, new_table, key_hash):
    table = await new_table(3, key_hash=key_hash, compression="gzip")
    async with served_client.producer() as producer:
        ack = await producer.send(name, b"v" * 1000, key=b"k")
        with pytest.raises(InvalidRecord, match=key_hash):
            await producer.send(name, b"stray", key=b"k", partition=(ack.partition + 1) % 3)
    assert await table.get(b"k") == Entry(b"v" * 1000, ack.offset + 1)
    await table.set(b"k", b"w" * 1000, if_version=ack.offset + 1)
    assert (await records(served_client, name))[-1] == (b"k", b"w" * 1000)


async def test_a_key_from_before_the_index_can_be_deleted_in_another_partition(served_client, name):
    await served_client.admin.create_topic(name, partitions=2)
    place = {"key": b"k", "partition": 1 - partition_for(b"k", 2)}
    async with served_client.producer() as producer:
        await producer.send(name, b"secret", **place)
        await served_client.admin.alter_topic(name, config=INDEXED)
        await served_client.table(name, lazy=True).get_many(
            b"%d" % number for number in range(20)
        )  # both are built
        await producer.send(name, None, **place)
        with pytest.raises(InvalidRecord):
            await producer.send(name, None, **place)
    await served_client.admin.compact_topic(name)
    assert b"secret" not in [value for _, value in await records(served_client, name)]


async def test_what_would_move_or_drop_keys_is_refused(served_client, name, new_table):
    table, admin = await new_table(), served_client.admin
    await table.set(b"k", b"v")
    for config in ({"cleanup_policy": "both"}, {"key_hash": "crc32"}, {"has_grown": "true"}):
        with pytest.raises(InvalidConfig):
            await admin.alter_topic(name, config=config)
    with pytest.raises(InvalidRequest, match="compacted"):
        await admin.alter_topic(name, partitions=3)
    with pytest.raises(InvalidRequest, match="key index"):
        await admin.trim_topic(name, before=1, partition=partition_for(b"k", 2))
    with pytest.raises(InvalidConfig, match="cleanup_policy"):
        await admin.create_topic(f"{name}-plain", config={"key_index": "true"})


async def test_a_schema_refuses_only_the_values_that_do_not_match(served_client, name, new_table):
    table = await new_table(1, schema="required")
    await served_client.admin.register_schema(f"{name}-value", {"type": "integer"})
    with pytest.raises(PartialDelivery) as partial:
        await table.set_many(
            [Write(b"a", b"1"), Write(b"b", b'"text"'), Write(b"c", b"3"), Write(b"a", None)]
        )
    assert {at: type(error) for at, error in partial.value.failed.items()} == {1: InvalidRecord}
    assert [entry and entry.value for entry in await table.get_many([b"a", b"b", b"c"])] == [None, None, b"3"]


async def test_bad_input_is_refused_before_anything_is_written(served_client, name, new_table):
    table = await new_table(record_bytes_max=100)
    for error, write in (
        (TypeError, Write("text", b"v")),
        (TypeError, (b"k", b"v")),
        (TypeError, Write(None, b"v")),
        (TypeError, Write(b"k", "text")),
        (TypeError, Write(b"k", b"v", if_version=True)),
        (ValueError, Write(b"k", b"v", if_version=-1)),
        (ValueError, Write(b"k", b"v", ttl=0)),
        (ValueError, Write(b"k", None, ttl=1)),
        (RecordTooLarge, Write(b"k", bytes(100))),
    ):
        with pytest.raises(error):
            await table.set_many([Write(b"good", b"v"), write])
    assert await records(served_client, name) == []
    await table.set(b"k", b"{")
    with pytest.raises(DeserializationError):
        await served_client.table(name, lazy=True, value_deserializer=json.loads).get(b"k")
    with pytest.raises(TypeError, match="on_change"):
        served_client.table(name, lazy=True, on_change=print)
    with pytest.raises(UnknownTopic):
        await served_client.table(f"{name}-none", lazy=True).get(b"k")


async def test_large_values_are_written_and_read_in_several_messages(new_table):
    table = await new_table()
    values = {b"%d" % number: bytes([number]) * 1_000_000 for number in range(40)}
    await table.set_many(Write(*pair) for pair in values.items())
    assert [entry.value for entry in await table.get_many(values)] == list(values.values())


async def test_writes_are_not_refused_for_the_size_of_their_neighbours(
    served, served_client, name, new_table
):
    table, keys = await new_table(1), [b"%050d" % number for number in range(100)]
    await table.get(b"k")
    topic_id = served_client.connection.view.topics[name].topic_id
    partition = served.broker._features.keys.find(topic_id, 0).partition
    limits = replace(partition.options.limits, batch_bytes_max=2048)
    partition.options = replace(partition.options, limits=limits)
    with pytest.raises(PartialDelivery) as partial:
        await table.set_many([Write(b"large", bytes(3000)), *(Write(key, key, ttl=0.05) for key in keys)])
    assert {at: type(error) for at, error in partial.value.failed.items()} == {0: RecordTooLarge}
    await until(lambda: not partition.keys.entries.count)
    batches = partition.read(0, 1 << 20, partition.log.log_end)
    assert max(each.batch.header.size_bytes for each in batches) <= limits.batch_bytes_max


async def test_a_write_is_not_answered_behind_all_values_of_a_long_read(new_table, monkeypatch):
    table, keys = await new_table(1), [b"%d" % number for number in range(20)]
    await table.set_many(Write(key, b"v") for key in keys)
    monkeypatch.setattr(stream, "_MESSAGE_COST_BYTES", 1)
    reading = asyncio.ensure_future(table.get_many(keys))
    writing = asyncio.ensure_future(table.set_many([Write(b"absent", b"v", if_version=1)]))
    ended = []
    for task in (reading, writing):
        task.add_done_callback(ended.append)
    await asyncio.gather(reading, writing)
    assert ended == [writing, reading]


async def test_waits_end_with_their_topic_and_with_their_client(served, served_client, name, new_table):
    table = await new_table()
    async with millpond.connect(served.address) as other:
        closed = asyncio.ensure_future(other.table(name, lazy=True).wait(b"k", ABSENT))
        deleted = asyncio.ensure_future(table.wait(b"k", ABSENT))
        await until(lambda: waiting(served) == 2)
    with pytest.raises(ClientClosed):
        await closed
    await served_client.admin.delete_topic(name)
    with pytest.raises(UnknownTopic):
        await deleted
    await until(lambda: not waiting(served))


async def test_threads_of_a_synchronous_client_take_a_lock_in_turns(millpond_cluster, name):
    def run():
        with millpond_cluster.sync_client() as client, ThreadPoolExecutor(4) as threads:
            client.admin.create_topic(name, partitions=1, config=INDEXED)
            table, turns = client.table(name, lazy=True), []

            def work(number):
                while True:
                    try:
                        version = table.set(b"lock", b"%d" % number, if_version=ABSENT, ttl=600)
                        break
                    except VersionConflict as held:
                        table.wait(b"lock", held.current.version)
                turns.append((table.get(b"lock").value, table.update(b"n", lambda old: (old or b"") + b".")))
                table.delete(b"lock", if_version=version)

            list(threads.map(work, range(8)))
            return turns

    holders, dots = zip(*await asyncio.to_thread(run), strict=True)
    assert (len(set(holders)), [len(each) for each in dots]) == (8, list(range(1, 9)))


async def test_a_restored_topic_has_its_keys_with_their_versions_and_expiry(
    served_client, name, new_table, tmp_path
):
    table = await new_table()
    await table.set_many(
        [Write(b"a", b"old"), Write(b"a", b"new", ttl=3600), Write(b"b", b"v"), Write(b"b", None)]
    )
    before = await table.get_many([b"a", b"b"])
    async with opened(str(tmp_path), is_new=True) as store:
        await back_up(served_client, store, topics=[name])
        await served_client.admin.delete_topic(name)
        await restore(served_client, store, topics=[name])
    assert await table.get_many([b"a", b"b"]) == before
    assert await table.set(b"a", b"newer", if_version=before[0].version) > before[0].version


@pytest.mark.parametrize(
    "request_",
    [
        {"reads": [{}]},
        {"reads": [{"reads": [{}] * 2001}]},
        {"reads": [{"reads": [{}] * 2, "first_id": 2**64 - 1}]},
        {"writes": [{}]},
        {"writes": [{"lost": 1001}]},
        {"writes": [{"lost": 1, "writes": [{}]}]},
        {"writes": [{"lost": 1, "round": 2**21}]},
        {"writes": [{"lost": 1, "writer_id": 2**62}]},
        {"writes": [{"writes": [{"ttl_ms": 2**63}]}]},
    ],
)
async def test_a_message_beyond_the_limits_ends_its_stream(served_client, request_):
    link = served_client.connection.link(1)
    call = link.stream(KEYS, "Use")
    await call.write(keys_pb2.KeyRequest(**request_))
    with pytest.raises(InvalidRequest):
        await read_response(call, link, "Use", 30)


async def test_a_silent_broker_gets_a_new_stream(served, served_client, new_table, monkeypatch):
    monkeypatch.setattr(keys_transport, "PING_SECONDS", 0.05)
    table, deaf, take = await new_table(), [], rpc_keys._take

    def ignore_the_first(session, *rest):
        deaf[:] = deaf or [session]
        return None if session in deaf else take(session, *rest)

    monkeypatch.setattr(rpc_keys, "_take", ignore_the_first)
    writing = asyncio.ensure_future(table.set(b"k", b"v", if_version=ABSENT))
    await until(lambda: deaf and deaf[0] not in served.broker._streams)
    monkeypatch.undo()
    assert await writing == (await table.get(b"k")).version


async def test_a_scheduled_key_without_room_waits_and_holds_up_no_other(served_client, name):
    config = {"cleanup_policy": "compact", "key_index": "true", "keys_max": 1}
    await served_client.admin.create_topic(name, partitions=1, config=config)
    table = served_client.table(name, lazy=True)
    version = await table.set(b"a", b"1")
    async with served_client.producer() as producer:
        await asyncio.gather(*(producer.schedule(name, b"2", key=key, delay=0.1) for key in (b"new", b"a")))
        entry = await table.wait(b"a", version, timeout=WAIT_SECONDS)
        assert entry.value == b"2"
        await producer.schedule(name, None, key=b"a", delay=0.1)
    assert (await table.wait(b"new", 0, timeout=WAIT_SECONDS)).value == b"2"


async def test_updates_of_a_client_take_turns_through_any_of_its_tables(new_table, served_client, name):
    await new_table()
    seen = []

    def longer(value):
        seen.append(len(value or b""))
        return (value or b"") + b"."

    await asyncio.gather(*(served_client.table(name, lazy=True).update(b"key", longer) for _ in range(40)))
    assert seen == list(range(40))


async def test_an_update_that_gets_no_turn_writes_nothing_and_holds_up_nobody(new_table, served_client, name):
    table = await new_table()
    async with table._streams.turn(name, b"key", served_client.connection.deadline(None)):
        assert await table.update(b"other", lambda _: b"free") == b"free"
        with pytest.raises(OperationTimeout, match="earlier updates") as late:
            await table.update(b"key", lambda _: b"late", timeout=0.01)
    assert late.value.outcome.name == "NOT_WRITTEN"
    with pytest.raises(ZeroDivisionError):
        await table.update(b"key", lambda _: 1 / 0)
    assert await table.update(b"key", lambda old: old or b"first") == b"first"


@dataclass
class Account:
    balance: int


async def test_a_set_after_a_lookup_keeps_the_fields_that_the_model_lacks(served_client, name, new_table):
    plain = await new_table()
    table = served_client.table(name, lazy=True, value_serializer=Account, value_deserializer=Account)
    for key in (b"read", b"unread"):
        await plain.set(key, b'{"balance":1,"tier":"gold"}')
    await table.get(b"read")
    await plain.set(b"read", b'{"balance":1,"tier":"platinum"}')
    await table.set_many([Write(key, Account(2)) for key in (b"read", b"unread")])
    stored = [json.loads(entry.value) for entry in await plain.get_many([b"read", b"unread"])]
    assert stored == [{"balance": 2, "tier": "platinum"}, {"balance": 2}]


async def test_a_transaction_cannot_change_a_value_that_its_repeat_would_change_again(
    served_client, name, new_table
):
    table = await new_table()
    await table.set(b"total", b"1")
    async with served_client.producer(transactional_id=name) as producer, producer.transaction():
        with pytest.raises(InvalidRequest):
            await table.update(b"total", lambda total: total + b"0")
        read = await table.get(b"total")
        for version in (None, read.version):
            with pytest.raises(InvalidRequest):
                await table.set(b"total", read.value + b"0", if_version=version)
        assert await table.get(b"total") == read
        await served_client.table(name, lazy=True, immediate=True).update(b"total", lambda it: it + b"0")
    assert await table.update(b"total", lambda total: total + b"0") == b"100"


async def test_a_transaction_may_fill_a_cache_and_take_a_lock(served_client, name, new_table):
    table = await new_table()
    other = await table.set(b"lock", b"other")
    async with served_client.producer(transactional_id=name) as producer, producer.transaction():
        assert await table.get(b"cached") is None
        await table.set(b"cached", b"value")
        with pytest.raises(VersionConflict):
            await table.set(b"lock", b"mine", if_version=ABSENT)
        await table.delete(b"lock", if_version=other)
        taken = await table.set(b"lock", b"mine", if_version=ABSENT)
        renewed = await table.set(b"lock", b"mine", if_version=taken)
    assert await table.get(b"lock") == Entry(b"mine", renewed)


async def test_a_synchronous_transaction_cannot_change_a_value_either(millpond_cluster, name):
    def work():
        with millpond_cluster.sync_client() as client, client.producer(transactional_id=name) as producer:
            client.admin.create_topic(name, config=INDEXED)
            table = client.table(name, lazy=True)
            table.set(b"total", b"1")
            with producer.transaction():
                with pytest.raises(InvalidRequest):
                    table.update(b"total", lambda total: total + b"0")
                read = table.get(b"total")
                with pytest.raises(InvalidRequest):
                    table.set(b"total", read.value + b"0")
            return table.get(b"total").value

    assert await asyncio.to_thread(work) == b"1"
