"""The converter between annotations and JSON, and which classes stand for it."""

from __future__ import annotations

import enum
import json
import pickle
import subprocess
import sys
import threading
from dataclasses import dataclass, field
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path
from typing import Any
from uuid import UUID

import jsonschema_rs
import msgspec
import pydantic
import pytest

from millpond import Json, SerdeContext
from millpond._serde.serdes import decode_with, encode_with
from millpond.errors import InvalidRecord

CONTEXT = SerdeContext("t", "value")
NOON = datetime(2026, 1, 2, 12, tzinfo=UTC)


class Colour(enum.Enum):
    RED = "red"


class Place(pydantic.BaseModel):
    city: str


class Visit(pydantic.BaseModel, strict=True):
    at: datetime = pydantic.Field(alias="When")
    place: Place


class Line(msgspec.Struct):
    count: int


@dataclass
class Order:
    id: int
    lines: list[Line] = field(default_factory=list)
    visit: Visit | None = None
    parent: Order | None = None


VISIT = Visit(When=NOON, place=Place(city="Köln"))


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Visit, VISIT),
        (Line, Line(2)),
        (Order, Order(1, [Line(2)], VISIT, Order(0))),
        (dict[str, list[Visit]], {"a": [VISIT]}),
        (
            tuple[UUID, Decimal, bytes, Colour, datetime],
            (UUID(int=5), Decimal("1.10"), b"\xff", Colour.RED, NOON),
        ),
        (int | None, None),
        (dict[str, object], {"a": [1]}),
    ],
)
def test_a_value_comes_back_as_it_was_and_fits_its_schema(annotation, value):
    converter = pickle.loads(pickle.dumps(Json(annotation)))
    data = converter.encode(value)
    assert converter.decode(data) == value
    validator = jsonschema_rs.validator_for(converter.schema())
    assert validator.is_valid(json.loads(data))
    assert not validator.is_valid("something else")


@pytest.mark.parametrize(
    ("annotation", "value", "named"),
    [
        (Order, Order("7"), "id"),
        (Order, Order(7, [Line(None)]), r"lines\[0\].count"),
        (Order, Order(Path()), "Path"),
        (Place, Place.model_construct(city=5), "city"),
        (Place, Line(1), "Place"),
        (float, float("nan"), "float"),
    ],
)
def test_a_value_that_does_not_fit_is_not_written(annotation, value, named):
    with pytest.raises(InvalidRecord, match=named):
        Json(annotation).encode(value)


@pytest.mark.parametrize("annotation", [Order, Line, Visit, list[Visit]])
@pytest.mark.parametrize("data", [b"", b"\xff", b"{}", b"[{}]"])
def test_json_that_does_not_fit_raises_value_error(annotation, data):
    with pytest.raises(ValueError):  # noqa: PT011 - the words are the libraries'
        Json(annotation).decode(data)


def test_an_annotation_without_a_json_form_is_refused_at_once():
    with pytest.raises(TypeError, match="Event has no JSON form"):
        Json(dict[str, list[threading.Event]])


@dataclass
class Wrapped:
    raw: bytes | None
    note: str = ""


class Opaque(msgspec.Struct):
    raw: Any


class Parsed(pydantic.BaseModel):
    text: str

    def __init__(self, data):
        super().__init__(text=data.decode())


@pytest.mark.parametrize("kind", [Wrapped, Opaque, Parsed, pydantic.RootModel[str]])
def test_a_class_that_is_made_from_bytes_is_still_called_with_them(kind):
    assert decode_with(kind, "d")(b"no json", CONTEXT) == kind(b"no json")
    with pytest.raises(TypeError, match=r"millpond\.Json"):
        encode_with(kind, "s")


def test_a_class_whose_only_field_merely_contains_bytes_is_json():
    @dataclass
    class Parts:
        parts: list[bytes]

    assert decode_with(Parts, "d")(b'{"parts": ["YQ=="]}', CONTEXT) == Parts([b"a"])


def test_the_libraries_are_imported_only_when_used():
    program = "import sys, millpond.sync, millpond.embedded; print(*sys.modules)"
    loaded = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=True
    ).stdout
    assert not {"msgspec", "pydantic", "nanoarrow"} & set(loaded.split())


@pytest.mark.parametrize("number", ["nan", "-inf"])
def test_a_non_finite_float_in_a_pydantic_model_is_named(number):
    model = pydantic.create_model("Reading", degrees=(list[float], ...))
    with pytest.raises(InvalidRecord, match=rf"JSON has no {number} - at `\$.degrees.1`"):
        Json(model).encode(model(degrees=[1.0, float(number)]))
