"""A field with a default, added to a class of random fields, never changes how old values are read."""

from __future__ import annotations

import io
import json
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from ipaddress import IPv4Address
from pathlib import Path
from random import Random
from typing import Literal
from uuid import UUID

import fastavro
import pydantic
import pytest
from msgspec import Raw

from millpond import Json
from millpond._serde.typed_json import schemas_of
from millpond.tasks._values.restoring import restored_value
from millpond.tasks._values.shape import decode_shape
from millpond.tasks._values.storing import stored_value
from millpond.tasks.signature import Signature
from millpond.wire.schemas.avro.from_json_schema import avro_schema_of
from millpond.wire.schemas.avro.reading import Reader
from millpond.wire.schemas.avro.schema import parse
from millpond_broker.schemas.checker import avro, json_schema
from millpond_broker.schemas.checker.messages import ResolvedSchema
from tests.support.seeds import seeds

pytestmark = pytest.mark.search

Color = Enum("Color", {"RED": "red", "BLUE": "blue"})


@dataclass
class Card:
    number: int = 0


@dataclass
class Cash:
    note: str = ""


class Address(pydantic.BaseModel):
    city: str = "Oslo"


# Each type has a sample value. b"abcd" is valid both as text and as Base64, so a mix-up raises no error.
COMMON = [
    (int, 7),
    (float, 1.5),
    (str, "abcd"),
    (bool, True),
    (bytes, b"abcd"),
    (bytes | None, b"text"),
    (list[bytes], [b"abcd"]),
    (dict[str, bytes], {"a": b"abcd"}),
    (Decimal, Decimal("19.90")),
    (UUID, UUID(int=5)),
    (date, date(2026, 1, 2)),
    (datetime, datetime(2026, 1, 2, tzinfo=UTC)),
    (timedelta, timedelta(days=400, seconds=1)),
    (Color, Color.RED),
    (Literal["a", "b"], "a"),
    (list[str], ["a"]),
    (Card, Card(1)),
    (Address, Address()),
]
ONLY_PYDANTIC = [(IPv4Address, IPv4Address("192.0.2.1")), (Path, Path("a")), (Fraction, Fraction(1, 2))]
ADDED = [
    *((kind, {"default_factory": lambda value=value: value}) for kind, value in COMMON + ONLY_PYDANTIC),
    *((kind | None, {"default": None}) for kind, _ in COMMON + ONLY_PYDANTIC),
    (Decimal, {"default": Decimal(0)}),
    (list[str], {"default_factory": list}),
    (dict[str, int], {"default_factory": dict}),
    (Card | Cash | None, {"default": None}),
]


def outer(kind, value):
    made = make_dataclass("Envelope", [("signature", bytes), ("body", kind)])
    return made, made(b"abcd", value)


PLACES = {
    "top": lambda kind, value: (kind, value),
    "field": outer,
    "optional": lambda kind, value: outer(kind | None, value),
    "list": lambda kind, value: outer(list[kind], [value, value]),
    "dict": lambda kind, value: outer(dict[str, kind], {"a": value}),
}


def releases(seed):
    """Return the annotation and the same value, before and after a class gained a field."""
    random = Random(seed)
    fields = {f"f{number}": each for number, each in enumerate(random.sample(COMMON, random.randint(1, 4)))}
    added, default = ADDED[seed % len(ADDED)]
    place = PLACES[random.choice(list(PLACES))]
    if random.random() < 0.3:
        old = {name: (kind, ...) for name, (kind, _) in fields.items()}
        new = old | {"added": (added, pydantic.Field(**default))}
        classes = [pydantic.create_model("Order", **each) for each in (old, new)]
    else:
        old = [(name, kind) for name, (kind, _) in fields.items()]
        classes = [
            make_dataclass("Order", each) for each in (old, [*old, ("added", added, field(**default))])
        ]
    return [place(kind, kind(**{name: value for name, (_, value) in fields.items()})) for kind in classes]


def signature_of(annotation):
    def task(order): ...

    task.__annotations__ = {"order": annotation}
    return Signature("task", task, is_strict=True)


SEEDS = seeds(3 * len(ADDED), in_search=2000)


def test_records_jobs_and_step_results_are_read_as_they_were_written():
    for seed in SEEDS:
        (old, sent), (new, expected) = releases(seed)
        assert Json(new).decode(Json(old).encode(sent)) == expected, seed
        assert Json(new).decode(Json(new).encode(expected)) == expected, seed
        job = signature_of(old).encode([sent], {})
        assert signature_of(new).decode(*job, is_strict=True) == ((), {"order": expected}), seed
        value, shape = stored_value(sent, Json(old))
        assert restored_value(Raw(bytes(value)), decode_shape(shape), Json(new)) == expected, seed


def test_json_schema_accepts_the_field():
    for seed in SEEDS:
        (old, _), (new, _) = releases(seed)
        writer = json_schema.closed(ResolvedSchema("JSON", json.dumps(Json(old).schema())))
        readers = [ResolvedSchema("JSON", json.dumps(each)) for each in schemas_of(Json(new))]
        assert [] in [json_schema.compare(reader, writer) for reader in readers], seed


def test_json_schema_rejects_a_new_required_field_or_a_changed_type_at_any_depth():
    for place in PLACES.values():
        old, *changed = (
            ResolvedSchema("JSON", json.dumps(Json(place(kind, None)[0]).schema()))
            for fields in ([("id", str)], [("id", str), ("more", int)], [("id", int)], [("id", UUID)])
            for kind in [make_dataclass("Order", fields)]
        )
        for new in changed:
            assert json_schema.compare(new, json_schema.closed(old))


def test_avro_accepts_the_field_and_reads_old_records():
    for seed in SEEDS:
        (old, sent), (new, expected) = releases(seed)
        writer, reader = (avro_schema_of(Json(kind).schema()) for kind in (old, new))
        resolved = [ResolvedSchema("AVRO", json.dumps(each)) for each in (reader, writer)]
        avro.read(resolved[0], normalize=False, strict=True)
        assert not avro.compare(*resolved), seed
        fastavro.schemaless_writer(data := io.BytesIO(), writer, json.loads(Json(old).encode(sent)))
        types = (parse(each, []).type for each in (writer, reader))
        plain = Reader(*types, lambda _: None, omits_defaults=True).read(data.getvalue(), 0)
        assert Json(new).decode(json.dumps(plain).encode()) == expected, seed
