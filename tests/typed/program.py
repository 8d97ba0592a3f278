"""What a type checker knows about programs that use the SDK. mypy checks this file; nothing runs it.

Each `type: ignore` marks a mistake that must be found: mypy reports an ignore that is not needed.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import Any, assert_type

import msgspec
import pydantic

import millpond
from millpond import Json, Message, embedded, sync
from millpond.serde import Avro, JsonSchema


@dataclass(frozen=True)
class Item:
    name: str


class Order(pydantic.BaseModel):
    count: int


class Price(msgspec.Struct):
    cents: int


def of_any(message: Message) -> None: ...
def of_orders(message: Message[bytes | None, Order | None]) -> None: ...
def of_present_orders(message: Message[bytes, Order]) -> None: ...
def of_events(message: Message[bytes, Item | Price]) -> None: ...
def of_bare_classes(worker: embedded.Worker, table: embedded.Table, serde: JsonSchema) -> None:
    assert_type(table[b"k"], bytes)


async def with_asyncio(client: millpond.Client) -> None:
    assert_type(client.producer(key_serializer=Item, value_serializer=Order), millpond.Producer[Item, Order])
    assert_type(client.producer(value_serializer=Json(list[Price])), millpond.Producer[bytes, list[Price]])
    assert_type(client.producer(value_serializer=JsonSchema(client, Order)), millpond.Producer[bytes, Order])
    assert_type(client.producer(value_serializer=JsonSchema(client, "{}")), millpond.Producer[bytes, Any])
    assert_type(client.producer(value_serializer=Avro(client, Item)), millpond.Producer[bytes, Item])
    assert_type(client.producer(value_serializer=str.encode), millpond.Producer[bytes, str])
    await client.producer(value_serializer=bytes).send("t", b"")
    assert_type(client.consumer("t", value_deserializer=Price), millpond.Consumer[bytes | None, Price | None])
    assert_type(client.consumer("t", value_deserializer=int), millpond.Consumer[bytes | None, int | None])
    assert_type(
        client.producer(key_serializer=str, value_serializer=list[Item]), millpond.Producer[str, list[Item]]
    )
    await client.producer(key_serializer=int, value_serializer=dict).send("t", {"a": 1}, key=1)
    await client.producer(value_serializer=Item | Price).send("t", Price(1))
    assert_type(client.consumer("t", value_deserializer=str), millpond.Consumer[bytes | None, str | None])
    assert_type((await anext(client.consumer("t", value_deserializer=list[Item]))).value, list[Item] | None)
    await client.worker("t", group="g", value_deserializer=Item | Price).run(of_events)
    client.consumer("t", bufer_bytes=1)  # type: ignore[call-overload]  # a mistake

    assert_type(await client.producer().request("t", b""), bytes | None)
    assert_type(await client.producer().request("t", b"", reply_deserializer=Price), Price | None)

    assert_type(client.worker("t", group="g"), millpond.Worker[bytes | Any, bytes | Any])
    async with client.worker("t", group="g", value_deserializer=Order) as worker:
        assert_type((await anext(worker)).value, Order | Any)
        await worker.run(of_any)
        await worker.run(of_orders)
        await worker.run(of_present_orders)
        await worker.run(lambda message: message.value.cuont)  # type: ignore[union-attr]  # a mistake
    await client.worker("t", group="g", value_deserializer=json.loads).run(of_any)
    prices = client.worker("t", group="g", value_deserializer=Price)
    await prices.run(of_orders)  # type: ignore[arg-type]  # a mistake
    client.worker("t", group="g", concurency=3)  # type: ignore[call-arg]  # a mistake
    client.worker("t", group="g", order="keys")  # type: ignore[arg-type]  # a mistake

    assert_type(client.table("t"), millpond.Table[bytes, bytes])
    table = client.table("t", key_deserializer=bytes.decode, value_serializer=Price, value_deserializer=Price)
    assert_type(list(table.items()), list[tuple[str, Price]])
    await table.set("tea", 250)  # type: ignore[arg-type]  # a mistake
    client.table("t", on_chnage=print)  # type: ignore[call-overload]  # a mistake
    lazy = client.table("t", lazy=True, value_serializer=Price, value_deserializer=Price)
    assert_type(await lazy.get(b"tea"), millpond.Entry[Price] | None)
    await lazy.set(b"tea", 250)  # type: ignore[arg-type]  # a mistake


def without_asyncio(client: sync.Client) -> None:
    worker = client.worker("t", group="g", value_deserializer=Order)
    assert_type(next(worker), Message[bytes | Any, Order | Any])
    worker.run(of_any)
    client.worker("t", group="g", concurency=3)  # type: ignore[call-arg]  # a mistake
    assert_type(client.table("t", key_deserializer=Item)[Item("tea")], bytes)
    assert_type(client.producer().request("t", b"", reply_deserializer=Price), Price | None)


def without_a_server(queue: embedded.Queue) -> None:
    assert_type(next(queue.worker("g")), Message[bytes | Any, bytes | Any])
    queue.worker("g", value_deserializer=Order).run(of_orders)
    queue.worker("g").run(of_any)
    queue.worker("g").run(of_orders)  # type: ignore[arg-type]  # a mistake
    assert_type(queue.table(value_serializer=Price, value_deserializer=Price)[b"tea"], Price)
