"""Kafka's transactional producers: read, process and write, each exactly once."""

from __future__ import annotations

from collections import Counter
from contextlib import ExitStack

import pytest
from confluent_kafka import KafkaException, Producer

from tests.integration.kafka.deployment import deployed
from tests.integration.kafka.processes import Client
from tests.support.gateway import running
from tests.support.waiting import block_until

pytestmark = pytest.mark.proofs


CALL_SECONDS = 30


def values(client, topic, **options):
    with client.consumer(topic, stop="end", **options) as consumer:
        return [record.value for record in consumer]


def producer(address, transactional_id, **options):
    made = Producer({"bootstrap.servers": address, "transactional.id": transactional_id} | options)
    made.init_transactions(CALL_SECONDS)
    return made


def test_records_count_when_they_are_committed(gateways, sync_client, name):
    sync_client.admin.create_topic(name, partitions=2)
    writer = producer(gateways[0], name)
    for value, end in (
        (b"aborted", writer.abort_transaction),
        (b"first", writer.commit_transaction),
        (b"second", writer.commit_transaction),
    ):
        writer.begin_transaction()
        for partition in (0, 1):
            writer.produce(name, value, partition=partition)
        writer.flush(CALL_SECONDS)
        assert value in values(sync_client, name, isolation="uncommitted")
        assert value not in values(sync_client, name)
        end(CALL_SECONDS)
    assert values(sync_client, name) == [b"first", b"second"] * 2 or Counter(values(sync_client, name)) == {
        b"first": 2,
        b"second": 2,
    }


def test_a_producer_fences_the_one_before(gateways, sync_client, name):
    sync_client.admin.create_topic(name, partitions=1)
    old = producer(gateways[0], name)
    old.begin_transaction()
    old.produce(name, b"old")
    old.flush(CALL_SECONDS)
    new = producer(gateways[0], name)
    with pytest.raises(KafkaException) as error:
        old.commit_transaction(CALL_SECONDS)
    assert error.value.args[0].fatal()
    new.begin_transaction()
    new.produce(name, b"new")
    new.commit_transaction(CALL_SECONDS)
    assert values(sync_client, name) == [b"new"]


def test_a_transaction_outlives_its_gateway_and_a_broker(name):
    with deployed() as kafka:
        kafka.create_topics(name, partitions=1)
        writer = producer(kafka.address, name, **{"reconnect.backoff.max.ms": 500})
        writer.begin_transaction()
        for value, fault in (
            (b"before a restart", kafka.restart_gateway),
            (b"before a fail-over", lambda: kafka.kill_leader(name)),
            (b"before a kill", lambda: kafka.restart_gateway(kill=True)),
        ):
            writer.produce(name, value)
            assert writer.flush(CALL_SECONDS) == 0
            fault()
        writer.commit_transaction(CALL_SECONDS)
        with kafka.cluster.sync_client() as client:
            assert values(client, name) == [b"before a restart", b"before a fail-over", b"before a kill"]


def test_a_copy_is_exact_whoever_is_killed(kafka_cluster, sync_client, name):
    copy = f"{name}-copy"
    sync_client.admin.create_topic(name, partitions=3)
    sync_client.admin.create_topic(copy, partitions=2)
    count = 0

    def write():
        nonlocal count
        with sync_client.producer() as writer:
            for number in range(count, count + 200):
                writer.enqueue(name, b"%d" % number, partition=number % 3)
        count += 200

    with ExitStack() as stack, ExitStack() as first:
        gateway = first.enter_context(running(kafka_cluster.bootstrap, "--kafka", "127.0.0.1:0"))
        address = gateway.ready["kafka"]

        def copier(number):
            made = Client("copier.py", address, name, copy, f"{name}-{number}")
            stack.callback(made.end)
            return made

        def is_copied():
            return len(set(values(sync_client, copy))) == count

        one, two = copier(1), copier(2)
        write()
        block_until(lambda: one.lines or two.lines, "a transaction is committed")
        (one if one.lines else two).kill()
        copier(1 if one.process.returncode is not None else 2)
        block_until(is_copied, "another one goes on")
        write()
        block_until(lambda: len(set(values(sync_client, copy))) > 200, "more is copied")
        gateway.process.kill()
        gateway.process.wait()
        stack.enter_context(running(kafka_cluster.bootstrap, "--kafka", address))
        block_until(is_copied, "all is copied through another gateway")
        assert Counter(values(sync_client, copy)) == {b"%d" % number: 1 for number in range(count)}


def test_later_transactions_pass_the_schema_of_their_topic(gateways, sync_client, name):
    sync_client.admin.create_topic(name, partitions=1, config={"schema": "required"})
    schema = sync_client.admin.register_schema(f"{name}-value", {"type": "integer"})
    sent = [b"\0%b%d" % (schema.id.to_bytes(4), number) for number in range(3)]
    writer = producer(gateways[0], name)
    for value in sent:
        writer.begin_transaction()
        writer.produce(name, value)
        writer.commit_transaction(CALL_SECONDS)
    assert values(sync_client, name) == sent
