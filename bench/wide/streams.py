"""Rows for records, tables, transactions and scheduled messages."""

from __future__ import annotations

import time
from contextlib import closing
from itertools import islice

import confluent_kafka
from paho.mqtt import publish

from bench.wide.stage import WAIT_SECONDS, Stage
from tests.support.gateway import open_stream

VALUE = 100 * b"x"


def keys(count: int) -> list[bytes]:
    return [b"%d" % number for number in range(count)]


def writes(stage: Stage, size: int) -> None:
    """Keyed records are written through each interface."""
    topic, count = stage.topic("events"), 10 * size
    stage.producer.send(topic, VALUE)
    with stage.timed("SDK, send_many", count):
        stage.producer.send_many(topic, [VALUE] * count, keys=keys(count))
    with stage.timed("SDK, send", size):
        for key in keys(size):
            stage.producer.send(topic, VALUE, key=key)
    with (
        stage.client.producer(transactional_id="writer") as producer,
        stage.timed("SDK, transaction", size // 10),
    ):
        for key in keys(size // 10):
            with producer.transaction():
                producer.enqueue(topic, VALUE, key=key)
    with stage.timed("command line", count):
        stage.command("produce", topic, lines=count * (VALUE + b"\n"))
    messages = [{"key": key.decode(), "value": VALUE.decode()} for key in keys(size)]
    with stage.timed("HTTP, many in a request", size):
        stage.gateway.ok("POST", f"/v1/topics/{topic}/messages", messages)
    with stage.timed("HTTP, one in a request", size), stage.http() as call:
        for message in messages:
            call("POST", f"/v1/topics/{topic}/messages", message)
    kafka, of_kafka = (
        confluent_kafka.Producer({"bootstrap.servers": stage.gateway.ready["kafka"]}),
        stage.topic("kafka"),
    )
    with stage.timed("Kafka", count):
        for key in keys(count):
            kafka.produce(of_kafka, VALUE, key)
        assert not kafka.flush(WAIT_SECONDS)
    host, _, port = stage.gateway.ready["mqtt"].rpartition(":")
    with stage.timed("MQTT, one at a time", size):
        publish.multiple([(f"sensors/{number}", VALUE, 1, False) for number in range(size)], host, int(port))


def reads(stage: Stage, size: int) -> None:
    """A topic is read through each interface, and its end is looked at."""
    topic, count = stage.topic("events"), 10 * size
    stage.producer.send_many(topic, [VALUE] * count, keys=keys(count))
    for row, group in (("SDK", None), ("SDK, in a group", "readers")):
        with stage.timed(row, count), stage.client.consumer(topic, group=group, stop="end") as consumer:
            assert sum(1 for _ in consumer) == count
    with stage.timed("command line", count):
        assert stage.command("consume", topic).count(VALUE) == count
    with (
        stage.timed("HTTP, event stream", count),
        open_stream(stage.gateway, f"/v1/topics/{topic}/stream") as stream,
    ):
        assert len(list(islice((line for line in stream if line.startswith(b"data")), count))) == count
    options = {
        "bootstrap.servers": stage.gateway.ready["kafka"],
        "group.id": "kafka",
        "auto.offset.reset": "earliest",
    }
    with stage.timed("Kafka, in a group", count), closing(confluent_kafka.Consumer(options)) as kafka:
        kafka.subscribe([topic])
        assert len(kafka.consume(count, WAIT_SECONDS)) == count
    stage.repeat("SDK, describe a group", lambda: stage.admin.describe_group("readers"))
    stage.repeat(
        "HTTP, a page of messages", lambda: stage.gateway.ok("GET", f"/v1/topics/{topic}/messages?limit=20")
    )


def tables(stage: Stage, size: int) -> None:
    """A table is loaded and changed."""
    topic, count = stage.topic("prices", cleanup_policy="compact"), 10 * size
    stage.producer.send_many(topic, [VALUE] * count, keys=keys(count))
    with stage.timed("load", count), stage.client.table(topic) as table:
        assert len(table) == count
    with stage.client.table(topic) as table, stage.timed("set", size):
        for key in keys(size):
            table.set(key, b"new")


def schedules(stage: Stage, size: int) -> None:
    """Messages are scheduled, listed, cancelled and delivered."""
    topic, count = stage.topic("mails"), 10 * size
    with stage.timed("command line, schedule", count):
        stage.command("produce", topic, "--delay", "1h", lines=count * b"hello\n")
    with stage.timed("SDK, schedule", size):
        for number in range(size):
            stage.producer.schedule(topic, VALUE, delay=3600, id=f"mail-{number}")
    stage.repeat("SDK, list", lambda: stage.admin.list_scheduled(topic))
    stage.repeat("HTTP, list", lambda: stage.gateway.ok("GET", f"/v1/topics/{topic}/scheduled"))
    with stage.timed("SDK, cancel", size):
        assert all(stage.producer.cancel(topic, f"mail-{number}") for number in range(size))
    with stage.timed("command line, cancel all", count):
        stage.command("scheduled", "cancel", topic, "--all")
    with stage.timed("command line, schedule and deliver", count):
        stage.command("produce", topic, "--delay", "1s", lines=count * b"hello\n")
        deadline = time.monotonic() + WAIT_SECONDS
        while stage.admin.list_scheduled(topic, limit=1) and time.monotonic() < deadline:
            time.sleep(0.2)
        assert not stage.admin.list_scheduled(topic, limit=1)
