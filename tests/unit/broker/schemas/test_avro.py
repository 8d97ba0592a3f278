"""Avro is judged by its specification, and not by Python's types."""

from __future__ import annotations

import io
import json
import sys
from random import Random

import pytest

from millpond.wire.errors import InvalidSchema
from millpond.wire.schemas.avro.reading import Reader
from millpond.wire.schemas.avro.resolution import incompatibilities
from millpond.wire.schemas.avro.schema import document_of, parse
from millpond_broker.schemas.checker import avro
from millpond_broker.schemas.checker.messages import ResolvedSchema
from tests.support.avro import Generator, objects_in, record, varint

STATE = {"type": "enum", "name": "State", "symbols": ["NEW", "PAID"]}
PAIR = {"type": "fixed", "name": "Pair", "size": 2}


def schema(document):
    return ResolvedSchema("AVRO", json.dumps(document))


def logical(name, kind="long", **more):
    return {"type": kind, "logicalType": name, **more}


def decimal(precision, scale):
    return logical("decimal", "bytes", precision=precision, scale=scale)


def array(items):
    return {"type": "array", "items": items}


def with_default(its, default):
    return record() | {"fields": [{"name": "a", "type": its, "default": default}]}


@pytest.mark.parametrize(
    ("old", "new", "reason"),
    [
        (
            decimal(10, 2),
            decimal(10, 4),
            "R.a: the writer's decimal(10, 2) would be misread as decimal(10, 4)",
        ),
        (decimal(10, 2), decimal(8, 2), "misread"),
        (decimal(10, 2), decimal(12, 2), ""),
        (["null", array(decimal(10, 2))], [array(decimal(10, 4)), "null"], "R.a[]: "),
        (logical("timestamp-millis"), logical("timestamp-micros"), "misread"),
        (logical("timestamp-millis"), logical("local-timestamp-millis"), "misread"),
        (logical("date", "int"), logical("timestamp-millis"), "misread"),
        ("long", logical("timestamp-millis"), ""),
        (record("shop.Order"), record("shop.Purchase") | {"aliases": ["Order"]}, ""),
        (record("shop.Order"), record("other.Purchase") | {"aliases": ["Order"]}, "add 'shop.Order' to its"),
        (record("Line"), record("Line", note="string"), "Line.note: the writer lacks this field"),
        (STATE, STATE | {"symbols": ["NEW"]}, "lacks the symbols ['PAID']"),
        (PAIR, PAIR | {"size": 3}, "has 2 bytes, and the reader's 3"),
        (["null", "int"], "long", "the writer's null is not compatible"),
    ],
)
def test_a_change_is_compatible_if_old_values_keep_their_meaning(old, new, reason):
    found = avro.compare(schema(record(a=new)), schema(record(a=old)))
    assert [reason in each for each in found] == [True] * bool(reason)


@pytest.mark.parametrize(
    ("its", "data", "reason"),
    [
        (logical("timestamp-millis"), varint(2**63 - 1), ""),
        (logical("date", "int"), varint(-(2**31)), ""),
        (logical("time-millis", "int"), varint(86_400_000), "a: 86400000 is not a time of day"),
        (logical("uuid", "string"), b"\2x", "a: 'x' is not a UUID"),
        ("int", varint(2**31), "a: 2147483648 is outside the range of an int"),
        ("long", varint(2**63), "a: a number is outside the range of a long"),
        ("boolean", b"\2", "a: a boolean is 2, not 0 or 1"),
        ("string", varint(2**40), "a: the value ends too early"),
        ("bytes", varint(-1), "a: a length is negative"),
        (array(STATE), b"\4\0" + varint(-1) + b"\0", "a/1: enum State has no symbol -1"),
        (["null", "int"], varint(-1) + b"\0", "a: the union of null, int has no branch -1"),
        (array("null"), varint(9_999 + 8 * 9) + b"\0", ""),
        (array("null"), varint(10_000 + 8 * 9) + b"\0", "a: it has too many fields and items"),
        (array("null"), varint(2**40) + b"\0", "a: it has too many fields and items"),
        ("R", b"", "it is nested too deeply"),
        ("int", b"\0\0", "it has more bytes than its schema describes"),
    ],
)
def test_a_value_is_refused_with_its_place(its, data, reason):
    found = avro.checker(schema(record(a=its)))(bytes(5) + data, 5)
    assert found.startswith(reason)
    assert bool(found) == bool(reason)


def test_records_that_multiply_without_taking_bytes_are_refused():
    its = record("R0", a="null")
    for level in range(1, 60):
        its = record(f"R{level}", a=its, b=f"R{level - 1}")
    assert "too many fields and items" in avro.checker(schema(its))(b"", 0)


@pytest.mark.parametrize(
    ("document", "reason"),
    [
        (with_default("int", 2**31), "R.a: the default does not fit: 2147483648 is not a valid int"),
        (with_default("long", True), "true is not a valid long"),
        (with_default(STATE, "LOST"), '"LOST" is not a valid enum State'),
        (with_default(PAIR, "abc"), "fixed Pair"),
        (with_default("bytes", "€"), "not a valid bytes"),
        (with_default(array("int"), [1, "2"]), 'fit: 1: "2" is not a valid int'),
        (with_default(record("Line", sku="string"), {}), "sku: the field is missing"),
        (with_default(["null", array("int")], 7), "7 is not a valid array"),
        (STATE | {"symbols": "AB"}, '"symbols" is not a list'),
        (PAIR | {"size": 2**31}, '"size" is not a number of bytes'),
        (record(**{"first-name": "string"}), "'first-name' is not a name"),
    ],
)
def test_faults_bar_only_a_new_schema(document, reason):
    with pytest.raises(InvalidSchema) as refused:
        avro.read(schema(document), normalize=False, strict=True)
    assert reason in refused.value.reason
    assert json.loads(avro.read(schema(document), normalize=False, strict=False).text) == document
    assert avro.compare(schema(document), schema(document)) == []


@pytest.mark.parametrize(
    "document",
    [with_default({"type": "double"}, 0), with_default(["null", STATE], "NEW"), record(a=decimal(2, 4))],
)
def test_what_the_specification_allows_is_accepted(document):
    assert json.loads(avro.read(schema(document), normalize=False, strict=True).text) == document


def lines_run(call, *arguments):
    count = 0

    def trace(*_):
        nonlocal count
        count += 1
        return trace

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        assert call(*arguments) == []
    finally:
        sys.settrace(before)
    return count


@pytest.mark.parametrize(
    "wide",
    [
        lambda size: record(**{f"f{number}": ["null", "string"] for number in range(size)}),
        lambda size: [record(f"R{number}", a="int") for number in range(size)],
    ],
    ids=["fields", "branches"],
)
def test_comparing_takes_work_in_proportion_to_the_schemas(wide):
    small, large = (lines_run(avro.compare, schema(wide(size)), schema(wide(size))) for size in (50, 500))
    assert large < 11 * small


def test_compatible_versions_read_each_other_as_fastavro_does():
    fastavro, make, compared = pytest.importorskip("fastavro"), Generator(Random(1)), 0
    for _ in range(300):
        old = make.schema()
        try:
            new = make.changed(old)
            avro.read(schema(new), normalize=False, strict=True)
        except InvalidSchema:
            continue
        writer, reader = parse(old).type, parse(new).type
        if any(incompatibilities(reader, writer)):
            continue
        data = make.value(writer)
        value = Reader(writer, reader, lambda _: None).read(data, 0)
        if not any("aliases" in each or "logicalType" in each for each in objects_in([old, new])):
            assert value == fastavro.schemaless_reader(io.BytesIO(data), document_of(writer, set()), new)
            compared += 1
    assert compared > 20
