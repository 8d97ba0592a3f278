"""Confluent's client for Python and its serializers work with our registry as they are."""

from __future__ import annotations

import json
from uuid import uuid4

import pytest

pytest.importorskip("confluent_kafka.schema_registry", reason="Confluent's client is not installed")

from confluent_kafka.schema_registry import Schema, SchemaReference, SchemaRegistryClient, SchemaRegistryError
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.schema_registry.json_schema import JSONDeserializer, JSONSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufDeserializer, ProtobufSerializer
from confluent_kafka.serialization import MessageField, SerializationContext

import millpond
from millpond.errors import InvalidRecord
from millpond.serde import Avro, JsonSchema, Protobuf
from millpond.v1 import errors_pb2, schemas_pb2
from tests.support.gateway import running

ORDER = {"type": "record", "name": "Order", "fields": [{"name": "id", "type": "long"}]}
NOTE = {"name": "note", "type": "string"}


def avro(*fields):
    return Schema(json.dumps(ORDER | {"fields": [*ORDER["fields"], *fields]}), "AVRO")


@pytest.fixture
def registry(gateway):
    with SchemaRegistryClient({"url": f"http://{gateway.address}/schemas"}) as client:
        yield client


@pytest.fixture
def topic_name():
    return f"topic-{uuid4().hex[:8]}"


def value_of(topic):
    return SerializationContext(topic, MessageField.VALUE)


def refusal(call, *arguments, **more):
    with pytest.raises(SchemaRegistryError) as refused:
        call(*arguments, **more)
    return refused.value.http_status_code, refused.value.error_code


@pytest.mark.everyday
def test_versions_are_registered_found_and_deleted(registry, topic_name):
    first = registry.register_schema(topic_name, avro())
    second = registry.register_schema(topic_name, avro(NOTE | {"default": ""}))
    assert registry.get_versions(topic_name) == [1, 2]
    assert registry.get_latest_version(topic_name).schema_id == second != first
    assert registry.lookup_schema(topic_name, avro()).version == 1
    assert json.loads(registry.get_schema(first).schema_str) == ORDER
    assert topic_name in registry.get_subjects()
    assert registry.delete_version(topic_name, 2) == 2
    assert registry.get_versions(topic_name) == [1]
    assert registry.delete_subject(topic_name) == [1]
    assert topic_name not in registry.get_subjects()
    assert registry.delete_subject(topic_name, permanent=True) == [1, 2]
    assert refusal(registry.get_versions, topic_name) == (404, 40401)


def test_versions_have_to_be_compatible(registry, topic_name):
    registry.register_schema(topic_name, avro())
    assert refusal(registry.register_schema, topic_name, avro(NOTE)) == (409, 409)
    assert not registry.test_compatibility(topic_name, avro(NOTE))
    registry.set_compatibility(topic_name, "FORWARD")
    assert registry.get_compatibility(topic_name) == "FORWARD"
    assert registry.test_compatibility(topic_name, avro(NOTE))
    registry.register_schema(topic_name, avro(NOTE))


def test_a_schema_that_others_use_stays(registry, topic_name):
    registry.register_schema(f"{topic_name}/Order", avro())
    holder = {"type": "record", "name": "Basket", "fields": [{"name": "first", "type": "Order"}]}
    references = [SchemaReference("Order", f"{topic_name}/Order", 1)]
    registry.register_schema(topic_name, Schema(json.dumps(holder), "AVRO", references))
    assert registry.get_latest_version(topic_name).schema.references == references
    assert refusal(registry.delete_subject, f"{topic_name}/Order") == (422, 42206)
    assert refusal(registry.register_schema, topic_name, Schema(json.dumps(holder), "AVRO")) == (422, 42201)


def test_avro_messages_are_written_and_read(registry, topic_name):
    data = AvroSerializer(registry, avro().schema_str)({"id": 7}, value_of(topic_name))
    assert AvroDeserializer(registry)(data, value_of(topic_name)) == {"id": 7}
    assert registry.get_versions(f"{topic_name}-value") == [1]


def test_json_messages_are_written_and_read(registry, topic_name):
    schema = {"title": "Order", "type": "object", "properties": {"id": {"type": "integer"}}}
    data = JSONSerializer(json.dumps(schema), registry)({"id": 7}, value_of(topic_name))
    read = JSONDeserializer(None, schema_registry_client=registry)
    assert read(data, value_of(topic_name)) == {"id": 7}


def test_protobuf_messages_are_written_and_read(registry, topic_name):
    sent = schemas_pb2.GetSchemaResponse(schema=schemas_pb2.Schema(kind="AVRO", text="x"))
    options = {"use.deprecated.format": False}
    data = ProtobufSerializer(schemas_pb2.GetSchemaResponse, registry, options)(sent, value_of(topic_name))
    read = ProtobufDeserializer(schemas_pb2.GetSchemaResponse, options, registry)
    assert read(data, value_of(topic_name)) == sent
    text = registry.get_latest_version(f"{topic_name}-value").schema.schema_str
    assert "message GetSchemaResponse {" in text
    # A map, an enum, and other things that are printed.
    sent = errors_pb2.ErrorDetail(message="m", facts={"a": "b"})
    data = ProtobufSerializer(errors_pb2.ErrorDetail, registry, options)(sent, value_of(f"{topic_name}-2"))
    assert (
        "map<string, string> facts = 3;"
        in registry.get_latest_version(f"{topic_name}-2-value").schema.schema_str
    )


async def test_our_serializers_and_theirs_read_each_other(registry, cluster, topic_name):
    schema = {"title": "Order", "type": "object", "properties": {"id": {"type": "integer"}}}
    message, options = errors_pb2.ErrorDetail(message="m"), {"use.deprecated.format": False}
    their_message = ProtobufSerializer(errors_pb2.ErrorDetail, registry, options)
    async with millpond.connect(cluster.bootstrap) as client:
        pairs = [
            (Avro(client, ORDER, register=True), {"id": 7}, AvroSerializer(registry, avro().schema_str)),
            (
                JsonSchema(client, schema, register=True),
                {"id": 7},
                JSONSerializer(json.dumps(schema), registry),
            ),
            (Protobuf(client, errors_pb2.ErrorDetail, register=True), message, their_message),
        ]
        for number, (ours, value, theirs) in enumerate(pairs):
            name = f"{topic_name}-{number}"
            ctx = millpond.SerdeContext(name, "value")
            data = ours.encode(value, ctx)
            assert data == theirs(value, value_of(name))
            assert ours.decode(data, ctx) == value
            assert registry.get_versions(f"{name}-value") == [1]
            with pytest.raises(InvalidRecord, match="str" if number == 2 else "id"):
                ours.encode("seven" if number == 2 else {"id": "seven"}, ctx)


def test_the_registry_has_a_port_of_its_own_if_asked_for(cluster, topic_name):
    with running(cluster.bootstrap, "--schemas", "127.0.0.1:0") as both:
        with SchemaRegistryClient({"url": f"http://{both.ready['schemas']}"}) as registry:
            registry.register_schema(topic_name, avro())
            assert registry.get_versions(topic_name) == [1]
        assert both.ok("GET", f"/schemas/subjects/{topic_name}/versions") == [1]
