"""What users of other schema registries and serializers have reported: none of it happens here."""

from __future__ import annotations

import json
from base64 import b64decode
from concurrent.futures import ThreadPoolExecutor
from datetime import date
from decimal import Decimal
from uuid import uuid4

import pytest

pytest.importorskip("confluent_kafka.schema_registry", reason="Confluent's client is not installed")

from confluent_kafka.schema_registry import Schema, SchemaReference, SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.schema_registry.json_schema import JSONDeserializer, JSONSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufSerializer
from confluent_kafka.serialization import MessageField, SerializationContext
from google.protobuf import descriptor_pb2

import millpond
from millpond.serde import Avro
from millpond.v1 import errors_pb2
from tests.support.gateway import running


@pytest.fixture
def registry(gateway):
    with SchemaRegistryClient({"url": f"http://{gateway.address}/schemas"}) as client:
        yield client


@pytest.fixture
def subject():
    return f"report/{uuid4().hex[:8]}"  # with a slash, as Protobuf's have it


def record(*fields, name="R"):
    return {"type": "record", "name": name, "fields": [{"name": key, "type": kind} for key, kind in fields]}


def avro(schema, *references):
    return Schema(json.dumps(schema), "AVRO", list(references))


def path(subject):
    return f"/schemas/subjects/{subject.replace('/', '%2F')}/versions"


def test_symbols_of_an_enum_count(registry, subject):
    """With FULL compatibility, none can be added or removed; with a default for unknown ones they can."""
    registry.set_compatibility(subject, "FULL")

    def enum(*symbols, **more):
        return avro(record(("e", {"type": "enum", "name": "E", "symbols": symbols, **more})))

    registry.register_schema(subject, enum("A", "B", "C"))
    assert not registry.test_compatibility(subject, enum("A", "C"))
    assert not registry.test_compatibility(subject, enum("A", "B", "C", "D"))
    registry.set_compatibility(subject, "BACKWARD")
    assert registry.test_compatibility(subject, enum("A", "C", default="A"))


def test_records_within_unions_arrays_and_maps_count(registry, subject):
    def within(*fields):
        inner = record(*fields, name="Inner")
        return avro(
            record(
                ("u", ["null", {"type": "array", "items": inner}]), ("m", {"type": "map", "values": "Inner"})
            )
        )

    registry.register_schema(subject, within(("a", "string")))
    assert not registry.test_compatibility(subject, within(("a", "string"), ("b", "int")))
    assert registry.test_compatibility(subject, within(("a", ["string", "null"])))


def test_an_enum_in_a_schema_of_its_own_can_grow(registry, subject):
    def enum(*symbols):
        return avro({"type": "enum", "name": "Country", "symbols": symbols, "default": "OTHER"})

    for number, symbols in enumerate((("OTHER", "DE"), ("OTHER", "DE", "PL")), start=1):
        registry.register_schema(f"{subject}-country", enum(*symbols))
        reference = SchemaReference("Country", f"{subject}-country", number)
        registry.register_schema(subject, avro(record(("c", ["null", "Country"])), reference))
    assert registry.get_versions(subject) == [1, 2]


def test_a_deleted_schema_becomes_a_new_version(gateway, registry, subject):
    registry.set_compatibility(subject, "NONE")
    first = registry.register_schema(subject, avro("int"))
    registry.register_schema(subject, avro("string"))
    for version in (1, 2):
        registry.delete_version(subject, version)
    assert gateway.ok("POST", path(subject), {"schema": '"int"'})["id"] == first
    assert gateway.ok("GET", path(subject)) == [3]


def test_what_was_deleted_for_good_does_not_come_back(gateway, registry, subject):
    texts = [json.dumps(record(("a", "int"), name=f"R{uuid4().hex}")) for _ in range(2)]
    first = registry.register_schema(subject, Schema(texts[0], "AVRO"))
    for permanent in (False, True):
        registry.delete_subject(subject, permanent=permanent)
    second = gateway.ok("POST", path(subject), {"schema": texts[1]})
    assert second["id"] > first
    assert gateway.ok("GET", path(subject)) == [1]


def test_answers_have_the_fields_that_clients_know(gateway, subject):
    """Also for a subject with a setting of its own, and for requests of clients that send empty fields."""
    body = {"schema": '"int"', "schemaType": "AVRO", "references": [], "metadata": None, "ruleSet": None}
    gateway.ok("PUT", f"/schemas/config/{subject.replace('/', '%2F')}", {"compatibility": "FULL"})
    gateway.ok("POST", path(subject), body)
    found = gateway.ok("GET", f"{path(subject)}/latest")
    assert found.keys() == {"subject", "id", "version", "schema"}


def test_reasons_are_told_if_asked_for(gateway, registry, subject):
    registry.register_schema(subject, avro("int"))
    asked = f"/schemas/compatibility/subjects/{subject.replace('/', '%2F')}/versions/latest?verbose=true"
    answer = gateway.ok("POST", asked, {"schema": '"string"'})
    assert not answer["is_compatible"]
    assert answer["messages"]


def test_protobuf_comes_and_goes_as_descriptors(gateway, registry, subject):
    topic = subject.replace("/", "-")
    send = ProtobufSerializer(errors_pb2.ErrorDetail, registry, {"use.deprecated.format": False})
    context = SerializationContext(topic, MessageField.VALUE)
    data = send(errors_pb2.ErrorDetail(message="m"), context)
    latest = {"use.deprecated.format": False, "auto.register.schemas": False, "use.latest.version": True}
    assert (
        ProtobufSerializer(errors_pb2.ErrorDetail, registry, latest)(
            errors_pb2.ErrorDetail(message="m"), context
        )
        == data
    )
    schema_id = int.from_bytes(data[1:5], "big")
    told = gateway.ok("GET", f"/schemas/schemas/ids/{schema_id}?format=serialized")["schema"]
    file = descriptor_pb2.FileDescriptorProto.FromString(b64decode(told))
    assert "ErrorDetail" in [message.name for message in file.message_type]


async def test_logical_types_in_unions(cluster, registry, subject):
    decimal = {"type": "bytes", "logicalType": "decimal", "precision": 10, "scale": 2}
    day = {"type": "int", "logicalType": "date"}
    schema = record(("price", ["null", decimal]), ("day", ["null", day]))
    value, topic = {"price": Decimal("9.95"), "day": date(2026, 12, 23)}, subject.replace("/", "-")
    data = AvroSerializer(registry, json.dumps(schema))(
        value, SerializationContext(topic, MessageField.VALUE)
    )
    assert AvroDeserializer(registry)(data, SerializationContext(topic, MessageField.VALUE)) == value
    async with millpond.connect(cluster.bootstrap) as client:
        ours = Avro(client, schema)
        context = millpond.SerdeContext(topic, "value")
        assert ours.encode(value, context) == data
        assert ours.decode(data, context) == value


def test_json_schemas_that_use_others_by_relative_names(registry, subject):
    draft = "http://json-schema.org/draft-07/schema#"
    money = {"$schema": draft, "$id": "money.json", "type": "number"}
    registry.register_schema(f"{subject}-money", Schema(json.dumps(money), "JSON"))
    order = {
        "$schema": draft,
        "title": "Order",
        "type": "object",
        "properties": {"price": {"$ref": "money.json"}},
    }
    references = [SchemaReference("money.json", f"{subject}-money", 1)]
    schema = Schema(json.dumps(order), "JSON", references)
    context = SerializationContext(subject.replace("/", "-"), MessageField.VALUE)
    data = JSONSerializer(schema, registry)({"price": 9.5}, context)
    assert JSONDeserializer(schema, schema_registry_client=registry)(data, context) == {"price": 9.5}


def test_what_clients_ask_for_in_other_words(gateway, registry, subject):
    """Elsewhere, there was no version -1, which is the latest, or who accepts JSON got 406."""
    registry.register_schema(subject, avro("int"))
    registry.register_schema(subject, avro("long"))
    accepted = ("application/json", "application/vnd.schemaregistry+json, application/json; q=0.5", "*/*")
    for accept in accepted:
        assert gateway.ok("GET", f"{path(subject)}/-1", Accept=accept)["version"] == 2


def test_defaults_have_to_fit(gateway, subject):
    """Elsewhere, they were accepted, or ended in 500."""

    def asked(default):
        schema = record(("a", ["int", "null"]))
        schema["fields"][0]["default"] = default
        return {"schema": json.dumps(schema)}

    check = f"/schemas/compatibility/subjects/{subject.replace('/', '%2F')}/versions/latest"
    assert gateway.call("POST", path(subject), asked("null")).json["error_code"] == 42201
    gateway.ok("POST", path(subject), asked(None))
    assert gateway.call("POST", check, asked("null")).json["error_code"] == 42201
    assert gateway.ok("POST", check, asked(7)) == {"is_compatible": True}


def test_no_id_is_given_twice_however_many_register_at_once(cluster, gateway, subject):
    """Elsewhere, one id stood for two schemas."""
    bodies = [{"schema": json.dumps(record(("a", "int"), name=f"R{number}"))} for number in range(20)]
    with running(cluster.bootstrap) as other, ThreadPoolExecutor(8) as threads:
        found = [
            threads.submit(each.ok, "POST", path(f"{subject}-{number}-{copy}"), body)
            for number, body in enumerate(bodies)
            for copy, each in enumerate((gateway, other))
        ]
        ids = [each.result()["id"] for each in found]
        assert ids[::2] == ids[1::2]
        assert len(set(ids)) == len(bodies)
        for schema_id, body in zip(ids[::2], bodies, strict=True):
            known = other.ok("GET", f"/schemas/schemas/ids/{schema_id}")
            assert json.loads(known["schema"]) == json.loads(body["schema"])


def test_errors_begin_with_words_that_programs_know(gateway, subject):
    gateway.ok("POST", path(subject), {"schema": '"int"'})
    asked = [
        ("GET", path(f"{subject}-other"), None, "Subject not found"),
        ("GET", f"{path(subject)}/2", None, "Version not found"),
        ("GET", f"{path(subject)}/two", None, "The specified version is not a valid version id"),
        ("GET", "/schemas/schemas/ids/999999", None, "Schema not found"),
        ("POST", path(subject), {"schema": '"integer"'}, "Invalid schema"),
        ("POST", path(subject), {"schema": '"string"'}, "Schema being registered is incompatible"),
        ("PUT", "/schemas/config", {"compatibility": "SOME"}, "Invalid compatibility level"),
    ]
    for method, where, body, words in asked:
        assert gateway.call(method, where, body).json["message"].startswith(words)
