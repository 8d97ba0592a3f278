"""A process that copies a topic in transactions: `ADDRESS TOPIC COPY ID`. It ends with standard input.

It prints a line for each transaction that it has committed, and starts over after every error. It also does
so if a transaction hangs: `send_offsets_to_transaction` of librdkafka 2.16 can wait for ever, past its own
time-out, after the group's coordinator has gone.
"""

from __future__ import annotations

import os
import sys
import threading

from confluent_kafka import Consumer, KafkaException, Producer

CALL_SECONDS = 30
HANG_SECONDS = 12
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
                watchdog = threading.Timer(HANG_SECONDS, start_over, ["a transaction hangs"])
                watchdog.start()
                copy_all(consumer, producer, messages, copy)
                watchdog.cancel()
    except KafkaException as error:
        start_over(str(error))
    os._exit(0)


def start_over(reason: str) -> None:
    os.write(1, f"again: {reason}\n".encode())
    os.execv(sys.executable, sys.orig_argv)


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
