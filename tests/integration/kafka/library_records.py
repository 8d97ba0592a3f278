"""Records written and read by Kafka's client libraries."""

from __future__ import annotations

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, Message, Producer, TopicPartition

from tests.support.awake import awake

WAIT_SECONDS = 30.0


def read(address: str, topic: str, count: int, **options: object) -> list[Message]:
    """The first records of partition 0."""
    consumer = Consumer(
        {"bootstrap.servers": address, "group.id": "unused", "enable.auto.commit": False, **options}
    )
    consumer.assign([TopicPartition(topic, 0, OFFSET_BEGINNING)])
    found: list[Message] = []
    until = awake() + WAIT_SECONDS
    try:
        while len(found) < count and awake() < until:
            found += consumer.consume(count - len(found), timeout=1.0)
    finally:
        consumer.close()
    assert [message.error() for message in found] == [None] * count
    return found


def write(address: str, topic: str, messages: list[dict[str, object]], **options: object) -> list[int]:
    """Write to partition 0, and return the offsets that the client is told."""
    offsets: list[int] = []

    def told(error: KafkaError | None, message: Message) -> None:
        assert error is None, error
        offsets.append(message.offset())

    producer = Producer({"bootstrap.servers": address, "linger.ms": 20, **options})
    for message in messages:
        producer.produce(topic, partition=0, on_delivery=told, **message)
    assert producer.flush(WAIT_SECONDS) == 0
    return offsets
