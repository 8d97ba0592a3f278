"""What it costs to check values for topics with schemas: `python -m bench schemas`.

A batch of 1,000 orders goes the way that it goes in a broker, but for the pipe between its processes.
"""

from __future__ import annotations

import io
import json
import time
from base64 import b64decode
from collections.abc import Iterator
from typing import Any

import fastavro
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

from bench.serving import Row, row
from millpond.wire.batch import encode_batch
from millpond.wire.schemas import framed
from millpond_broker.json_lines import from_line, to_line
from millpond_broker.schemas.checker import kinds
from millpond_broker.schemas.checker.messages import (
    LoadSchema,
    Question,
    Read,
    ResolvedSchema,
    Stored,
    ValidateBatch,
    Verdict,
    decode_answer,
    encode_answer,
)

ROUNDS = 7
RECORDS = 1000

ITEMS = [{"sku": "a-1", "count": 2, "price": 9.95}, {"sku": "b-7", "count": 1, "price": 3.5}]
ORDER = {"id": 7, "customer": "someone@example.org", "items": ITEMS, "note": "leave it at the door"}
ITEM_SCHEMA = {
    "type": "object",
    "required": ["sku"],
    "properties": {
        "sku": {"type": "string", "pattern": "^[a-z]-[0-9]+$"},
        "count": {"type": "integer", "minimum": 1},
        "price": {"type": "number"},
    },
}
JSON_SCHEMA = {
    "type": "object",
    "required": ["id", "items"],
    "properties": {
        "id": {"type": "integer"},
        "customer": {"type": "string", "maxLength": 100},
        "items": {"type": "array", "items": ITEM_SCHEMA},
        "note": {"type": "string"},
    },
}


def _record(name: str, **types: Any) -> dict[str, Any]:
    return {
        "type": "record",
        "name": name,
        "fields": [{"name": key, "type": value} for key, value in types.items()],
    }


AVRO_ITEMS = {"type": "array", "items": _record("Item", sku="string", count="int", price="double")}
AVRO = _record("Order", id="long", customer="string", items=AVRO_ITEMS, note="string")
PROTOBUF = """
syntax = "proto3";
message Order {
  message Item { string sku = 1; int32 count = 2; double price = 3; }
  int64 id = 1; string customer = 2; repeated Item items = 3; string note = 4;
}
"""


def _whole(kind: str, text: str) -> ResolvedSchema:
    stored = kinds.answer(Read(ResolvedSchema(kind, text), normalize=False))
    assert isinstance(stored, Stored)
    return ResolvedSchema(kind, *stored)


def _values() -> Iterator[tuple[ResolvedSchema, bytes]]:
    yield (
        _whole("JSON", json.dumps(JSON_SCHEMA)),
        framed(1, json.dumps(ORDER, separators=(",", ":")).encode()),
    )
    data = io.BytesIO()
    fastavro.schemaless_writer(data, fastavro.parse_schema(AVRO), ORDER)
    yield _whole("AVRO", json.dumps(AVRO)), framed(1, data.getvalue())
    schema, pool = _whole("PROTOBUF", PROTOBUF), descriptor_pool.DescriptorPool()
    file = descriptor_pb2.FileDescriptorProto.FromString(b64decode(schema.descriptor))
    file.name = "order.proto"
    pool.Add(file)
    message = message_factory.GetMessageClass(pool.FindMessageTypeByName("Order"))(**ORDER)
    yield schema, framed(1, message.SerializeToString(), (0,))


def schemas() -> Iterator[Row]:
    """Checking the values of batches with 1,000 orders of two items each."""
    for schema, value in _values():
        kinds.answer(LoadSchema("bench", 0, 1, schema))
        question = ValidateBatch(
            "bench", 0, 1, (), only_ids=False, batch=bytes(encode_batch([value] * RECORDS, 0).data)
        )
        rates = []
        for _ in range(ROUNDS + 1):
            began = time.process_time()
            answer = decode_answer(encode_answer(kinds.answer(from_line(to_line(question), Question))))
            rates.append(RECORDS / (time.process_time() - began))
            assert answer == Verdict((), checked=RECORDS), "all of them match"
        yield row(
            schema.kind, "records/s", rates[1:], us_per_record=1e6 / max(rates), bytes=float(len(value))
        )
