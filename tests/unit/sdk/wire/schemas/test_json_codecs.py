"""Avro values become plain JSON and come back unchanged; JSON that would not is refused."""

from __future__ import annotations

import json
from random import Random

import pytest

from millpond.wire.schemas.avro.schema import parse
from millpond.wire.schemas.framing import framed
from millpond.wire.schemas.json_codecs import AvroCodec
from tests.support.avro import Generator, record, varint

PRICE = {"type": "bytes", "logicalType": "decimal", "precision": 4, "scale": 2}


def codec(its):
    return AvroCodec(1, parse(record(a=its)).type)


def logical(name, kind="long"):
    return {"type": kind, "logicalType": name}


@pytest.mark.parametrize(
    ("its", "text", "data"),
    [
        (PRICE, '"19.99"', b"\4\x07\xcf"),
        (PRICE, '"-1.28"', b"\2\x80"),
        (PRICE | {"type": "fixed", "name": "Price", "size": 3}, '"-0.01"', b"\xff\xff\xff"),
        (logical("timestamp-millis"), '"1970-01-01T00:00:01.500Z"', varint(1500)),
        (logical("timestamp-millis"), str(2**63 - 1), varint(2**63 - 1)),
        (logical("local-timestamp-micros"), '"1969-12-31T23:59:59.999999"', varint(-1)),
        (logical("timestamp-nanos"), "1", varint(1)),
        (logical("date", "int"), '"1970-02-01"', varint(31)),
        (logical("time-millis", "int"), '"00:01:00.000"', varint(60_000)),
        ("float", "0.1", b"\xcd\xcc\xcc\x3d"),
        ("float", '"-Infinity"', b"\0\0\x80\xff"),
        (["null", "bytes", "string"], '{"base64":"/w=="}', b"\2\2\xff"),
        (["null", "bytes", "string"], '"ä"', b"\4\4\xc3\xa4"),
        (["double", "long"], str(2**53 + 1), b"\2" + varint(2**53 + 1)),
        ([record("Paid", id="int"), record("Refunded", id="int")], '{"Refunded":{"id":1}}', b"\2\2"),
        ([{"type": "map", "values": record("Paid", id="int")}, "Paid"], '{"Paid":{"id":1}}', b"\2\2"),
        (["null", record("Paid", id="int")], '{"id":1}', b"\2\2"),
    ],
)
def test_a_value_and_its_json(its, text, data):
    whole = f'{{"a":{text}}}'.encode()
    assert codec(its).to_json(framed(1, data)) == whole
    assert codec(its).from_json(whole) == framed(1, data)


@pytest.mark.parametrize(
    ("its", "text", "data"),
    [
        (PRICE, "19.99", b"\4\x07\xcf"),
        (logical("timestamp-millis"), '"1970-01-01T01:00:00+01:00"', b"\0"),
        (["int", "long"], '{"long": 1}', b"\2\2"),
        (record("Line") | {"fields": [{"name": "b", "type": "bytes", "default": "ÿ"}]}, "{}", b"\2\xff"),
    ],
)
def test_other_forms_are_taken_too(its, text, data):
    assert codec(its).from_json(f'{{"a":{text}}}'.encode()) == framed(1, data)


@pytest.mark.parametrize(
    ("its", "text", "reason"),
    [
        (PRICE, "19.999", r"a: 19.999 is not a valid decimal\(4, 2\)"),
        (PRICE, "100", "not a valid decimal"),
        (PRICE, "1e999999999", "not a valid decimal"),
        (PRICE, '"NaN"', "not a valid decimal"),
        ("int", "1.5", "a: 1.5 is not a valid int"),
        ("float", "1e39", "not a valid float"),
        ("double", "1e999", "not a valid double"),
        ("string", '"\\ud800"', r'a: "\\ud800" is not a valid string'),
        ("bytes", '"text"', "base64"),
        (logical("timestamp-millis"), '"2026-12-27T09:00:00"', "needs a time zone"),
        (logical("timestamp-millis"), '"2026-12-27T09:00:00.0005Z"', "no fractions of a millisecond"),
        (
            ["null", record("Line", sku="string")],
            '{"sku": "a", "skew": 1}',
            "a/skew: record Line has no such",
        ),
        ({"type": "array", "items": record("Line", sku="string")}, "[{}]", "a/0/sku: the field is missing"),
        (logical("timestamp-micros"), '"2026-12-27T09:00:00.123456789Z"', "no fractions of a microsecond"),
        ("int", '1, "a": 2', "'a' is given twice"),
        ("int", "", "it is not JSON"),
    ],
)
def test_json_that_does_not_fit_is_refused_with_its_place(its, text, reason):
    with pytest.raises(ValueError, match=reason):
        codec(its).from_json(f'{{"a":{text}}}'.encode())


def test_a_schema_of_strings_takes_text_without_quotes():
    strings = AvroCodec(1, parse("string").type)
    assert [strings.from_json(text) for text in (b"a", b'"a"', b"7")] == [
        framed(1, b"\2" + each) for each in (b"a", b"a", b"7")
    ]


def test_json_that_would_be_far_larger_than_its_value_is_not_made():
    lines = codec({"type": "array", "items": record("Line", **{"x" * 1000: "boolean"})})
    with pytest.raises(ValueError, match="its JSON has more than"):
        lines.to_json(framed(1, varint(100) + bytes(101)))


def test_the_json_of_random_values_is_taken_again():
    make = Generator(Random(1))
    for _ in range(300):
        document = json.loads(json.dumps(make.schema()).replace('"precision": 9', '"precision": 20'))
        its = parse(document).type
        converter = AvroCodec(1, its)
        text = converter.to_json(framed(1, make.value(its)))
        assert json.loads(converter.to_json(converter.from_json(text))) == json.loads(text)
