"""Messages that are received and settled without a worker, on a real broker."""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest

from millpond._transport.connection.retry import Retry
from millpond._transport.worker.receiving import partitions_by_leader, receive, wait_for_messages
from millpond.errors import InvalidRequest, LeaseLost, OperationTimeout
from millpond.receipts import Outcome
from millpond.testing import LocalCluster


async def test_any_client_settles_what_another_one_has_received(
    millpond_cluster: LocalCluster, millpond_topic: str
):
    """Also after the first one is gone."""
    async with millpond_cluster.client() as client:
        await client.admin.create_topic(millpond_topic, partitions=3)
        waiting = asyncio.create_task(client.receipts.receive(millpond_topic, "g", 10, wait=60.0))
        async with client.producer() as producer:
            await producer.send_many(millpond_topic, [b"a", b"b", b"c"], keys=[b"1", b"1", b"1"])
        first = await waiting
        assert first[0].value == b"a"
        messages = first + await client.receipts.receive(millpond_topic, "g", 3 - len(first) or 1)
        assert [(message.value, message.attempt) for message in messages] == [(b"a", 1), (b"b", 1), (b"c", 1)]
    a, b, c = (message.receipt for message in messages)
    async with millpond_cluster.client() as client:
        receipts = client.receipts
        outcomes = [Outcome(a), Outcome(b, "nack", delay=0.0, reason="no"), Outcome(c, "release")]
        assert await receipts.settle(outcomes) == [None, None, None]
        again = await receipts.receive(millpond_topic, "g", 10, wait=60.0)
        again += [] if len(again) == 2 else await receipts.receive(millpond_topic, "g", 10, wait=60.0)
        assert {(message.value, message.attempt) for message in again} == {(b"b", 2), (b"c", 1)}
        assert await receipts.extend([again[0].receipt], 60.0) == [None]
        (late,) = await receipts.settle([Outcome(b, "nack")])
        assert isinstance(late, LeaseLost)
        with pytest.raises(InvalidRequest, match="not a receipt"):
            await receipts.settle([Outcome(a[:-1])])


@pytest.fixture
def requests(monkeypatch):
    """Counts the requests to leaders by method."""
    counts, call = Counter(), Retry.call

    def counting(retry, broker, service, method, request):
        counts[method] += 1
        return call(retry, broker, service, method, request)

    monkeypatch.setattr(Retry, "call", counting)
    return counts


async def test_a_broker_gets_one_request_for_its_partitions_of_a_queue(client, millpond_topic, requests):
    topic = millpond_topic
    await client.admin.create_topic(topic, partitions=12)
    assert await client.receipts.receive(topic, "g") == []
    leaders = len({each.leader for each in client.connection.view.topics[topic].partitions})
    async with client.producer() as producer:
        requests.clear()
        assert await client.receipts.receive(topic, "g") == []
        assert requests == {"Receive": leaders}

        waiting = asyncio.create_task(client.receipts.receive(topic, "g", wait=60.0))
        for partition in range(12):  # each must end a wait, and be named in its receipt
            await producer.send(topic, b"v", key=b"%d" % partition, partition=partition)
            (message,) = await waiting
            assert (message.partition, message.key) == (partition, b"%d" % partition)
            assert await client.receipts.settle([Outcome(message.receipt)]) == [None]
            waiting = asyncio.create_task(client.receipts.receive(topic, "g", wait=60.0))
        await producer.send(topic, b"v", key=b"last", partition=7)
        await waiting

    requests.clear()
    found = await client.admin.find_message(topic, "g", key=b"last")
    assert (found.state, found.record.partition, requests) == ("leased", 7, {"FindEach": leaders})


async def test_one_call_receives_from_all_partitions(client, millpond_topic):
    await client.admin.create_topic(millpond_topic, partitions=12)
    async with client.producer() as producer:
        for partition in (0, 5, 6, 11):
            await producer.send(millpond_topic, b"v", partition=partition)
    messages = await client.receipts.receive(millpond_topic, "g", 10)
    assert sorted(message.partition for message in messages) == [0, 5, 6, 11]
    assert await client.receipts.settle(Outcome(message.receipt) for message in messages) == [None] * 4


async def test_a_partition_that_fails_neither_counts_as_empty_nor_prolongs_a_wait(client, millpond_topic):
    """Rule Q22. A partition that does not exist stands for one whose leadership has moved."""
    await client.admin.create_topic(millpond_topic, partitions=1)
    connection = client.connection
    await connection.topic(millpond_topic, connection.deadline(None))
    (place,) = partitions_by_leader(connection.view, millpond_topic, "g", redriven_only=False)
    place = place._replace(others=[0, 9, 0])
    messages, last = await receive(connection, place, 1, 0.0, connection.deadline(None))
    assert (messages, last.others) == ([], [9, 0])
    deadline = connection.deadline(20.0)
    await wait_for_messages(connection, [place], deadline)
    assert connection.left_s(deadline) > 0


async def test_a_partition_that_hangs_delays_only_one_batch(client, millpond_topic, monkeypatch):
    await client.admin.create_topic(millpond_topic, partitions=12)
    async with client.producer() as producer:
        await producer.send(millpond_topic, b"v", partition=11)
    timeouts = []

    async def hanging_at_10(connection, place, *arguments):
        if 10 in (place.partition.partition, *place.others):
            timeouts.append(place)
            raise OperationTimeout(what="Receive", timeout=5.0)
        return await receive(connection, place, *arguments)

    def in_order(view, topic, group, **options):
        first = partitions_by_leader(view, topic, group, **options)[0]
        return [first._replace(partition=first.partition._replace(partition=0), others=range(1, 12))]

    monkeypatch.setattr("millpond.receipts.partitions_by_leader", in_order)
    monkeypatch.setattr("millpond._transport.worker.receiving.receive", hanging_at_10)
    (message,) = await client.receipts.receive(millpond_topic, "g")
    assert (message.partition, len(timeouts)) == (11, 2)


async def test_large_requests_for_many_partitions_are_divided(client, millpond_topic):
    await client.admin.create_topic(millpond_topic, partitions=12)
    key = b"k" * 600_000
    async with client.producer() as producer:
        await producer.send(millpond_topic, b"v", key=key)
    await client.receipts.receive(millpond_topic, "g")
    assert (await client.admin.find_message(millpond_topic, "g", key=key)).state == "leased"


async def test_a_queue_on_the_dead_letters_of_another_group_selects_by_key(client, millpond_topic):
    letters = f"{millpond_topic}.dlq"
    await client.admin.create_topic(millpond_topic, partitions=1)
    async with client.producer() as producer:
        for key in (b"a", b"b"):
            await producer.send(millpond_topic, b"v", key=key)
    for _ in range(2):
        (message,) = await client.receipts.receive(millpond_topic, "g")
        await client.receipts.settle([Outcome(message.receipt, "reject")])
    assert len(await client.admin.peek(millpond_topic, "g", state="dead")) == 2
    (held,) = await client.receipts.receive(letters, "audit", wait=30.0)
    (found,) = await client.admin.peek(letters, "audit", state="leased", keys=[held.key])
    assert found.record.key == held.key
