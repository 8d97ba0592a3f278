"""Which attempt is the last one, and when the next one comes, on a real broker."""

from __future__ import annotations

from typing import Any

import pytest

from millpond.client import Client
from millpond.receipts import Outcome

WAIT_SECONDS = 60


@pytest.fixture(autouse=True)
async def _one_partition(client, millpond_topic):
    await client.admin.create_topic(millpond_topic, partitions=1)


@pytest.mark.parametrize(("own", "expected"), [(None, [False, False, True]), ([0], [False, True])])
async def test_a_message_knows_its_last_attempt_by_the_retries_of_the_worker_or_else_of_the_queue(
    client: Client, millpond_topic: str, own: list[float] | None, expected: list[bool]
) -> None:
    topic, seen = millpond_topic, []
    await client.admin.alter_queue(topic, topic, retries=[0, 0])
    async with client.producer() as producer, client.worker(topic, group=topic, retries=own) as worker:
        await producer.send(topic, b"job")
        for _ in expected:
            (message,) = await worker.poll(1, WAIT_SECONDS)
            seen.append(message.is_last_attempt)
            await message.nack()
    assert seen == expected


async def test_a_received_message_knows_its_last_attempt(client: Client, millpond_topic: str) -> None:
    topic = millpond_topic
    await client.admin.alter_queue(topic, topic, retries=[0])
    async with client.producer() as producer:
        await producer.send(topic, b"job")
    for expected in (False, True):
        (message,) = await client.receipts.receive(topic, topic, wait=WAIT_SECONDS)
        assert message.is_last_attempt is expected
        await client.receipts.settle([Outcome(message.receipt, "nack")])


async def test_messages_that_fail_together_do_not_come_back_together(
    client: Client, millpond_topic: str
) -> None:
    """Rule Q5."""
    topic = millpond_topic
    async with client.producer() as producer:
        await producer.send_many(topic, [b"job"] * 50)
    async with client.worker(topic, group=topic, concurrency=50, retries=[36_000]) as worker:
        messages: list[Any] = []
        while len(messages) < 50:
            messages += await worker.poll(50, WAIT_SECONDS)
        for settlement in [message.nack() for message in messages]:
            await settlement
    due = {each.due or 0 for each in await client.admin.peek(topic, topic, state="waiting")}
    assert len(due) > 40
    assert 3_600_000 < max(due) - min(due) < 7_300_000
