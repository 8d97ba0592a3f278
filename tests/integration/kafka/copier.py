"""A process that copies a topic in transactions: `ADDRESS TOPIC COPY ID`. It ends with standard input.

It prints a line for each transaction that it has committed, and starts over after every error. It never
closes its consumer: librdkafka can hang in that while a rebalance is pending.
"""

from __future__ import annotations

import os
import sys
import threading

from confluent_kafka import Consumer, KafkaException, Producer

CALL_SECONDS = 30
BATCH = 20


def main(address: str, topic: str, copy: str, transactional_id: str) -> None:
    ended = threading.Event()
    threading.Thread(target=lambda: (sys.stdin.read(), ended.set()), daemon=True).start()
    common = {"bootstrap.servers": address, "reconnect.backoff.max.ms": 500, "log_level": 0}
    consumer = Consumer(
        common
        | {
            "group.id": topic,
            "auto.offset.reset": "earliest",
            "enable.auto.commit": False,
            "isolation.level": "read_committed",
            "session.timeout.ms": 6000,
            "heartbeat.interval.ms": 500,
        }
    )
    producer = Producer(common | {"transactional.id": transactional_id})
    try:
        producer.init_transactions(CALL_SECONDS)
        consumer.subscribe([topic])
        while not ended.is_set():
            if messages := consumer.consume(BATCH, 0.2):
                copy_all(consumer, producer, messages, copy)
    except KafkaException as error:
        os.write(1, f"again: {error}\n".encode())
        os.execv(sys.executable, sys.orig_argv)
    os._exit(0)


def copy_all(consumer: Consumer, producer: Producer, messages: list, copy: str) -> None:
    producer.begin_transaction()
    for message in messages:
        if message.error() is not None:
            raise KafkaException(message.error())
        producer.produce(copy, message.value())
    offsets = consumer.position(consumer.assignment())
    producer.send_offsets_to_transaction(offsets, consumer.consumer_group_metadata(), CALL_SECONDS)
    producer.commit_transaction(CALL_SECONDS)
    os.write(1, f"copied {len(messages)}\n".encode())


if __name__ == "__main__":
    main(*sys.argv[1:])
