"""Kafka's clients read past erased records, and their producers continue (rule E3)."""

from confluent_kafka import Producer

from tests.integration.kafka.library_records import read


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
