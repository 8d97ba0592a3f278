"""Dataclasses, Pydantic models and msgspec structs as serializers, deserializers and schemas."""

from __future__ import annotations

import asyncio
import io
import json
import math
from dataclasses import field, make_dataclass
from datetime import UTC, datetime
from decimal import Decimal
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Literal
from uuid import UUID, uuid4

import fastavro
import pydantic
import pytest

from millpond import Json, Plain, SerdeContext, embedded
from millpond.errors import DeserializationError, IncompatibleSchema, InvalidRecord
from millpond.serde import Avro, JsonSchema, Protobuf
from millpond.v1 import schemas_pb2
from millpond.wire.schemas.avro.from_json_schema import avro_schema_of
from tests.integration.schemas.models import Item, Order, Price, price_of
from tests.support.waiting import block_until

TEA = Order(item="tea", count=2)
TABLE = {
    "key_serializer": Item,
    "key_deserializer": Item,
    "value_serializer": Price,
    "value_deserializer": Price,
}


@pytest.mark.parametrize("run_in", [None, "process"])
@pytest.mark.everyday
async def test_a_request_and_its_reply_are_models(client, name, run_in):
    await client.admin.create_topic(name, partitions=1)
    async with client.producer(value_serializer=Order) as producer:
        async with client.worker(name, group=name, value_deserializer=Order) as worker:
            serving = asyncio.create_task(worker.run(price_of, run_in=run_in))
            assert await producer.request(name, TEA, reply_deserializer=Price) == Price(500)
            assert await producer.request(name, TEA) == b'{"cents":500}'
            with pytest.raises(DeserializationError, match="name"):
                await producer.request(name, TEA, reply_deserializer=Item)
        await serving


async def test_a_table_holds_models(client, name):
    await client.admin.create_topic(name, partitions=1, config={"cleanup_policy": "compact"})
    async with client.table(name, **TABLE) as table:
        await table.set(Item("tea"), Price(250))
        with pytest.raises(InvalidRecord, match="cents"):
            await table.set(Item("tea"), Price("free"))
        assert table.copy() == {Item("tea"): Price(250)}


@pytest.mark.parametrize("value", [TEA, Item("tea"), Price(1)])
async def test_a_model_is_a_schema(client, name, value):
    await client.admin.create_topic(name, partitions=1)
    version = await client.admin.register_schema(f"{name}-value", type(value))
    serde = JsonSchema(client, type(value))
    await serde.prepare(name)
    async with client.producer(value_serializer=serde) as producer:
        await producer.send(name, value)
    async with client.consumer(name, value_deserializer=serde, stop="end") as consumer:
        assert [record.value async for record in consumer] == [value]
    assert await client.admin.find_schema(f"{name}-value", type(value)) == version


class Basket(pydantic.BaseModel):
    at: datetime
    orders: list[Order]
    prices: dict[str, float]
    state: Literal["open", "paid"] = "open"
    last: Order | None = None
    before: Basket | None = None


BASKET = Basket(at=datetime(2026, 1, 2, tzinfo=UTC), orders=[TEA], prices={"tea": 2.5}, last=TEA)


@pytest.mark.parametrize("value", [BASKET.model_copy(update={"before": BASKET}), Item("tea"), Price(1)])
async def test_a_model_is_an_avro_schema(client, name, value):
    await client.admin.create_topic(name, partitions=1)
    serde = Avro(client, type(value), register=True)
    async with client.producer(value_serializer=serde) as producer:
        await producer.send(name, value)
    async with client.consumer(name, value_deserializer=serde, stop="end") as consumer:
        assert [record.value async for record in consumer] == [value]


class Opened(pydantic.BaseModel):
    state: Literal["open"] = "open"


class Closed(pydantic.BaseModel, title="Shut door"):
    state: Literal["closed"] = "closed"


Change = Annotated[Opened | Closed, pydantic.Field(discriminator="state")]


class Door(pydantic.BaseModel):
    last: Change = pydantic.Field(alias="lastChange")
    by_day: dict[str, list[Change]] | None


async def test_avro_writes_a_union_member_in_the_branch_of_its_class(client, name):
    door = Door(lastChange=Closed(), by_day={"monday": [Closed(), Opened()]})
    serde, context = Avro(client, Door, register=True), SerdeContext(name, "value")
    await serde.prepare(name)
    data = serde.encode(door, context)
    schema = json.loads((await client.admin.get_schema(f"{name}-value")).schema.text)
    read = fastavro.schemaless_reader(io.BytesIO(data[5:]), schema, return_record_name=True)
    branches = [branch for branch, _ in (read["lastChange"], *read["by_day"]["monday"])]
    assert branches == ["Shut_door", "Shut_door", "Opened"]
    fastavro.schemaless_writer(unnamed := io.BytesIO(), schema, door.model_dump(by_alias=True))
    older = data[:5] + unnamed.getvalue()
    assert older != data
    assert serde.decode(data, context) == serde.decode(older, context) == door


@pytest.mark.parametrize("kind", [Avro, JsonSchema])
async def test_a_model_with_a_new_field_reads_what_the_old_one_wrote(client, name, kind):
    newer = make_dataclass("Item", [("name", str), ("note", str | None, field(default=None))])
    await client.admin.create_topic(name, partitions=1)
    async with client.producer(value_serializer=kind(client, Item, register=True)) as producer:
        await producer.send(name, Item("tea"))
    async with client.consumer(name, value_deserializer=kind(client, newer), stop="end") as consumer:
        assert [record.value async for record in consumer] == [newer("tea", None)]


def dataclass_with(name, **fields):
    return make_dataclass(name, [(key, *rest) for key, rest in fields.items()])


@pytest.mark.parametrize("make", [dataclass_with, pydantic.create_model])
@pytest.mark.parametrize("compatibility", ["BACKWARD", "FORWARD", "FULL_TRANSITIVE"])
async def test_a_model_under_json_schema_gains_optional_fields(client, name, make, compatibility):
    def model(**more):
        return make("Sale", line=(make("Line", count=(int, 1), **more) | None, None), **more)

    old, new = model(), model(note=(str, ""))
    await client.admin.create_topic(name, partitions=1)
    await client.admin.set_schema_settings(f"{name}-value", compatibility=compatibility)
    for value in old(), new(note="gift"), old():
        async with client.producer(
            value_serializer=JsonSchema(client, type(value), register=True)
        ) as producer:
            await producer.send(name, value)
    async with client.consumer(name, value_deserializer=JsonSchema(client, old), stop="end") as consumer:
        assert [record.value async for record in consumer] == [old()] * 3
    with pytest.raises(IncompatibleSchema):
        await client.admin.register_schema(f"{name}-value", model(note=(int, 0)))


@pytest.mark.parametrize("make", [dataclass_with, pydantic.create_model])
async def test_only_a_model_is_checked_leniently_and_a_removed_field_keeps_its_type(client, name, make):
    def model(**fields):
        return make("Sale", id=(int, 0), **{key: (kind, kind()) for key, kind in fields.items()})

    admin = client.admin
    first = await admin.register_schema(name, model(a=int))
    assert await admin.find_schema(name, Json(model(a=int)).schema()) == first, "as older clients look it up"
    await admin.register_schema(name, model())
    assert await admin.check_schema(name, Json(model(b=int)).schema())
    assert not await admin.check_schema(name, model(a=int, b=int))
    with pytest.raises(IncompatibleSchema, match="version 1"):
        await admin.register_schema(name, model(a=str))
    await admin.set_schema_settings(name, compatibility="NONE")
    await admin.register_schema(name, model(a=str))
    await admin.set_schema_settings(name, compatibility="BACKWARD")
    assert (await admin.register_schema(name, model(a=str, b=int))).version == 4
    await admin.set_schema_settings(f"{name}-copy", mode="IMPORT")  # as a restore and a standby do
    for version in (3, 4):
        found = await admin.get_schema(name, version)
        await admin.register_schema(f"{name}-copy", found.schema, id=found.id, version=version)


@pytest.mark.parametrize("annotation", [Any, dict[str, Any], tuple[int, str]])
async def test_avro_refuses_a_field_without_one_type(client, annotation):
    with pytest.raises(TypeError, match=r"Loose\.part"):
        Avro(client, make_dataclass("Loose", [("part", annotation)]))


def test_an_embedded_worker_gets_models_and_rejects_what_is_none(tmp_path):
    seen = []
    with embedded.open(tmp_path, partitions=1) as queue:
        queue.produce_many([(None, b"{}"), (b"k", Json(Order).encode(TEA))])
        with queue.worker("g", key_deserializer=bytes.decode, value_deserializer=Order) as worker:
            worker.run(lambda message: (seen.append((message.key, message.value)), worker.close()))
        assert seen == [("k", TEA)]
        block_until(lambda: [record.value for record in queue.dead_letters()] == [b"{}"])


def test_an_embedded_table_holds_models_and_raises_for_an_unreadable_value(tmp_path):
    with (
        embedded.open(tmp_path, config={"cleanup_policy": "compact"}) as queue,
        queue.table(**TABLE) as table,
    ):
        for item in ("tea", "rum", "gin"):
            table.set(Item(item), Price(250))
        table.delete(Item("gin"))
        queue.produce_many([(b"no json", b"{}"), (b'{"name":"rum"}', b"{}")])
        table.catch_up()
        assert set(table) == {Item("tea"), Item("rum")}
        assert table[Item("tea")] == Price(250)
        with pytest.raises(DeserializationError):
            table[Item("rum")]


def model_with(annotation, *args, **options):
    return pydantic.create_model("Model", part=(annotation, pydantic.Field(*args, **options)))


CAT, DOG = (pydantic.create_model(kind, name=(str, ...)) for kind in ("Cat", "Dog"))
READING = make_dataclass("Reading", [("part", float | None)])


@pytest.mark.parametrize(
    ("kind", "fields"),
    [
        (READING, {"part": math.nan}),
        (
            make_dataclass("Readings", [("part", dict[str, list[READING]])]),
            {"part": {"a": [READING(math.inf)]}},
        ),
        (make_dataclass("Distinct", [("part", set[float | None])]), {"part": {math.inf}}),
        (model_with(float | None), {"part": -math.inf}),
        (model_with(pydantic.SecretStr), {"part": "word"}),
        (model_with(int, 0, serialization_alias="Part"), {"part": 5}),
        (model_with(int, 0, validation_alias="Part"), {"Part": 5}),
        (model_with(UUID, default_factory=uuid4, serialization_alias="Part"), {}),
        (model_with(CAT | DOG), {"part": DOG(name="Rex")}),
        (
            model_with(Order),
            {"part": pydantic.create_model("Gift", __base__=Order, to=(str, ...))(**dict(TEA), to="Al")},
        ),
    ],
    ids=[
        "NaN",
        "nested",
        "in a set",
        "infinity",
        "secret",
        "written alias",
        "read alias",
        "made default",
        "union",
        "subclass",
    ],
)
def test_a_value_that_json_would_change_is_refused(kind, fields):
    with pytest.raises(InvalidRecord, match=r"\$\.part"):
        Json(kind).encode(kind(**fields))


def test_another_form_or_an_excluded_field_is_no_loss():
    assert Json(list[int]).encode((1, 2)) == b"[1,2]"
    aliased, excluded = model_with(int, 0, alias="Part"), model_with(int, 0, exclude=True)
    assert Json(aliased).encode(aliased(Part=5)) == b'{"Part":5}'
    assert Json(excluded).encode(excluded(part=5)) == b"{}"


@pytest.mark.parametrize(
    "kind", [make_dataclass("Tags", [("part", frozenset[str])]), model_with(frozenset[str])]
)
async def test_a_set_is_refused_in_a_key_because_its_order_varies(client, name, kind):
    await client.admin.create_topic(name, partitions=1)
    tags = kind(part=frozenset("ab"))
    async with client.producer(key_serializer=kind, value_serializer=kind) as producer:
        await producer.send(name, tags)
        with pytest.raises(InvalidRecord, match="sorted tuple"):
            await producer.send(name, tags, key=tags)


@pytest.mark.parametrize("serde", [Avro, JsonSchema])
async def test_a_dataclass_gains_fields_that_switch_it_to_pydantic(client, name, serde):
    fields = {"body": (bytes, b"abcd"), "at": (datetime, datetime(2026, 1, 2, tzinfo=UTC))}
    old = dataclass_with("Scan", **fields)
    new = dataclass_with("Scan", **fields, tax=(Decimal, Decimal(0)), file=(Path | None, None))
    await client.admin.create_topic(name, partitions=1)
    for kind, register in (old, True), (new, True), (new, False):
        async with client.producer(value_serializer=serde(client, kind, register=register)) as producer:
            await producer.send(name, kind())
    async with client.consumer(name, value_deserializer=serde(client, new), stop="end") as consumer:
        assert [record.value async for record in consumer] == [new()] * 3


class Node(pydantic.BaseModel):
    children: list[Node] = []


async def test_a_recursive_model_gains_a_field(client, name):
    await client.admin.register_schema(name, Node)

    class Node2(pydantic.BaseModel):
        children: list[Node2] = []
        weight: int = 0

    assert (await client.admin.register_schema(name, Node2)).version == 2


async def test_an_avro_subject_keeps_the_schema_of_an_earlier_release_and_gains_a_factory(client, name):
    fields = {"id": (UUID, pydantic.Field(default_factory=uuid4))}
    old = pydantic.create_model("Sale", **fields)
    new = pydantic.create_model(
        "Sale", **fields, tags=(list[str], pydantic.Field(default_factory=lambda: ["a"]))
    )
    released = avro_schema_of(Json(old).schema(), fills_defaults=False)
    assert released["fields"] == [{"name": "id", "type": "string"}]
    await client.admin.create_topic(name, partitions=1)
    await Avro(client, released, register=True).prepare(name)
    sales = [old(), new(tags=[])]
    for sale in sales:
        serde = Avro(client, type(sale), register=type(sale) is new)
        async with client.producer(value_serializer=serde) as producer:
            await producer.send(name, sale)
    async with client.consumer(name, value_deserializer=Avro(client, new), stop="end") as consumer:
        assert [record.value async for record in consumer] == [new(id=sales[0].id, tags=["a"]), sales[1]]


async def test_a_bare_uuid_is_rejected_wherever_keys_are_written(client, name, tmp_path):
    with embedded.open(tmp_path / "queue", config={"cleanup_policy": "compact"}) as queue:
        for make in client.producer, partial(client.table, name), queue.table:
            with pytest.raises(TypeError, match="Plain"):
                make(key_serializer=UUID)


@pytest.mark.parametrize("serde", [JsonSchema, Avro])
@pytest.mark.parametrize("make", [make_dataclass, lambda name, _: pydantic.create_model(name, id=(int, ...))])
async def test_a_schema_of_another_class_is_read_only_through_an_alias(client, name, serde, make):
    returned, paid, renamed = (make(each, [("id", int)]) for each in ("Returned", "Paid", "Refunded"))
    renamed.__aliases__ = ["Returned"]
    context = SerdeContext(name, "value")
    data = serde(client, returned, register=True).encode(returned(id=7), context)
    reader = serde(client, paid)
    for _ in range(2):
        with pytest.raises(ValueError, match="Returned"):
            reader.decode(data, context)
    successor = serde(client, renamed, register=True)
    assert successor.decode(data, context) == renamed(id=7)
    assert successor.decode(successor.encode(renamed(id=8), context), context) == renamed(id=8)
    if serde is JsonSchema:
        assert JsonSchema(client, paid, ignore_tags=True).decode(data, context) == paid(id=7)


async def test_a_title_in_prose_names_no_class(client, name):
    context = SerdeContext(name, "value")
    data = JsonSchema(client, {"title": "What a thing costs"}, register=True).encode({"cents": 5}, context)
    assert JsonSchema(client, Price).decode(data, context) == Price(5)


async def test_a_protobuf_message_is_not_read_as_another(client, name):
    context = SerdeContext(name, "value")
    sent, other = schemas_pb2.GetSchemaRequest(id=7), schemas_pb2.GetSchemaVersionRequest
    data = Protobuf(client, type(sent), register=True).encode(sent, context)
    assert Protobuf(client, type(sent)).decode(data, context) == sent
    with pytest.raises(ValueError, match="GetSchemaRequest"):
        Protobuf(client, other).decode(data, context)
    assert isinstance(Protobuf(client, other, ignore_tags=True).decode(data, context), other)


async def test_avro_rejects_an_unknown_key_at_any_depth_but_not_an_omitted_null(client, name):
    line = {"type": "record", "name": "Line", "fields": [{"name": "count", "type": "int", "default": 1}]}
    fields = [
        {"name": "note", "type": ["null", "string"]},
        {"name": "lines", "type": {"type": "array", "items": ["null", line]}},
    ]
    avro = Avro(client, {"type": "record", "name": "Cart", "fields": fields}, register=True)
    context = SerdeContext(name, "value")
    for note in {}, {"note": None}:
        data = avro.encode({"lines": [{}, ("Line", {"count": 2})], **note}, context)
        assert avro.decode(data, context) == {"note": None, "lines": [{"count": each} for each in (1, 2)]}
        for wrong in (
            {"lines": [], "cuont": 2},
            {"lines": [{"cuont": 2}]},
            {"lines": [("Line", {"cuont": 2})]},
        ):
            with pytest.raises(InvalidRecord, match="cuont"):
                avro.encode(wrong | note, context)


async def test_a_table_that_can_read_none_of_its_keys_does_not_seem_empty(client, name, tmp_path):
    key, other_form = Json(UUID).encode(UUID(int=1)), {"key_deserializer": Plain(UUID)}
    await client.admin.create_topic(name, partitions=1, config={"cleanup_policy": "compact"})
    with embedded.open(tmp_path / "queue", config={"cleanup_policy": "compact"}) as queue:
        async with client.table(name) as raw:
            await raw.set(key, b"a")
            queue.produce(key, b"a")
            with pytest.raises(DeserializationError):
                await client.table(name, **other_form)
            with pytest.raises(DeserializationError):
                queue.table(**other_form)
            await raw.delete(key)
        async with client.table(name, **other_form) as table:
            assert not table


async def test_a_table_leaves_out_keys_of_the_other_form(client, name, tmp_path):
    plain, quoted = UUID(int=1), UUID(int=2)
    keys = [str(plain).encode(), Json(UUID).encode(quoted)]
    forms = [
        ({"key_serializer": Plain(UUID), "key_deserializer": Plain(UUID)}, [plain]),
        ({"key_serializer": Json(UUID), "key_deserializer": UUID}, [quoted]),
    ]
    await client.admin.create_topic(name, partitions=1, config={"cleanup_policy": "compact"})
    async with client.producer() as producer:
        await producer.send_many(name, [b"a", b"b"], keys=keys)
    with embedded.open(tmp_path / "queue", config={"cleanup_policy": "compact"}) as queue:
        for key in keys:
            queue.produce(key, b"a")
        for options, expected in forms:
            async with client.table(name, **options) as table:
                assert list(table) == expected
            with queue.table(**options) as local:
                assert list(local) == expected
