"""What users of comparable systems have reported of transactions, replayed here.

Others are held elsewhere: batches that come after their marker and hold up readers for ever (twmb/kcl#10,
apache/kafka#12392), markers that are repeated (apache/kafka#21176), producers that are forgotten too early
(apache/kafka#8960) and commits that are confirmed twice (redpanda-data/redpanda#17921) in
`tests/property/transaction_world.py`; groups that go back after a commit whose answer was lost
(redpanda-data/redpanda#9571) in `tests/unit/broker/core/groups/test_transactions.py`; records that
are lost with
their leader before the commit (redpanda-data/redpanda#6018) in `test_transactions.py`.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

from millpond.client import Client
from millpond.errors import MillpondError, TransactionAborted
from millpond.testing import LocalCluster
from tests.integration.cluster.records import read, write
from tests.support.cluster import healed


async def test_workers_get_nothing_of_aborted_transactions_also_at_the_next_attempt(
    client: Client, topic: str, name: str
) -> None:
    """apache/pulsar#19814: shared subscriptions got aborted messages when they were delivered again."""
    async with client.producer(transactional_id=name) as producer:
        for number in range(6):
            with suppress(ZeroDivisionError):
                async with producer.transaction():
                    await write(producer, topic, [b"%d.%d" % (number, each) for each in range(9)])
                    await producer.flush()
                    if number % 2:
                        raise ZeroDivisionError
    seen: list[bytes] = []
    async with asyncio.timeout(60), client.worker(topic, group=name, retries=[0.0, 0.0]) as worker:
        while len(seen) < 27:
            for message in await worker.poll(20, timeout=5.0):
                assert message.value is not None
                assert int(message.value[:1]) % 2 == 0, "it was aborted"
                if message.attempt == 1:
                    message.nack()
                else:
                    message.ack()
                    seen.append(message.value)
        while (described := await client.admin.describe_queue(topic, name)).ready + described.leased:
            await asyncio.sleep(0.1)
    assert len(set(seen)) == 27
    assert (described.waiting, described.dead) == (0, 0)


async def test_a_consumer_hands_out_again_what_an_aborted_transaction_had_committed(
    client: Client, topic: str, name: str
) -> None:
    """apache/pulsar#10431: messages were lost whose acknowledgement was aborted."""
    async with client.producer() as plain:
        await write(plain, topic, [b"%d" % number for number in range(9)])
    async with (
        client.producer(transactional_id=name) as producer,
        client.consumer(topic, group=name, commit="manual") as consumer,
    ):
        for is_kept in (False, True):
            seen: list[bytes | None] = []
            async with asyncio.timeout(30), producer.transaction() as transaction:
                while len(seen) < 9:
                    seen += [record.value for record in await consumer.poll()]
                await transaction.commit_offsets(consumer)
                if not is_kept:
                    await transaction.abort()
            assert sorted(filter(None, seen)) == [b"%d" % number for number in range(9)]
        assert await consumer.poll(timeout=0.5) == []


async def test_a_producer_goes_on_after_an_abort_with_records_on_their_way(
    three: LocalCluster, client: Client, topic: str, name: str
) -> None:
    """confluentinc/librdkafka#3041, confluent-kafka-python#1125: it hung for ever, or was of no use."""
    async with client.producer(transactional_id=name, delivery_timeout=3.0) as producer:
        async with producer.transaction() as transaction:
            three.pause(0)
            await write(producer, topic, [b"x"] * 30)
            with pytest.raises(MillpondError):
                await transaction.commit()
        three.resume(0)
        await healed(client, elect=False)
        async with asyncio.timeout(30), producer.transaction():
            await write(producer, topic, [b"a", b"b", b"c"])
    assert await read(client, topic) == [b"a", b"b", b"c"]


async def test_a_producer_that_writes_on_after_its_transaction_was_aborted_is_not_fenced(
    client: Client, topic: str, name: str
) -> None:
    """confluentinc/librdkafka#3297, spring-projects/spring-kafka#1998: a transaction that the cluster had
    aborted ended its producer, as if another one had taken the id.
    """
    async with asyncio.timeout(60), client.producer(transactional_id=name) as producer:
        async with producer.transaction() as transaction:
            await producer.send(topic, b"x", partition=0)
            await client.admin.abort_transaction(name)  # as its time-out does
            while any(each.partitions for each in await client.admin.list_transactions()):
                await asyncio.sleep(0.05)
            await producer.enqueue(topic, b"y", partition=0)
            with pytest.raises(TransactionAborted):
                await transaction.commit()
        async with producer.transaction():
            await write(producer, topic, [b"a"])
    assert await read(client, topic) == [b"a"]


async def write_in_turn(client: Client, topic: str, name: str) -> None:
    """Three transactions of one producer in partition 0, of which the second is aborted."""
    async with client.producer(transactional_id=name) as producer:
        for values in ([b"a"], [b"x", b"y"], [b"b"]):
            async with producer.transaction() as transaction:
                for value in values:
                    await producer.send(topic, value, partition=0)
                if b"x" in values:
                    await transaction.abort()


async def test_an_abort_between_two_commits_of_its_producer_hides_its_own_records_only(
    client: Client, topic: str, name: str
) -> None:
    """kafka4beam/brod#659: the marker of the commit before was taken for that of the abort.
    redpanda-data/redpanda#6630: readers of uncommitted records did not get aborted ones either.
    """
    await write_in_turn(client, topic, name)
    assert await read(client, topic) == [b"a", b"b"]
    assert await read(client, topic, "uncommitted") == [b"a", b"b", b"x", b"y"]


async def test_a_reader_that_is_waiting_gets_nothing_of_transactions_that_are_aborted(
    client: Client, topic: str, name: str
) -> None:
    """streamnative/kop#1283: it got records that were stored some time before their abort."""
    async with asyncio.timeout(60), client.consumer(topic, partitions=[0]) as consumer:
        writing = asyncio.create_task(write_in_turn(client, topic, name))
        seen: list[bytes | None] = []
        while b"b" not in seen:
            seen += [record.value for record in await consumer.poll()]
        await writing
    assert seen == [b"a", b"b"]


async def test_a_transaction_of_nothing_but_offsets_commits_the_latest(
    client: Client, topic: str, name: str
) -> None:
    """nisshi-io/nisshi#716: its offsets were dropped, and giving them twice was an error."""
    async with client.producer() as plain:
        await write(plain, topic, [b"a", b"b", b"c"])
    async with (
        asyncio.timeout(60),
        client.producer(transactional_id=name) as producer,
        client.consumer(topic, group=name, commit="manual") as consumer,
        producer.transaction() as transaction,
    ):
        for _ in range(3):
            assert await consumer.poll(max_records=1, timeout=60)
            await transaction.commit_offsets(consumer)
    assert [each.lag_records for each in (await client.admin.describe_group(name)).offsets] == [0, 0, 0]


async def test_compaction_drops_aborted_records_and_keeps_what_they_would_have_replaced(
    client: Client, name: str
) -> None:
    """redpanda-data/redpanda#4824: an aborted record counted as the latest of its key.
    redpanda-data/redpanda#4826: aborted records stayed.
    """
    await client.admin.create_topic(name, partitions=1, config={"cleanup_policy": "compact"})
    async with client.producer(transactional_id=name) as producer:
        for key, value in ((b"k", b"old"), (b"k", b"a"), (b"k", b"x"), (b"l", b"b")):
            async with producer.transaction() as transaction:
                await producer.send(name, value, key=key)
                if value == b"x":
                    await transaction.abort()
    await client.admin.compact_topic(name)
    assert await read(client, name) == await read(client, name, "uncommitted") == [b"a", b"b"]
    await client.admin.delete_topic(name)
