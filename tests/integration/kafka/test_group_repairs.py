"""Kafka's clients follow a pause and a reset of their running group (rules G12 to G14)."""

from __future__ import annotations

import warnings
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest
from confluent_kafka import Consumer, ConsumerGroupTopicPartitions, KafkaError, KafkaException, TopicPartition
from confluent_kafka.admin import AdminClient

from millpond.errors import InvalidRequest
from tests.support.waiting import WAIT_SECONDS, block_until

RECORDS = 20
CLASSIC = {"heartbeat.interval.ms": 100, "session.timeout.ms": 10_000}
PROTOCOLS = {
    "eager": CLASSIC | {"partition.assignment.strategy": "range"},
    "cooperative": CLASSIC | {"partition.assignment.strategy": "cooperative-sticky"},
    "KIP-848": {"group.protocol": "consumer"},
}


class Librdkafka:
    """A member that commits the end of the log whenever it gives its partition up."""

    def __init__(self, address, topic, protocol):
        options = {"bootstrap.servers": address, "group.id": topic, "auto.offset.reset": "earliest"}
        self._consumer = Consumer(options | PROTOCOLS[protocol] | {"fetch.wait.max.ms": 20})
        self._end = [TopicPartition(topic, 0, RECORDS)]
        self._consumer.subscribe([topic], on_revoke=self._commit)

    def _commit(self, consumer, partitions):
        if partitions:
            consumer.commit(offsets=self._end, asynchronous=False)

    def poll(self):
        return [message.offset() for message in self._consumer.consume(RECORDS, 0.02)]

    def close(self):
        self._consumer.close()


class KafkaPython:
    """A member with automatic commits, which also commits before it joins again."""

    def __init__(self, address, topic):
        options = {"auto_offset_reset": "earliest", "heartbeat_interval_ms": 100, "fetch_max_wait_ms": 20}
        with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
            from kafka import KafkaConsumer  # noqa: PLC0415 - its import warns

        self._consumer = KafkaConsumer(topic, bootstrap_servers=address, group_id=topic, **options)

    def poll(self):
        return [record.offset for records in self._consumer.poll(500).values() for record in records]

    def close(self):
        self._consumer.close()


def send(client, topic, count):
    with client.producer() as producer:
        producer.send_many(topic, [b"x"] * count)


@pytest.mark.parametrize("kind", [*PROTOCOLS, "kafka-python"])
def test_a_member_follows_resets_and_a_pause_whatever_it_commits_late(gateways, sync_client, topic, kind):
    admin, read = sync_client.admin, []
    send(sync_client, topic, RECORDS)
    with ExitStack() as stack:
        operator = stack.enter_context(ThreadPoolExecutor(1))
        member = (
            Librdkafka(gateways[0], topic, kind) if kind in PROTOCOLS else KafkaPython(gateways[0], topic)
        )
        stack.enter_context(closing(member))

        def poll_until(holds):
            block_until(lambda: read.extend(member.poll()) or holds())

        def repair(call, *arguments, **options):
            done = operator.submit(call, topic, *arguments, timeout=WAIT_SECONDS, **options)
            poll_until(done.done)
            done.result()

        def expect(offsets):
            poll_until(lambda: len(read) >= len(offsets))
            assert read == [*offsets]
            read.clear()

        expect(range(RECORDS))
        with pytest.raises(InvalidRequest):
            admin.skip_record(topic, topic, partition=0, offset=1)
        repair(admin.reset_offsets, topic, to=5)
        expect(range(5, RECORDS))

        repair(admin.pause_group)
        send(sync_client, topic, RECORDS)
        repair(admin.reset_offsets, topic, to=RECORDS + 10)
        assert (member.poll(), read) == ([], [])
        repair(admin.resume_group)
        expect(range(RECORDS + 10, 2 * RECORDS))

        repair(admin.reset_offsets, topic, to=2 * RECORDS - 3)  # past the late commit of librdkafka
        expect(range(2 * RECORDS - 3, 2 * RECORDS))


@pytest.mark.parametrize("protocol", ["eager", "KIP-848"])
def test_kafkas_admin_calls_still_reject_a_running_group(gateways, sync_client, topic, protocol):
    send(sync_client, topic, RECORDS)
    admin = AdminClient({"bootstrap.servers": gateways[0]})
    with closing(Librdkafka(gateways[0], topic, protocol)) as member:
        block_until(member.poll)
        offsets = ConsumerGroupTopicPartitions(topic, [TopicPartition(topic, 0, 1)])
        (altered,) = (
            admin.alter_consumer_group_offsets([offsets])[topic].result(WAIT_SECONDS).topic_partitions
        )
        with pytest.raises(KafkaException) as deleting:
            admin.delete_consumer_groups([topic])[topic].result(WAIT_SECONDS)
    codes = [altered.error.code(), deleting.value.args[0].code()]
    assert codes == [KafkaError.UNKNOWN_MEMBER_ID, KafkaError.NON_EMPTY_GROUP]
