"""Workers that poll or iterate, on whole simulated brokers: batch sizes, and invalid messages."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

from millpond.errors import InvalidConfig, MillpondError
from tests.sim.cluster.script import play


def on_one_broker(scenario, values=()):
    async def prepared(_world, client):
        await client.admin.create_topic("jobs", partitions=1)
        async with client.producer() as producer:
            if values:
                await producer.send_many("jobs", values)
            await scenario(client, producer)

    play(prepared, brokers=1, voters=1)


async def dead_letters(client):
    await asyncio.sleep(2)
    described = await client.admin.describe_queue("jobs", "g")
    assert described.ready + described.leased + described.waiting == 0
    letters = await client.admin.peek("jobs", "g", state="dead")
    assert all(letter.reason.startswith("DeserializationError") for letter in letters)
    return [letter.record.value for letter in letters]


async def ack(_client, message):
    await message.ack()


async def leave_block(_client, message):
    async with message:
        pass


async def fail_in_block(_client, message):
    with suppress(TypeError), message:
        _ = message.value + 1


async def commit_after_an_abort(client, message):
    async with client.producer(transactional_id="t") as producer:
        with suppress(ZeroDivisionError):
            async with producer.transaction() as transaction:
                transaction.ack(message)
                raise ZeroDivisionError
        assert message.outcome is None
        async with producer.transaction() as transaction:
            transaction.ack(message)


@pytest.mark.parametrize("settle", [ack, leave_block, fail_in_block, commit_after_an_abort])
def test_an_invalid_message_is_dead_lettered_if_its_error_was_not_checked(settle):
    async def scenario(client, _producer):
        async with client.worker(
            "jobs", group="g", value_deserializer=int, on_bad_record="deliver", stop="end"
        ) as worker:
            async for message in worker:
                await settle(client, message)
        assert await dead_letters(client) == [b"two"]

    on_one_broker(scenario, [b"1", b"two", b"3"])


@pytest.mark.parametrize("settle", [ack, leave_block, commit_after_an_abort])
def test_a_program_that_checks_the_error_can_acknowledge_an_invalid_message(settle):
    async def scenario(client, _producer):
        async with client.worker(
            "jobs", group="g", value_deserializer=int, on_bad_record="deliver"
        ) as worker:
            (message,) = await worker.poll(timeout=10)
            assert message.error is not None
            await settle(client, message)
        assert await dead_letters(client) == []

    on_one_broker(scenario, [b"two"])


def test_invalid_messages_can_be_withheld():
    async def scenario(client, _producer):
        with pytest.raises(InvalidConfig):
            client.worker("jobs", group="g", on_bad_record="raise")
        async with client.worker("jobs", group="g", value_deserializer=int, on_bad_record="reject") as worker:
            messages = [await anext(worker), *await worker.poll(min_records=2, timeout=10)]
            assert [message.value for message in messages] == [1, 2, 3]
            for message in messages:
                message.ack()
        assert await dead_letters(client) == [b"a", b"b"]

    on_one_broker(scenario, [b"a", b"1", b"2", b"b", b"3"])


@pytest.mark.parametrize("on_bad_record", ["deliver", "reject"])
def test_an_invalid_request_gets_an_error_and_is_dead_lettered(on_bad_record):
    async def handler(_message):
        return b"never"

    async def scenario(client, producer):
        async with client.worker(
            "jobs", group="g", value_deserializer=int, on_bad_record=on_bad_record
        ) as it:
            running = asyncio.create_task(it.run(handler))
            with pytest.raises(MillpondError, match="DeserializationError"):
                await producer.request("jobs", b"two", timeout=20)
        await running
        assert await dead_letters(client) == [b"two"]

    on_one_broker(scenario)


@pytest.mark.parametrize("options", [{}, {"order": "key"}, {"fair": "key"}])
@pytest.mark.parametrize("partitions", [[0], [0, 1, 2]])
def test_batches_are_full_while_there_is_a_backlog(options, partitions):
    async def scenario(_world, client):
        await client.admin.create_topic("jobs", partitions=3)
        async with client.producer() as producer:
            for number in range(900):
                partition = partitions[number % len(partitions)]
                await producer.enqueue("jobs", b"v", key=b"%d" % number, partition=partition)
        sizes = []
        async with client.worker("jobs", group="g", **options) as worker:
            (await anext(worker)).ack()  # the streams are open now
            for _ in range(12):
                messages = await worker.poll(50, timeout=10)
                sizes.append(len(messages))
                await asyncio.sleep(0.5)
                for message in messages:
                    message.ack()
        assert sizes == [50] * 12

    play(scenario)


def test_polls_do_not_wait_for_messages_that_cannot_come():
    """Without a backlog, and behind a single key, most polls return without waiting for a full batch."""

    async def scenario(client, producer):
        clock = asyncio.get_running_loop().time
        async with client.worker("jobs", group="g", order="strict") as worker:
            began = clock()
            for _ in range(1000):
                (message,) = await worker.poll(timeout=10)
                message.ack()
            for _ in range(100):
                await producer.send("jobs", b"live")
                (message,) = await worker.poll(timeout=10)
                message.ack()
            assert clock() - began < 5, "in virtual time; a wait in each poll would take 110 s"

    on_one_broker(scenario, [b"backlog"] * 1000)


def test_a_poll_waits_for_min_records_and_loses_none_if_it_is_cancelled():
    async def scenario(client, producer):
        async with client.worker("jobs", group="g") as worker:
            for arguments in (
                {"min_records": 0},
                {"min_records": 1.5},
                {"min_records": 3, "max_messages": 2},
            ):
                with pytest.raises(ValueError, match="min_records"):
                    await worker.poll(**arguments)
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(worker.poll(min_records=150, timeout=60), 5)
            polling = asyncio.create_task(worker.poll(min_records=150, timeout=60))
            await asyncio.sleep(5)
            await producer.send_many("jobs", [b"late"] * 145)
            assert [message.attempt for message in await polling] == [1] * 150
            assert len(await worker.poll(min_records=50, timeout=5)) == 5

    on_one_broker(scenario, [b"early"] * 10)
