"""In a group with automatic commits, a new loop begins with the record that the last one has not finished."""

from contextlib import suppress
from itertools import islice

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


@pytest.mark.parametrize("is_batched", [False, True])
@pytest.mark.parametrize("is_async", [False, True])
async def test_a_loop_after_an_exception_gets_the_record_again(
    client, sync_client, orders, is_async, is_batched
):
    stored, outages = [], [OSError()]

    def store(item):
        values = list(item.values) if is_batched else [item.value]
        if b"3" in values and outages:
            raise outages.pop()
        stored.extend(values)

    options = {"group": orders, "stop": "end"}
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


@pytest.mark.parametrize("how", ["commit", "commit the record", "one iterator", "poll"])
def test_a_finished_record_is_not_repeated(sync_client, orders, how):
    with sync_client.consumer(orders, group=orders, stop="end") as consumer:
        records = iter(consumer) if how == "one iterator" else consumer
        (first,) = consumer.poll(1, timeout=30) if how == "poll" else islice(records, 1)
        if how.startswith("commit"):
            consumer.commit(None if how == "commit" else first)
        assert [record.value for record in records] == VALUES[1:]


@pytest.mark.parametrize("is_async", [False, True])
async def test_a_loop_after_a_deserialization_error_goes_on_behind_it(client, sync_client, orders, is_async):
    seen = []
    options = {"group": orders, "stop": "end", "value_deserializer": lambda data: 6 // (int(data) - 2)}
    if is_async:
        async with client.consumer(orders, **options) as consumer:
            for _ in range(2):
                with suppress(DeserializationError):
                    async for record in consumer:
                        seen += [record.offset]
    else:
        with sync_client.consumer(orders, **options) as consumer:
            for _ in range(2):
                with suppress(DeserializationError):
                    for record in consumer:
                        seen += [record.offset]
    assert seen == [0, 2, 3]
