"""In a group, a new loop begins with the record that the last one has not finished."""

from contextlib import suppress
from itertools import islice
from typing import Literal

import pytest

from millpond.errors import DeserializationError

VALUES = [b"1", b"2", b"3", b"4"]


@pytest.fixture
def orders(sync_client, millpond_topic):
    sync_client.admin.create_topic(millpond_topic, partitions=1)
    with sync_client.producer() as producer:
        for value in VALUES:
            producer.send(millpond_topic, value)
    return millpond_topic


@pytest.mark.parametrize("commit", ["auto", "manual"])
@pytest.mark.parametrize("is_batched", [False, True])
@pytest.mark.parametrize("is_async", [False, True])
async def test_a_loop_after_an_exception_gets_the_record_again(
    client, sync_client, orders, *, is_async, is_batched, commit
):
    stored, outages = [], [OSError()]

    def store(item):
        values = list(item.values) if is_batched else [item.value]
        if b"3" in values and outages:
            raise outages.pop()
        stored.extend(values)

    options = {"group": orders, "stop": "end", "commit": commit}
    if is_async:
        async with client.consumer(orders, **options) as consumer:
            for _ in range(2):
                with suppress(OSError):
                    async for item in consumer.batches() if is_batched else consumer:
                        store(item)
    else:
        with sync_client.consumer(orders, **options) as consumer:
            for _ in range(2):
                with suppress(OSError):
                    for item in consumer.batches() if is_batched else consumer:
                        store(item)
    assert (stored, outages) == (VALUES, [])


@pytest.mark.parametrize("commit", ["auto", "manual"])
@pytest.mark.parametrize("how", ["commit", "commit the record", "one iterator", "poll"])
def test_a_finished_record_is_not_repeated(sync_client, orders, how, commit):
    with sync_client.consumer(orders, group=orders, stop="end", commit=commit) as consumer:
        records = iter(consumer) if how == "one iterator" else consumer
        (first,) = consumer.poll(1, timeout=30) if how == "poll" else islice(records, 1)
        if how.startswith("commit"):
            consumer.commit(None if how == "commit" else first)
        assert [record.value for record in records] == VALUES[1:]


def offsets_by(how, consumer):
    if how == "loop":
        yield from (record.offset for record in consumer)
    elif how == "batches":
        yield from (offset for batch in consumer.batches() for offset in batch.offsets)
    while how == "poll" and not consumer.finished:
        yield from (record.offset for record in consumer.poll())


def without_two(data):
    return 6 // (int(data) - 2)


@pytest.mark.parametrize("deserializer", [without_two, Literal[1, 3, 4]], ids=["function", "type"])
@pytest.mark.parametrize("how", ["loop", "batches", "poll"])
def test_a_bad_record_raises_again_until_it_is_skipped(sync_client, orders, how, deserializer):
    seen = []
    with sync_client.consumer(orders, group=orders, stop="end", value_deserializer=deserializer) as consumer:
        for _ in range(3):
            with pytest.raises(DeserializationError) as raised:
                seen.extend(offsets_by(how, consumer))
            assert raised.value.record.offset == 1
            consumer.commit()
        (found,) = sync_client.admin.describe_group(orders).offsets
        assert (seen, found.committed, found.failure.offset) == ([0], 1, 1)
        sync_client.admin.skip_record(orders, orders, partition=0, offset=1)
        seen.extend(offsets_by(how, consumer))
    assert seen == [0, 2, 3]


async def test_a_bad_record_raises_again_with_asyncio(client, orders):
    seen = []
    async with client.consumer(orders, group=orders, stop="end", value_deserializer=without_two) as consumer:
        for _ in range(3):
            with pytest.raises(DeserializationError):  # noqa: PT012 - the loop raises
                async for record in consumer:
                    seen += [record.offset]
        await consumer.seek(orders, 0, offset=2)
        seen += [record.offset async for record in consumer]
    assert seen == [0, 2, 3]
