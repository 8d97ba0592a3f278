"""Callers over HTTP write and read Avro and Protobuf as JSON, beside clients with serializers."""

from __future__ import annotations

import json
from base64 import b64decode
from decimal import Decimal

import pytest

pytest.importorskip("fastavro", reason="the extra `schemas` is not installed")

import millpond.sync
from millpond.admin.schemas import Schema
from millpond.serde import Avro
from millpond.wire.schemas.framing import framed
from tests.support.avro import record

ORDER = record(
    "Order", id="long", price={"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2}
)
SHOP = """syntax = "proto3"; package shop; import "google/protobuf/timestamp.proto";
message Order { int32 order_id = 1; google.protobuf.Timestamp at = 2; } message Refund { string why = 1; }"""


@pytest.fixture
def sync_client(cluster):
    with millpond.sync.connect(cluster.bootstrap) as found:
        yield found


@pytest.fixture
def topic_with(gateway, sync_client, request):
    def make(kind, text, schema="required"):
        name = request.node.name[:60].removeprefix("test_")
        sync_client.admin.register_schema(f"{name}-value", Schema(text=text, kind=kind))
        gateway.ok("POST", "/v1/topics", {"name": name, "partitions": 1, "config": {"schema": schema}})
        return name

    return make


def read(gateway, topic):
    return gateway.ok("GET", f"/consume?topic={topic}&partition=0&offset=0")["messages"]


def test_avro_is_taken_and_shown_as_json(gateway, sync_client, topic_with):
    topic = topic_with("AVRO", json.dumps(ORDER))
    gateway.ok("POST", "/produce", {"topic": topic, "value": {"id": 1, "price": 19.99}})
    values = [{"id": 2, "price": "0.50"}, {"id": "three", "price": 1}, None]
    answer = gateway.call("POST", f"/v1/topics/{topic}/messages", [{"value": each} for each in values])
    assert (answer.status, [each.get("offset") for each in answer.json["results"]]) == (400, [1, None, 2])
    assert 'id: "three" is not a valid long' in answer.error["message"]

    orders = [{"id": 1, "price": "19.99"}, {"id": 2, "price": "0.50"}]
    first, second, tombstone = read(gateway, topic)
    assert [first["decoded"], second["decoded"]] == orders
    assert (first["headers"], second["headers"], "decoded" in tombstone) == ({}, {}, False)
    stored = Avro(sync_client).decode(
        b64decode(first["value"]["base64"]), millpond.SerdeContext(topic, "value")
    )
    assert stored == {"id": 1, "price": Decimal("19.99")}
    jobs = gateway.ok("POST", f"/v1/queues/{topic}/receive", {"group": "g", "max": 2, "wait": 10})["messages"]
    assert jobs[0]["decoded"] == orders[0]


def test_a_new_version_counts_before_a_value_is_refused(gateway, sync_client, topic_with):
    topic = topic_with("AVRO", json.dumps(record(a="int")))
    gateway.ok("POST", "/produce", {"topic": topic, "value": {"a": 1}})
    sync_client.admin.register_schema(
        f"{topic}-value", Schema(text=json.dumps(record(a="long")), kind="AVRO")
    )
    gateway.ok("POST", "/produce", {"topic": topic, "value": {"a": 2**40}})
    assert [each["decoded"] for each in read(gateway, topic)] == [{"a": 1}, {"a": 2**40}]


def test_protobuf_is_taken_and_shown_as_json(gateway, topic_with):
    topic = topic_with("PROTOBUF", SHOP)
    values = [{"order_id": 7, "at": "2026-12-27T09:00:00Z"}, {"@type": "shop.Refund", "why": "late"}]
    gateway.ok("POST", f"/v1/topics/{topic}/messages", [{"value": each} for each in values])
    assert [each["decoded"] for each in read(gateway, topic)] == values
    for value, words in (({"order": 7}, '"order"'), ({"@type": "shop.None"}, "no message"), ([7], "object")):
        answer = gateway.call("POST", "/produce", {"topic": topic, "value": value})
        assert (answer.status, words in answer.error["message"]) == (400, True)


def test_other_values_stay_as_they_are(gateway, sync_client, topic_with):
    topic = topic_with("AVRO", json.dumps({"type": "array", "items": "null"}), schema="none")
    known = sync_client.admin.get_schema(f"{topic}-value").id
    gateway.ok("POST", "/produce", {"topic": topic, "value": [None]})
    with sync_client.producer() as producer:
        producer.send_many(topic, [framed(999_999, b"\0"), framed(known, b"\x80" * 5 + b"\x40\0"), bytes(8)])
    found = read(gateway, topic)
    assert found[0]["value"] == [None]
    assert ["decoded" in each for each in found] == [False] * 4


def test_a_repeat_writes_nothing_twice_when_a_refused_value_fits_by_now(gateway, sync_client):
    topic, to = "repeated-json", "/v1/topics/repeated-json/messages"
    gateway.ok("POST", "/v1/topics", {"name": topic, "partitions": 2, "config": {"schema": "required"}})
    messages = [{"value": {"a": 2**40}, "partition": 1}, {"value": {"a": 1}, "partition": 0}]
    for kind in ("int", "long"):
        sync_client.admin.register_schema(
            f"{topic}-value", Schema(text=json.dumps(record(a=kind)), kind="AVRO")
        )
        answer = gateway.call("POST", to, messages, Idempotency_Key="once")
    assert answer.json["results"][0]["offset"] == 0
    assert [each["decoded"] for each in read(gateway, topic)] == [{"a": 1}]


def test_a_text_that_looks_like_json_stays_that_text(gateway, topic_with):
    topic = topic_with("AVRO", '["null", "long", "string"]')
    texts = ['"quoted"', "null", "7", "{name}", '{"a": 1}']
    for values in (texts, [*texts, 7]):
        gateway.ok("POST", f"/v1/topics/{topic}/messages", [{"value": each} for each in values])
    for value in ("8", 8):
        gateway.ok("POST", "/produce", {"topic": topic, "value": value})
    found = gateway.ok("GET", f"/consume?topic={topic}&partition=0&offset=0&count=20")["messages"]
    assert [each["decoded"] for each in found] == [*texts, *texts, 7, "8", 8]


def test_json_that_protobuf_would_take_for_another_value_is_refused(gateway, topic_with):
    fields = "bytes data = 1; repeated Kind kinds = 2; int32 order_id = 3;"
    fields += " map<string, double> rates = 4; M next = 5;"
    topic = topic_with(
        "PROTOBUF", f'syntax = "proto3"; enum Kind {{ A = 0; B = 1; }} message M {{ {fields} }}'
    )
    for value, words in (
        ({"next": {"data": "hello, world!!"}}, "base64"),
        ({"kinds": [1.5]}, "kinds: 1.5"),
        ({"order_id": 1, "orderId": 2}, "twice"),
        ({"rates": {"a": True}}, "rates: true"),
    ):
        assert words in gateway.call("POST", "/produce", {"topic": topic, "value": value}).error["message"]
    fitting = {"next": {"data": "/w=="}, "kinds": ["B"], "order_id": 1, "rates": {"a": 1.5}}
    gateway.ok("POST", "/produce", {"topic": topic, "value": fitting})
    assert [each["decoded"] for each in read(gateway, topic)] == [fitting]
