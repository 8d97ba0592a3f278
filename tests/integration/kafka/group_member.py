"""A process that reads a topic as a member of a group: `ADDRESS GROUP TOPIC STRATEGY`.

It prints what it has read: in each line a partition, and the offsets of records in it. What is printed is
committed before more is read. It ends with standard input. With the strategy `consumer`, the cluster assigns.
"""

from __future__ import annotations

import os
import sys
import threading
from contextlib import suppress

from confluent_kafka import Consumer, KafkaException, TopicPartition


def main(address: str, group: str, topic: str, strategy: str) -> None:
    classic = {
        "session.timeout.ms": 6000,
        "heartbeat.interval.ms": 500,
        "partition.assignment.strategy": strategy,
    }
    consumer = Consumer(
        {
            "bootstrap.servers": address,
            "group.id": group,
            "auto.offset.reset": "earliest",
            "enable.auto.commit": False,
            "reconnect.backoff.max.ms": 500,
            "log_level": 0,
        }
        | ({"group.protocol": "consumer"} if strategy == "consumer" else classic)
    )
    done: dict[int, int] = {}

    def commit() -> None:
        offsets = [TopicPartition(topic, partition, offset) for partition, offset in done.items()]
        if offsets:
            consumer.commit(offsets=offsets, asynchronous=False)
            done.clear()

    def revoked(_: Consumer, partitions: list[TopicPartition]) -> None:
        with suppress(KafkaException):  # they are read again, and the test tells
            commit()
        done.clear()

    def lost(_: Consumer, partitions: list[TopicPartition]) -> None:
        done.clear()

    consumer.subscribe([topic], on_revoke=revoked, on_lost=lost)
    ended = threading.Event()
    threading.Thread(target=lambda: (sys.stdin.read(), ended.set()), daemon=True).start()
    while not ended.is_set():
        read: dict[int, list[int]] = {}
        for message in consumer.consume(50, 0.1):
            if message.error() is None:
                read.setdefault(message.partition(), []).append(message.offset())
            else:
                print(f"member {os.getpid()} was told {message.error()}", file=sys.stderr)
        for partition, offsets in read.items():
            say(f"{partition} {' '.join(map(str, offsets))}")
            done[partition] = offsets[-1] + 1
        try:
            commit()
        except KafkaException:  # no gateway now, or a rebalance: it is tried again
            continue
    consumer.close()


def say(line: str) -> None:
    os.write(1, f"{line}\n".encode())  # whole, also if the process is killed


if __name__ == "__main__":
    main(*sys.argv[1:])
