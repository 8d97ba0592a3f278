"""Batches and whole topics in Polars, DuckDB and pyarrow."""

from __future__ import annotations

import random
import tracemalloc
from contextlib import suppress

import pytest

import millpond.sync
from millpond import Headers, TopicPartition, embedded
from millpond._core.consumer.cursor import Cursor
from millpond._core.consumer.fetch_buffer import FetchedBatch
from millpond._core.consumer.record_batch import Reading, RecordBatch, decode_fetched
from millpond.errors import InvalidConfig
from millpond.wire.records.batch import Batch, decode_batch, encode_batch
from millpond.wire.records.compacted import rewritten
from millpond.wire.records.compression import Codec

duckdb = pytest.importorskip("duckdb", reason="DuckDB is not installed")
polars = pytest.importorskip("polars", reason="Polars is not installed")
pyarrow = pytest.importorskip("pyarrow", reason="pyarrow is not installed")

VALUES = [b"a", None, b"", b"\xff" * 300, b"e", None, b"g", b"h", b"i"]
KEYS = [None, b"k", b"", *[b"key"] * 5, None]
HEADERS = [Headers([("größe", b"1"), ("größe", b"")] if number % 3 else []) for number in range(9)]
FULL = encode_batch(VALUES, range(1000, 1009), keys=KEYS, headers=HEADERS)


def opened(batch, start=0, stop=None, *, is_lazy=True):
    cursor = Cursor(TopicPartition("t", 3), b"id", start, start, False, stop)
    item = FetchedBatch(cursor, 0, 1, batch, start, stop)
    return decode_fetched(item, Reading(), "packed" if is_lazy else "columns")


def rows_of(records):
    return [
        {
            "topic": each.topic,
            "partition": each.partition,
            "offset": each.offset,
            "timestamp": each.datetime,
            "key": each.key,
            "value": each.value,
            "headers": [{"name": name, "value": value} for name, value in each.headers.multi_items()],
        }
        for each in records
    ]


def assert_all_read(source, records):
    table = pyarrow.table(source)
    table.validate(full=True)
    assert table.to_pylist() == rows_of(records)
    assert polars.DataFrame(source).to_dicts() == rows_of(records)
    with duckdb.connect() as database:
        found = database.sql('select "offset", epoch_ms(timestamp), key, value from source').fetchall()
    assert found == [(each.offset, each.timestamp, each.key, each.value) for each in records]


def compacted():
    whole = decode_batch(FULL)
    return rewritten(FULL.header, type(whole)(*(column[1::3] for column in whole)), Codec.NONE)


@pytest.mark.parametrize(("start", "stop"), [(0, None), (2, 8)])
@pytest.mark.parametrize(
    "batch",
    [FULL, encode_batch([b"v"] * 9, 5), encode_batch(VALUES, 5, codec=Codec.ZSTD), compacted()],
    ids=["every column", "values only", "compressed", "compacted"],
)
def test_a_frame_has_what_the_records_have(batch, start, stop):
    records = opened(batch, start, stop, is_lazy=False).records()
    assert_all_read(opened(batch, start, stop), records)
    assert opened(batch, start, stop).records() == records
    assert pyarrow.record_batch(opened(batch, start, stop)).num_rows == len(records)


def test_a_damaged_body_is_refused_at_once_exactly_if_decoding_refuses_it():
    chance = random.Random(1)
    for _ in range(500):
        data = bytearray(FULL.data)
        data[chance.randrange(len(data) - 600, len(data))] ^= 1 << chance.randrange(8)
        lazy, eager = (opened(Batch(FULL.header, bytes(data)), is_lazy=each) for each in (True, False))
        assert isinstance(lazy, RecordBatch) == isinstance(eager, RecordBatch)
        if isinstance(lazy, RecordBatch):
            assert lazy.records() == eager.records()


def test_no_object_is_kept_for_each_record():
    batch = encode_batch([b"value"] * 10_000, range(10_000), keys=[b"key"] * 10_000)
    pyarrow.record_batch(opened(FULL))  # imports
    tracemalloc.start()
    try:
        part = opened(batch)
        columns = pyarrow.record_batch(part)
        objects = len(tracemalloc.take_snapshot().traces)
    finally:
        tracemalloc.stop()
    assert columns.num_rows == len(part) == 10_000
    assert objects < 1000


async def test_a_topic_is_read_whole_without_what_was_aborted(client, name, millpond_cluster):
    await client.admin.create_topic(name, partitions=2)
    async with client.consumer(name, stop="end") as consumer:
        assert_all_read(await consumer.read_all(), [])
    async with client.producer(transactional_id=name) as producer:
        for value in (b"kept", b"aborted", b"kept"):
            with suppress(KeyError):
                async with producer.transaction():
                    for partition in (0, 1):
                        await producer.send(name, value, partition=partition, headers={"h": b"1"})
                    if value == b"aborted":
                        raise KeyError
    async with client.consumer(name, stop="end", partitions=[1]) as consumer:
        records = [record async for record in consumer]
    async with client.consumer(name, stop="end", partitions=[1]) as consumer:
        assert_all_read(await consumer.read_all(), records)
    with (
        millpond.sync.connect(millpond_cluster.bootstrap) as other,
        other.consumer(name, stop="end") as whole,
    ):
        assert polars.DataFrame(whole.read_all())["value"].to_list() == [b"kept"] * 4


async def test_what_cannot_be_a_frame_is_refused(client, name):
    await client.admin.create_topic(name, partitions=1)
    async with client.producer() as producer:
        await producer.send(name, b"1")
    for options in ({}, {"stop": "end", "group": name}, {"stop": "end", "value_deserializer": int}):
        with pytest.raises(InvalidConfig, match="read_all"):
            await client.consumer(name, **options).read_all()
    async with client.consumer(name, value_deserializer=int) as consumer:
        with pytest.raises(TypeError, match="without deserializers"):
            pyarrow.record_batch(await anext(consumer.batches()))


def test_an_embedded_queue_is_read_whole_or_up_to_a_stop(tmp_path):
    with embedded.open(tmp_path, partitions=2) as queue:
        assert len(queue.read_all()) == 0
        for _ in range(2):
            queue.produce_many(zip(KEYS, VALUES, strict=True))
        records = sorted(queue.consume("g", stop="end"), key=lambda each: (each.partition, each.offset))
        assert len(records) == 2 * len(VALUES)
        assert_all_read(queue.read_all(), records)
        assert pyarrow.table(queue.read_all())["value"].num_chunks == 2, "small batches are joined"
        assert_all_read(queue.read_all(stop=3), [each for each in records if each.offset < 3])
        last = max(each.datetime for each in records)
        assert_all_read(queue.read_all(stop=last), [each for each in records if each.datetime < last])


def test_an_interrupt_at_the_end_of_read_all_loses_nothing(millpond_cluster, name, monkeypatch):
    with millpond.sync.connect(millpond_cluster.bootstrap) as client:
        client.admin.create_topic(name, partitions=1)
        with client.producer() as producer:
            producer.send_many(name, [b"v"] * 3)
        with client.consumer(name, stop="end") as consumer:
            run = type(consumer._thread).run

            def interrupted(*args):
                run(*args)
                raise KeyboardInterrupt

            with monkeypatch.context() as patch:
                patch.setattr(type(consumer._thread), "run", interrupted)
                with pytest.raises(KeyboardInterrupt):
                    consumer.read_all()
            assert [len(consumer.read_all()) for _ in range(2)] == [3, 0]
