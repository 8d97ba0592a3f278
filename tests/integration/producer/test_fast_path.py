"""Records are appended to a hot batch without most checks. What still has to hold."""

from __future__ import annotations

import asyncio
import os
import time
from contextlib import suppress
from itertools import product

import pytest

import millpond
from millpond._transport.producer.pipeline import YIELD_SECONDS
from millpond.errors import ClientClosed, ForkedClient, InvalidRequest
from tests.integration.producer.reading import records_of


async def heat(producer: millpond.Producer, topic: str) -> None:
    await producer.enqueue(topic, b"first")
    producer.send_nowait(topic, b"second")  # `enqueue` may have let the tick end
    assert producer.topic(topic).hot is not None


async def test_each_record_gets_its_own_offset_and_what_else_it_was_given(client, topic) -> None:
    options = [{}, {}, {"key": b"k"}, {}, {"headers": {"h": b"1"}}, {}, {"partition": 2}, {}, {"ttl": 60}, {}]
    async with client.producer(batch_bytes=1024) as producer:
        sent = [
            (b"%d" % number, given, await producer.enqueue(topic, b"%d" % number, **given))
            for number, given in enumerate(options * 5 + [{}] * 5000)
        ]
    there = {(record.partition, record.offset): record for record in await records_of(client, topic)}
    assert len(there) == len(sent)
    for value, given, delivery in sent:
        ack = await delivery
        record = there[ack.partition, ack.offset]
        assert (record.value, record.key) == (value, given.get("key"))
        assert bool(record.headers) == ("headers" in given or "ttl" in given)
        assert record.partition == given.get("partition", record.partition)


@pytest.mark.parametrize("key", [None, b"k"])
async def test_other_tasks_run_while_a_slow_program_enqueues(client, topic, key) -> None:
    async with client.producer() as producer:
        await heat(producer, topic)
        other = asyncio.create_task(asyncio.sleep(0))
        for _ in range(3):
            time.sleep(YIELD_SECONDS)  # noqa: ASYNC251 - the program's own work
            await producer.enqueue(topic, b"x", key=key)
        assert other.done()


async def test_records_without_a_key_go_to_each_partition_in_turn(client, topic) -> None:
    async with client.producer() as producer:
        partitions = [(await producer.send(topic, b"x")).partition for _ in range(30)]
    assert partitions == [(partitions[0] + number) % 3 for number in range(30)]


async def test_text_is_refused(client, topic) -> None:
    async with client.producer() as producer:
        await heat(producer, topic)
        with pytest.raises(TypeError, match="must be bytes"):
            await producer.enqueue(topic, "text")


async def test_a_closed_producer_takes_nothing(client, topic) -> None:
    async with client.producer() as producer:
        await heat(producer, topic)
    with pytest.raises(ClientClosed):
        await producer.enqueue(topic, b"late")


@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
async def test_a_forked_process_takes_nothing(client, topic) -> None:
    async with client.producer() as producer:
        await heat(producer, topic)
        bound = producer.topic(topic)
        for key in None, None, b"k", b"k":
            bound.send_nowait(b"of the parent", key=key)
        if (child := os.fork()) == 0:
            status = 1
            try:
                for target, names in (bound, ()), (producer, (topic,)):
                    for send, key in product((target.send_nowait, target.enqueue, target.send), (None, b"k")):
                        with pytest.raises(ForkedClient):
                            send(*names, b"of the child", key=key).send(None)  # without the parent's loop
                    with pytest.raises(ForkedClient):
                        target.send_many(*names, [b"of the child"]).send(None)
                status = 0
            finally:
                os._exit(status)
        assert await asyncio.to_thread(os.waitpid, child, 0) == (child, 0)


@pytest.mark.parametrize("is_aborted", [False, True])
async def test_nothing_is_taken_after_a_transaction(client, topic, is_aborted) -> None:
    async with client.producer(transactional_id=topic) as producer:
        with suppress(ZeroDivisionError):
            async with producer.transaction():
                await heat(producer, topic)
                if is_aborted:
                    raise ZeroDivisionError
        with pytest.raises(InvalidRequest, match="writes in transactions"):
            await producer.enqueue(topic, b"late")
