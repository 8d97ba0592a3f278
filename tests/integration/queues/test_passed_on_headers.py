"""A record that gets the headers of a consumed one does not get its expiry and its reply address."""

from __future__ import annotations

import pytest

from millpond import embedded

KEPT = {"kind": b"mail", "millpond-dead-reason": b"none"}
GIVEN = {**KEPT, "millpond-reply-to": b"replies/0"}


@pytest.mark.parametrize("in_batches", [False, True])
async def test_a_consumers_record_passes_them_on_only_on_purpose(client, name, in_batches):
    await client.admin.create_topic(name, partitions=1)
    async with client.producer() as producer:
        await producer.send(name, b"first", headers=GIVEN, ttl=60)
        async with client.consumer(name, stop="end") as consumer:
            if in_batches:
                (first,) = [batch.headers[0] async for batch in consumer.batches()]
            else:
                (first,) = [record.headers async for record in consumer]
        for headers in first, dict(first):
            await producer.send(name, b"next", headers=headers)
    async with client.consumer(name, stop="end") as consumer:
        assert [record.headers async for record in consumer] == [first, KEPT, first]
    assert set(map(type, first.values())) == {bytes}
    assert first.keys() == {*GIVEN, "millpond-expires"}


def test_nor_does_a_record_of_an_embedded_queue(tmp_path):
    with embedded.open(tmp_path / "queue", partitions=1) as queue:
        queue.produce(None, b"first", headers=GIVEN, ttl=60)
        (first,) = queue.consume("first", stop="end")
        queue.produce(None, b"next", headers=first.headers)
        assert [record.headers for record in queue.consume("second", stop="end")] == [first.headers, KEPT]
