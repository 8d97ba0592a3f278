"""Schemas on three brokers: the registry, and topics that take only values that match, however they come.

Rule C2. One cluster serves all of these tests; the last one kills a broker.
"""

from __future__ import annotations

import asyncio
import json
import socket
from datetime import UTC, datetime
from unittest.mock import AsyncMock
from uuid import uuid4

import pytest

import millpond
from millpond.admin.schemas import Schema, SchemaReference
from millpond.errors import (
    BrokerNotReady,
    IncompatibleSchema,
    InvalidRecord,
    InvalidSchema,
    PartialDelivery,
    UnknownSchema,
)
from millpond.serde import Avro, JsonSchema, Protobuf
from millpond.testing import LocalCluster
from millpond.v1 import errors_pb2
from millpond.wire.schemas.framing import framed
from tests.support.avro import record

pytest.importorskip("jsonschema_rs", reason="the extra `schemas` is not installed")

ORDER = {"type": "object", "properties": {"id": {"type": "integer"}}, "required": ["id"]}
GOOD, BAD = b'{"id":7}', b'{"id":"seven"}'


@pytest.fixture(scope="module")
def three():
    with LocalCluster(3) as found:
        yield found


@pytest.fixture
async def client_of_three(three):
    async with millpond.connect(three.bootstrap) as found:
        yield found


@pytest.fixture
def admin(client_of_three):
    return client_of_three.admin


@pytest.fixture
def subject():
    return f"subject-{uuid4().hex[:8]}"


async def test_registrations_at_once_make_one_version(admin, subject):
    found = await asyncio.gather(*(admin.register_schema(subject, {"title": subject}) for _ in range(8)))
    assert {(each.id, each.version) for each in found} == {(found[0].id, 1)}


@pytest.mark.parametrize(
    ("kind", "text"),
    [
        ("JSON", "{"),
        ("JSON", "[]"),
        ("JSON", '{"type": "objekt"}'),
        ("JSON", '{"$ref": "#/definitions/none"}'),
        ("JSON", '{"pattern": "("}'),
        ("JSON", '{"not": ' * 100_000 + "{}" + "}" * 100_000),
        ("AVRO", '{"type": "record"}'),
        ("AVRO", '{"type": "record", "name": "A", "fields": [{"name": "b", "type": "B"}]}'),
        ("AVRO", '{"type": "record", "name": "A", "fields": [{"name": "b", "type": "int", "default": "x"}]}'),
        ("PROTOBUF", "message A {"),
        ("PROTOBUF", 'syntax = "proto3"; import "none.proto"; message A {}'),
        ("PROTOBUF", 'syntax = "proto3"; import "schema.proto"; message A {}'),
        ("PROTOBUF", "AAAA"),
        ("PROTOBUF", ""),
        ("XML", "<a/>"),
    ],
)
async def test_what_is_no_schema_is_refused(admin, subject, kind, text):
    with pytest.raises(InvalidSchema):
        await admin.register_schema(subject, Schema(text=text, kind=kind))
    with pytest.raises(UnknownSchema):
        await admin.get_schema(subject)


async def test_schemas_reach_no_other_server_and_no_file(admin, subject, tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(0)
        address = f"http://127.0.0.1:{server.getsockname()[1]}/money.json"
        with pytest.raises(InvalidSchema):
            await admin.register_schema(subject, {"$ref": address})
        with pytest.raises(BlockingIOError):
            server.accept()
    file = tmp_path / "money.proto"
    file.write_text('syntax = "proto3"; message Money {}')
    for path in (str(file), f"../{tmp_path.name}/money.proto"):
        text = f'syntax = "proto3"; import "{path}"; message A {{ Money price = 1; }}'
        with pytest.raises(InvalidSchema):
            await admin.register_schema(subject, Schema(text=text, kind="PROTOBUF"))


async def test_references_that_lead_nowhere_are_refused(admin, subject):
    for version in (0, 1):
        reference = SchemaReference(name="a", subject=subject, version=version)
        with pytest.raises(InvalidSchema, match="a schema that does not exist"):
            await admin.register_schema(subject, Schema(text="{}", references=(reference,)))


async def test_large_schemas(admin, subject):
    for count in (3_000, 20_000):
        properties = {f"property-{number}": {"type": "integer"} for number in range(count)}
        whole = {"type": "object", "properties": properties}
        await admin.register_schema(f"{subject}-{count}", whole)
        if count == 3_000:
            with pytest.raises(IncompatibleSchema):
                await admin.register_schema(f"{subject}-{count}", whole | {"required": ["property-1"]})
    with pytest.raises(InvalidSchema, match="more than"):
        await admin.register_schema(subject, {"title": "x" * (1 << 20)})


async def topic(client, **config):
    name = f"topic-{uuid4().hex[:8]}"
    await client.admin.create_topic(name, partitions=3, config=config)
    return name


async def test_one_bad_record_fails_by_itself(client_of_three):
    name = await topic(client_of_three, schema="required")
    version = await client_of_three.admin.register_schema(f"{name}-value", ORDER)
    values = [framed(version.id, GOOD), GOOD] * 50
    async with client_of_three.producer() as producer:
        await producer.send_many(name, values)
        with pytest.raises(PartialDelivery) as refused:
            await producer.send_many(name, [*values, BAD, *values, framed(version.id, BAD), None, *values])
        assert sorted(refused.value.failed) == [100, 201]
        for error in refused.value.failed.values():
            assert isinstance(error, InvalidRecord)
            assert "id: " in error.reason
    described = await client_of_three.admin.describe_topic(name)
    assert sum(partition.log_end for partition in described.partitions) == 401


async def test_a_value_that_takes_for_ever_is_refused(client_of_three):
    levels = {f"d{at}": {"anyOf": [{"$ref": f"#/$defs/d{at + 1}"}] * 2} for at in range(60)}
    name = await topic(client_of_three, schema="required")
    endless = {"$ref": "#/$defs/d0", "$defs": levels | {"d60": {"type": "integer"}}}
    await client_of_three.admin.register_schema(f"{name}-value", endless)
    async with client_of_three.producer() as producer:
        with pytest.raises(InvalidRecord, match="takes too long"):
            await producer.send(name, b'"text"')
        await producer.send(name, b"7")


async def test_other_schemas_do_not_count(client_of_three):
    name, other = await topic(client_of_three, schema="required"), f"other-{uuid4().hex[:8]}"
    foreign = await client_of_three.admin.register_schema(other, {})
    async with client_of_three.producer() as producer:
        with pytest.raises(InvalidRecord, match="names no schema"):
            await producer.send(name, GOOD)
        await client_of_three.admin.register_schema(f"{name}-value", ORDER)
        await producer.send(name, GOOD)  # the new schema counts at once
        with pytest.raises(InvalidRecord, match=f"schema {foreign.id} is not registered"):
            await producer.send(name, framed(foreign.id, GOOD))
        with pytest.raises(InvalidRecord, match="id: "):
            await producer.schedule(name, BAD, delay=3600)


async def test_with_id_only_the_id_is_looked_at(client_of_three):
    name = await topic(client_of_three, schema="id")
    known = await client_of_three.admin.register_schema(f"any-{uuid4().hex[:8]}", ORDER)
    async with client_of_three.producer() as producer:
        await producer.send(name, framed(known.id, BAD))
        for value in (framed(999_999, GOOD), GOOD):
            with pytest.raises(InvalidRecord):
                await producer.send(name, value)


async def test_avro_and_protobuf(client_of_three):
    order = {"type": "record", "name": "Order", "fields": [{"name": "id", "type": "long"}]}
    message = errors_pb2.ErrorDetail(message="m", facts={"a": "b"})
    for serde, value in (
        (Avro(client_of_three, order, register=True), {"id": 7}),
        (Protobuf(client_of_three, errors_pb2.ErrorDetail, register=True), message),
    ):
        name = await topic(client_of_three, schema="required")
        async with client_of_three.producer(value_serializer=serde) as producer:
            await producer.send(name, value)
        version = await client_of_three.admin.get_schema(f"{name}-value")
        async with client_of_three.producer() as producer:
            with pytest.raises(InvalidRecord, match="does not accept the value"):
                await producer.send(name, framed(version.id, b"\0\xff\xff"))
    assert isinstance(version.schema, Schema)
    assert json.loads(json.dumps(version.as_dict()))["kind"] == "PROTOBUF"


async def test_serializers_refuse_values_that_would_be_read_as_others(client_of_three, subject):
    fields = [{"name": "count", "type": "int"}, {"name": "paid", "type": "boolean"}]
    schema = {"type": "record", "name": "Order", "fields": fields}
    avro, context = Avro(client_of_three, schema, register=True), millpond.SerdeContext(subject, "value")
    for name, value in (("count", 1.5), ("count", 1 << 40), ("paid", "no")):
        with pytest.raises(InvalidRecord, match=name):
            avro.encode({"count": 1, "paid": True, name: value}, context)
    anything = JsonSchema(client_of_three, {}, register=True, subject=subject)
    for value in (float("nan"), object()):
        with pytest.raises(InvalidRecord):
            anything.encode({"price": value}, context)


async def test_a_serializer_reads_times_that_python_cannot_hold_as_numbers(client_of_three, subject):
    schema = record(until={"type": "long", "logicalType": "timestamp-millis"})
    avro, context = Avro(client_of_three, schema, register=True), millpond.SerdeContext(subject, "value")
    for until in (2**63 - 1, datetime(2026, 12, 27, tzinfo=UTC)):
        assert avro.decode(avro.encode({"until": until}, context), context) == {"until": until}


async def test_a_registered_schema_with_a_default_that_does_not_fit_stays_usable(
    client_of_three, admin, subject
):
    document = record("Old") | {"fields": [{"name": "a", "type": "int", "default": 2**40}]}
    schema, name = (
        Schema(text=json.dumps(document), kind="AVRO"),
        await topic(client_of_three, schema="required"),
    )
    with pytest.raises(InvalidSchema, match="the default does not fit"):
        await admin.register_schema(subject, schema)
    await admin.set_schema_settings(subject, mode="IMPORT")
    await admin.register_schema(subject, schema, id=70_000)
    assert (await admin.find_schema(subject, schema)).id == 70_000
    async with client_of_three.producer(
        value_serializer=Avro(client_of_three, document, register=True)
    ) as producer:
        await producer.send(name, {"a": 1})
    fixed = Schema(text=json.dumps(record("Old", a="int")), kind="AVRO")
    assert (await admin.register_schema(f"{name}-value", fixed)).version == 2


async def test_a_serializer_finds_what_a_schema_names_relative_to_its_id(
    client_of_three, subject, monkeypatch
):
    """Also if the registry did not answer at the first attempt."""
    await client_of_three.admin.register_schema(f"{subject}-money", {"type": "number"})
    order = {"$id": "https://shop.example/order.json", "properties": {"price": {"$ref": "money.json"}}}
    money = SchemaReference(name="money.json", subject=f"{subject}-money", version=1)
    await client_of_three.admin.register_schema(
        subject, Schema(text=json.dumps(order), kind="JSON", references=(money,))
    )
    orders, context = JsonSchema(client_of_three, subject=subject), millpond.SerdeContext("orders", "value")
    with monkeypatch.context() as patch:
        patch.setattr(
            "millpond.serde.referenced_schemas", AsyncMock(side_effect=BrokerNotReady(reason="no leader"))
        )
        with pytest.raises(BrokerNotReady):
            orders.encode({"price": 9.5}, context)
    assert orders.encode({"price": 9.5}, context).endswith(b'{"price":9.5}')
    with pytest.raises(InvalidRecord, match="price"):
        orders.encode({"price": "high"}, context)


async def test_a_reference_is_resolved_against_the_schema_in_which_it_stands(client_of_three, admin):
    """Two folders have a `money.json` each."""
    name = await topic(client_of_three, schema="required")

    async def register(subject, document=None, **used):
        document = document or {"properties": {key: {"$ref": path} for key, (path, _) in used.items()}}
        references = tuple(SchemaReference(name=path, subject=other) for path, other in used.values())
        await admin.register_schema(
            f"{name}-{subject}", Schema(text=json.dumps(document), references=references)
        )
        return f"{name}-{subject}"

    line = await register("line", price=("money.json", await register("text", {"type": "string"})))
    cents = await register("cents", {"type": "integer"})
    await register("value", line=("common/line.json", line), total=("money.json", cents))
    serde, context = JsonSchema(client_of_three), millpond.SerdeContext(name, "value")
    async with client_of_three.producer() as producer:
        await producer.send(name, serde.encode({"line": {"price": "1.50"}, "total": 150}, context))
        for value, place in (({"line": {"price": 150}}, "line/price: "), ({"total": "1.50"}, "total: ")):
            with pytest.raises(InvalidRecord, match=place):
                serde.encode(value, context)
            with pytest.raises(InvalidRecord, match=place):
                await producer.send(name, json.dumps(value).encode())


async def test_a_serializer_writes_priorities_with_the_subject_of_their_topic(client_of_three):
    name = await topic(client_of_three, schema="required")
    async with client_of_three.producer(
        value_serializer=JsonSchema(client_of_three, ORDER, register=True)
    ) as producer:
        await producer.send(name, {"id": 7}, priority="high")
    assert await client_of_three.admin.list_schemas(f"{name}.high-value") == []


@pytest.mark.proofs
async def test_what_was_answered_survives_the_loss_of_the_registry(three, admin, subject):
    await admin.set_schema_settings(subject, compatibility="NONE")
    found = [await admin.register_schema(subject, {"title": str(number)}) for number in range(20)]
    leader = await asyncio.to_thread(three.leader, "__schemas")
    three.kill(leader)
    try:
        assert [each.id for each in await admin.list_schemas(subject)] == [each.id for each in found]
        more = await admin.register_schema(subject, {"title": "after"})
        assert (more.version, more.id) == (21, found[-1].id + 1)
        assert (await admin.schema_settings(subject)).compatibility == "NONE"
    finally:
        await three.aio.restart(leader)
