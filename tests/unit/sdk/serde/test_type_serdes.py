"""Types as serializers and deserializers."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import date
from enum import Enum
from ipaddress import IPv4Address
from typing import Annotated, NewType, TypedDict

import msgspec
import pydantic
import pytest

from millpond._serde.serdes import SerdeContext, decode_with, encode_with
from millpond.errors import InvalidRecord

CONTEXT = SerdeContext("orders", "value")


@dataclass
class Placed:
    id: int


@dataclass
class Cancelled:
    id: int


class Paid(pydantic.BaseModel, extra="forbid"):
    id: int
    cents: int


class Opened(msgspec.Struct, tag=True):
    pass


class Closed(msgspec.Struct, tag=True):
    pass


@dataclass
class Ping:
    pass


class Row(TypedDict):
    id: int


Event = Placed | Cancelled | Paid
Name = NewType("Name", str)
Color = Enum("Color", {"RED": "red"})
Code = Enum("Code", {"OK": b"ok"})


@pytest.mark.parametrize(
    ("kind", "value", "data"),
    [
        (str, "Zoë", "Zoë".encode()),
        (Name | None, "ann", b"ann"),
        (int, 7, b"7"),
        (bool, False, b"false"),
        (dict, {"id": 7}, b'{"id":7}'),
        (Row, {"id": 7}, b'{"id":7}'),
        (list[Placed], [Placed(7)], b'[{"id":7}]'),
        (Placed | None, Placed(7), b'{"id":7}'),
        (Color, Color.RED, b'"red"'),
        (date, date(2026, 1, 2), b'"2026-01-02"'),
        (Event, Cancelled(7), b'{"@type":"Cancelled","id":7}'),
        (Event, Paid(id=7, cents=1), b'{"@type":"Paid","id":7,"cents":1}'),
        (Event | Ping, Ping(), b'{"@type":"Ping"}'),
        (Opened | Closed, Closed(), b'{"type":"Closed"}'),
    ],
)
def test_a_type_reads_what_it_writes(kind, value, data):
    assert encode_with(kind, "v")(value, CONTEXT) == data
    assert decode_with(kind, "v")(data, CONTEXT) == value


@pytest.mark.parametrize(
    ("kind", "data"),
    [(int, b"007"), (float, b"inf"), (Annotated[bytes, ""], b"x"), (Code, b"ok"), (IPv4Address, b"abcd")],
)
def test_a_class_that_parses_bytes_is_called(kind, data):
    assert decode_with(kind, "v")(data, CONTEXT) == kind(data)


@pytest.mark.parametrize(
    ("kind", "value"), [(str, b"x"), (str, "\ud800"), (dict, []), (list[Placed], [1]), (Event, Ping())]
)
def test_a_value_of_another_type_is_rejected(kind, value):
    with pytest.raises(InvalidRecord):
        encode_with(kind, "v")(value, CONTEXT)


def test_a_union_reads_the_json_of_other_producers_unless_it_is_ambiguous():
    decode = decode_with(Event, "v")
    assert decode(b'{"id": 7, "@type": "Placed"}', CONTEXT) == Placed(7)
    assert decode(b'{"id": 7, "cents": 1}', CONTEXT) == Paid(id=7, cents=1)
    for data, reason in (
        (b'{"id":7}', "fits Placed and Cancelled"),
        (b'{"@type":"Refunded","id":7}', "not Refunded"),
        (b"{}", "Placed: .*`id`"),
    ):
        with pytest.raises(ValueError, match=reason):
            decode(data, CONTEXT)
