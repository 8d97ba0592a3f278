"""Finding and changing one message of a queue by its key, on a real broker."""

from __future__ import annotations

from functools import partial

import pytest

from millpond.errors import InvalidConfig, UnknownTopic
from tests.support.waiting import until


async def send(client, name, *keys, **options):
    async with client.producer() as producer:
        for key in keys:
            await producer.send(name, b"for " + key, key=key, **options)


async def take(worker):
    (message,) = await until(lambda: worker.poll(1))
    return message


async def test_a_message_is_found_in_each_of_its_states(client, name):
    find = partial(client.admin.find_message, name, name, key=b"job")
    await client.admin.create_topic(name, partitions=3)
    assert await find() is None
    await send(client, name, b"job", priority="low", headers={"kind": b"mail"})
    found = await find()
    assert (found.state, found.record.value, found.record.headers["kind"]) == ("ready", b"for job", b"mail")
    assert await client.admin.list_queues(name) == [], "asking creates no queue"
    async with client.worker(name, group=name) as worker:
        message = await take(worker)
        found = await find()
        assert (found.state, found.id, found.has_begun) == ("leased", message.id, True)
        assert found.worker == (await client.admin.describe_queue(name, name)).members[0].id
        await message.nack(delay=0, reason="first")
        await (await take(worker)).reject("no address")
        found = await find()
        assert (found.state, found.id, found.attempts, found.reason) == ("dead", message.id, 2, "no address")
        assert await client.admin.redrive(name, name, key=b"job") == 1
        assert (await find()).state in ("ready", "leased")
        assert await client.admin.redrive(name, name, key=b"job") == 0
        again = await take(worker)
        assert (again.id, again.is_redriven, message.is_redriven) == (message.id, True, False)
        await again.ack()
        assert (await find()).state == "settled"
        await send(client, name, b"job")
        await (await take(worker)).nack(delay=3600, reason="refused")
        found = await find()
        assert (found.state, found.attempts, found.reason) == ("waiting", 1, "refused")
        assert found.due > found.record.timestamp + 3_000_000


async def test_the_dead_letter_of_another_group_is_not_taken_for_this_groups(client, name):
    await client.admin.create_topic(name, partitions=1)
    await send(client, name, b"job")
    async with client.worker(name, group=name) as first, client.worker(name, group=f"{name}2") as second:
        await (await take(first)).ack()
        await (await take(second)).reject("no")
    await until(lambda: client.admin.peek(name, f"{name}2", state="dead"))
    found = [await client.admin.find_message(name, group, key=b"job") for group in (name, f"{name}2")]
    assert [each.state for each in found] == ["settled", "dead"]


async def test_a_message_of_an_aborted_transaction_is_not_found(client, name):
    await client.admin.create_topic(name, partitions=1)
    async with client.producer(transactional_id=name) as producer:
        with pytest.raises(ZeroDivisionError):  # noqa: PT012 - the block has to write first
            async with producer.transaction():
                await producer.send(name, b"v", key=b"job")
                raise ZeroDivisionError

    async def is_gone():
        return await client.admin.find_message(name, name, key=b"job") is None

    await until(is_gone)


async def test_wrong_questions_are_refused(client, name):
    with pytest.raises(UnknownTopic):
        await client.admin.find_message(name, name, key=b"job")
    with pytest.raises(TypeError, match="key must be bytes"):
        await client.admin.find_message(name, name, key="job")
    with pytest.raises(InvalidConfig, match="cannot be combined"):
        await client.admin.redrive(name, name, key=b"job", reason="no")
