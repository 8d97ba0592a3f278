"""Small programs with three clients of Kafka, as their users write them. None of them knows where it is."""

from __future__ import annotations

import asyncio
from contextlib import closing
from importlib import import_module

import pytest
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, TopicPartition
from aiokafka.admin import AIOKafkaAdminClient, NewTopic
from confluent_kafka import Consumer, KafkaError, Producer
from confluent_kafka.admin import AdminClient
from confluent_kafka.admin import NewTopic as ConfluentTopic

import millpond.sync
from tests.support.waiting import block_until

WAIT_SECONDS = 60
RECORDS = 300


@pytest.mark.everyday
async def test_aiokafka_processes_exactly_once(gateways: tuple[str, str], name: str):
    """It reads, and writes what it made of that together with its offsets, in transactions."""
    servers = list(gateways)
    admin = AIOKafkaAdminClient(bootstrap_servers=servers)
    await admin.start()
    await admin.create_topics([NewTopic(name, 3, 1), NewTopic(f"{name}-out", 1, 1)])
    await admin.close()
    async with AIOKafkaProducer(bootstrap_servers=servers, compression_type="lz4") as producer:
        sent = [await producer.send(name, b"%d" % number, key=b"%d" % number) for number in range(RECORDS)]
        await asyncio.gather(*sent)

    options = {"group_id": name, "auto_offset_reset": "earliest", "enable_auto_commit": False}
    seen = 0
    async with (
        asyncio.timeout(WAIT_SECONDS),
        AIOKafkaConsumer(name, bootstrap_servers=servers, **options) as consumer,
        AIOKafkaProducer(bootstrap_servers=servers, transactional_id=name) as producer,
    ):
        is_aborted = False
        while seen < RECORDS:
            batches = await consumer.getmany(timeout_ms=1000, max_records=100)
            if not batches:
                continue
            await producer.begin_transaction()
            offsets = {partition: records[-1].offset + 1 for partition, records in batches.items()}
            for records in batches.values():
                for record in records:
                    await producer.send(f"{name}-out", record.value)
            if not is_aborted:  # the first attempt fails, and is made again
                await producer.abort_transaction()
                is_aborted = True
                for partition, records in batches.items():
                    consumer.seek(partition, records[0].offset)
                continue
            await producer.send_offsets_to_transaction(offsets, name)
            await producer.commit_transaction()
            seen += sum(map(len, batches.values()))

    async with (
        asyncio.timeout(WAIT_SECONDS),
        AIOKafkaConsumer(
            f"{name}-out",
            bootstrap_servers=servers,
            auto_offset_reset="earliest",
            isolation_level="read_committed",
        ) as consumer,
    ):
        values = [int((await consumer.getone()).value) for _ in range(RECORDS)]
        assert sorted(values) == list(range(RECORDS))
        partition = TopicPartition(f"{name}-out", 0)
        end = (await consumer.end_offsets([partition]))[partition]
        assert end > RECORDS, "what was aborted has offsets, too"


def test_confluent_kafka_shares_partitions_among_members(gateways: tuple[str, str], name: str):
    """The second member gets its part while the first one works, and each record is read."""
    admin = AdminClient({"bootstrap.servers": gateways[0]})
    admin.create_topics([ConfluentTopic(name, 4, 1)])[name].result(WAIT_SECONDS)
    options = {"group.id": name, "auto.offset.reset": "earliest", "session.timeout.ms": 10_000}
    members = [Consumer({"bootstrap.servers": address, **options}) for address in gateways]
    producer = Producer({"bootstrap.servers": gateways[1], "compression.type": "zstd"})
    try:
        for member in members:
            member.subscribe([name])
        seen: set[bytes] = set()
        for number in range(RECORDS):
            producer.produce(name, b"%d" % number, key=b"%d" % number)
        assert producer.flush(WAIT_SECONDS) == 0
        for _ in range(WAIT_SECONDS * 10):
            for member in members:
                for message in member.consume(100, timeout=0.05):
                    assert message.error() is None, message.error()
                    seen.add(message.value())
            shares = [len(member.assignment()) for member in members]
            if len(seen) == RECORDS and shares == [2, 2]:
                break
        assert (len(seen), shares) == (RECORDS, [2, 2])
    finally:
        for member in members:
            member.close()


@pytest.mark.filterwarnings("ignore:(read|open)_text is deprecated")
def test_kafka_python_goes_on_where_it_has_committed(gateways: tuple[str, str], name: str):
    kafka = import_module("kafka")  # it warns as it loads
    producer = kafka.KafkaProducer(bootstrap_servers=gateways[0], compression_type="gzip")
    sent = [producer.send(name, b"%d" % number, partition=0) for number in range(20)]
    assert [each.get(WAIT_SECONDS).offset for each in sent] == list(range(20))
    producer.close()
    found: list[int] = []
    for address in gateways:
        consumer = kafka.KafkaConsumer(
            name,
            bootstrap_servers=address,
            group_id=name,
            auto_offset_reset="earliest",
            enable_auto_commit=False,
            max_poll_records=10,
            consumer_timeout_ms=WAIT_SECONDS * 1000,
        )
        found += [int(next(consumer).value) for _ in range(10)]
        consumer.commit()
        consumer.close()
    assert found == list(range(20))


INVALID, INNOCENT = KafkaError.INVALID_RECORD, KafkaError._INVALID_DIFFERENT_RECORD


@pytest.mark.parametrize(
    ("keys", "wanted"),
    [
        ([None], [INVALID]),
        ([b"a", None, b"c"], [INVALID] * 3),
        ([None, b"b", None], [INVALID, INNOCENT, INVALID]),
    ],
)
def test_librdkafka_parses_the_rejection_of_invalid_records(gateways, name: str, keys, wanted):
    """If a response names only one record, librdkafka gives its error to the whole batch."""
    settings = {"bootstrap.servers": gateways[0]}
    admin = AdminClient(settings)
    admin.create_topics([ConfluentTopic(name, 1, 1, config={"cleanup.policy": "compact"})])[name].result()
    producer = Producer(settings | {"linger.ms": 1000 * WAIT_SECONDS})
    producer.produce(name, b"v", key=b"first")  # the partition is known before the batch begins
    assert producer.flush(WAIT_SECONDS) == 0
    codes = []
    for key in keys:
        producer.produce(name, b"v", key=key, on_delivery=lambda error, _: codes.append(error.code()))
    assert producer.flush(WAIT_SECONDS) == 0
    assert codes == wanted


def test_the_lag_of_a_group_counts_priorities_that_it_has_not_subscribed_to(gateways, kafka_cluster, name):
    with millpond.sync.connect(kafka_cluster.bootstrap) as client, client.producer() as producer:
        client.admin.create_topic(name, partitions=1)
        producer.send(name, b"newsletter")
        producer.send(name, b"code", priority="high")
        settings = {"bootstrap.servers": gateways[0], "group.id": name, "auto.offset.reset": "earliest"}
        with closing(Consumer(settings)) as consumer:
            consumer.subscribe([name])
            assert [each.value() for each in consumer.consume(1, WAIT_SECONDS)] == [b"newsletter"]
            consumer.commit(asynchronous=False)
            lags = {each.topic: each.lag_records for each in client.admin.describe_group(name).offsets}
            assert lags == {name: 0, f"{name}.high": 1}

            def is_measured() -> bool:
                groups = client.admin.measure(topics=False, queues=False).groups
                return [each.lag_records for each in groups if each.group == name and each.members] == [1]

            block_until(is_measured, "brokers count the priority")
