"""Records through two Kafka gateways of one cluster, written and read by clients of both kinds."""

from __future__ import annotations

import pytest

import millpond.sync
from millpond.testing import LocalCluster
from tests.integration.kafka.library_records import read, write

NOON_MS = 1_700_000_000_000


SHAPES: list[dict[str, object]] = [
    {"value": b"plain"},
    {"value": b"with a key", "key": b"k"},
    {"value": None, "key": b"deleted"},
    {"value": b"", "key": b""},
    {"value": b"early", "timestamp": NOON_MS - 5000},
    {"value": b"headers", "headers": [("a", b"1"), ("null", None), ("a", b""), ("ü", b"\xff")]},
]


@pytest.mark.parametrize("compression", ["none", "gzip", "snappy", "lz4", "zstd"])
def test_records_of_every_shape_come_back_through_another_gateway(
    gateways: tuple[str, str], topic: str, compression: str
):
    messages = [{"timestamp": NOON_MS, **shape} for shape in SHAPES]
    messages.append({"value": bytes(50_000), "timestamp": NOON_MS})  # so that compression is worth it
    offsets = write(gateways[0], topic, messages, **{"compression.type": compression})
    assert offsets == list(range(len(messages)))
    found = read(gateways[1], topic, len(messages))
    for offset, (message, sent) in enumerate(zip(found, messages, strict=True)):
        assert message.offset() == offset
        assert (message.key(), message.value()) == (sent.get("key"), sent["value"])
        assert message.headers() == sent.get("headers")
        assert message.timestamp()[1] == sent["timestamp"]


def test_both_kinds_of_clients_read_both_kinds_of_records_at_the_same_offsets(
    gateways: tuple[str, str], kafka_cluster: LocalCluster, topic: str
):
    with millpond.sync.connect(kafka_cluster.bootstrap) as client:
        with client.producer(compression="lz4") as producer:
            own = [producer.send(topic, value=b"ours", key=b"k", headers={"h": b"1"}, partition=0).offset]
        own += write(gateways[0], topic, [{"value": b"theirs", "headers": [("h", b"2")]}])
        assert own == [0, 1]
        with client.consumer(topic, stop="end") as consumer:
            records = list(consumer)
    assert [(record.offset, record.value, record.headers["h"]) for record in records] == [
        (0, b"ours", b"1"),
        (1, b"theirs", b"2"),
    ]
    found = read(gateways[1], topic, 2)
    assert [(each.offset(), each.value(), each.key()) for each in found] == [
        (0, b"ours", b"k"),
        (1, b"theirs", None),
    ]
