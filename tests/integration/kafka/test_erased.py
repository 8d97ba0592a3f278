"""Kafka's clients read past erased records, and their producers continue (rule E3)."""

import pytest
from confluent_kafka import Consumer, Producer

from tests.integration.kafka.library_records import read
from tests.support.waiting import block_until


def test_a_transactional_producer_and_a_consumer_go_on(gateways, sync_client, name):
    sync_client.admin.create_topic(name, partitions=1)
    writer = Producer({"bootstrap.servers": gateways[0], "transactional.id": name, "compression.type": "lz4"})
    writer.init_transactions(30)

    def transact(keys, end):
        writer.begin_transaction()
        for key in keys:
            writer.produce(name, key * 50, key)
        writer.flush(30)
        end(30)

    transact([b"ann"] * 3, writer.commit_transaction)
    transact([b"ann", b"cy"], writer.abort_transaction)
    transact([b"ann", b"bob", b"ann"], writer.commit_transaction)
    transact([b"ann"], writer.abort_transaction)
    assert sync_client.admin.erase(name, keys=[b"ann"]).records == 7
    transact([b"dee"], writer.commit_transaction)
    assert [(it.offset(), it.key()) for it in read(gateways[0], name, 2)] == [(8, b"bob"), (13, b"dee")]


@pytest.mark.parametrize("keys", [[b"ann"], [b"bob", b"cy", b"ann"]])
def test_a_group_commits_the_end_of_a_log_whose_last_record_is_erased(gateways, sync_client, name, keys):
    sync_client.admin.create_topic(name, partitions=1)
    with sync_client.producer(compression="zstd") as producer:
        producer.send_many(name, [b"x" * 3000] * len(keys), keys=keys)
    sync_client.admin.erase(name, keys=[b"ann"])
    options = {"group.id": name, "auto.offset.reset": "earliest", "auto.commit.interval.ms": 100}
    consumer, seen = Consumer({"bootstrap.servers": gateways[0], **options}), []

    def has_committed_all():
        seen.extend(it.key() for it in consumer.consume(10, 0.1))
        groups = [it for it in sync_client.admin.list_groups() if it.group == name]
        return groups and [it.committed for it in sync_client.admin.describe_group(name).offsets] == [
            len(keys)
        ]

    try:
        consumer.subscribe([name])
        block_until(has_committed_all)
    finally:
        consumer.close()
    assert seen == keys[:-1]
