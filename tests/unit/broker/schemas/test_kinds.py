"""What each kind of schema says of changes and of values."""

from __future__ import annotations

import json
import time
from base64 import b64encode
from typing import Any

import pytest

pytest.importorskip("jsonschema_rs", reason="the extra `schemas` is not installed")

from millpond.v1 import errors_pb2, queues_pb2, schemas_pb2
from millpond.wire.errors import InvalidSchema
from millpond.wire.records.batch import encode_batch
from millpond.wire.schemas.framing import framed
from millpond_broker.child_messages import from_line, to_line
from millpond_broker.schemas.checker import kinds
from millpond_broker.schemas.checker.messages import (
    Compare,
    LoadSchema,
    Question,
    Read,
    ResolvedSchema,
    ValidateBatch,
    Verdict,
    decode_answer,
    encode_answer,
)


def ask(question: Any) -> Any:
    """As a broker does, but in this process."""
    assert from_line(to_line(question), Question) == question
    return decode_answer(encode_answer(kinds.answer(question)))


def whole(kind: str, schema: object, *used: tuple[str, object]) -> ResolvedSchema:
    found: list[tuple[str, str, str]] = []
    for name, each in used:
        stored = ask(Read(ResolvedSchema(kind, _text(each), "", tuple(found)), normalize=False))
        found.append((name, stored.text, stored.descriptor))
    stored = ask(Read(ResolvedSchema(kind, _text(schema), "", tuple(found)), normalize=False))
    return ResolvedSchema(kind, stored.text, stored.descriptor, tuple(found))


def _text(schema: object) -> str:
    return schema if isinstance(schema, str) else json.dumps(schema)


def proto(body: str, package: str = "a") -> str:
    return f'syntax = "proto3"; package {package}; {body}'


def integers(**others: Any) -> dict[str, Any]:
    return {"type": "object", "properties": {"a": {"type": "integer"}}, **others}


@pytest.mark.parametrize(
    ("kind", "old", "new", "reason"),
    [
        ("JSON", integers(), integers(title="other"), ""),
        ("JSON", integers(), {"properties": {"a": {"type": "number"}}}, ""),
        ("JSON", integers(), {"properties": {"a": {"type": "string"}}}, "#/properties/a"),
        ("JSON", integers(), integers(required=["a"]), "now required: a"),
        ("JSON", integers(), {"properties": {"b": {"type": "integer"}}}, "#"),
        (
            "JSON",
            integers(additionalProperties={"type": "string"}),
            {
                "type": "object",
                "properties": {"a": {"type": "integer"}, "b": {"type": "string"}},
                "additionalProperties": {"type": "string"},
            },
            "",
        ),
        ("AVRO", '"int"', '"long"', ""),
        ("AVRO", '"long"', '"int"', "not compatible"),
        ("PROTOBUF", proto("message A { int32 x = 1; }"), proto("message A { int64 y = 1; }"), ""),
        (
            "PROTOBUF",
            proto("message A { int32 x = 1; }"),
            proto("message A { string x = 1; }"),
            "A.x is text",
        ),
        (
            "PROTOBUF",
            proto("message A { int32 x = 1; int32 y = 2; }"),
            proto("message A { int32 y = 1; int32 x = 2; }"),
            "A.y",
        ),
        ("PROTOBUF", proto("message A { int32 x = 1; }"), proto("message A { int32 x = 2; }"), "A.x"),
        (
            "PROTOBUF",
            proto("message A { E e = 1; } enum E { ON = 0; OFF = 1; }"),
            proto("message A { E e = 1; } enum E { OFF = 0; ON = 1; }"),
            "E.OFF",
        ),
        (  # the numbers are reserved as a range
            "PROTOBUF",
            proto("message A { int32 x = 1; int32 y = 2; int32 z = 3; }"),
            proto('message A { reserved 2 to 3; reserved "y", "z"; int32 x = 1; }'),
            "",
        ),
        (  # this is the same type
            "PROTOBUF",
            proto("message A { message B {} .a.A.B x = 1; }"),
            proto("message A { message B {} B x = 1; }"),
            "",
        ),
        (  # elsewhere, old readers were said not to understand a new field
            "PROTOBUF",
            proto("message A { string x = 1; optional string y = 2; }"),
            proto("message A { string x = 1; }"),
            "",
        ),
        (
            "PROTOBUF",
            'syntax = "proto2"; message A { optional string x = 1; }',
            'syntax = "proto2"; message A { required string x = 1; }',
            "A.x is required",
        ),
        ("PROTOBUF", proto("message A {}"), proto("message B {}"), "A is missing"),
        ("PROTOBUF", proto("message A {}"), proto("message A {}", "b"), "package"),
    ],
)
def test_what_a_reader_cannot_read(kind: str, old: object, new: object, reason: str) -> None:
    found = "; ".join(ask(Compare(reader=whole(kind, new), writer=whole(kind, old))))
    assert reason in found
    assert bool(reason) == bool(found)


def test_schemas_that_are_used_count() -> None:
    def holder(kind: str) -> ResolvedSchema:
        return whole("JSON", {"properties": {"m": {"$ref": "money"}}}, ("money", {"type": kind}))

    assert ask(Compare(holder("number"), holder("integer"))) == []
    assert ask(Compare(holder("integer"), holder("number")))
    text = proto('import "money.proto"; message A { m.Money price = 1; }')
    before, after = (
        whole("PROTOBUF", text, ("money.proto", proto(f"message Money {{ {kind} sum = 1; }}", "m")))
        for kind in ("int64", "string")
    )
    assert ask(Compare(before, before)) == []
    assert "Money.sum" in ask(Compare(after, before))[0]


@pytest.mark.parametrize("module", [errors_pb2, schemas_pb2, queues_pb2])
def test_a_descriptor_is_printed_as_the_file_that_makes_it_again(module: Any) -> None:
    encoded = b64encode(module.DESCRIPTOR.serialized_pb).decode()
    used = tuple((name, "", b64encode(errors_pb2.DESCRIPTOR.serialized_pb).decode()) for name in uses(module))
    stored = ask(Read(ResolvedSchema("PROTOBUF", encoded, "", used), normalize=False))
    assert "message " in stored.text
    assert ask(Read(ResolvedSchema("PROTOBUF", stored.text, "", used), normalize=False)) == stored


def test_files_that_every_compiler_has_can_be_imported() -> None:
    text = 'syntax = "proto3"; import "google/protobuf/timestamp.proto"; message A { %s.Timestamp at = 1; }'
    ask(LoadSchema("s", 1, 11, whole("PROTOBUF", text % "google.protobuf")))
    assert judge([framed(11, b"\x0a\x02\x08\x01", (0,)), framed(11, b"\x0a\x02\x08", (0,))]).wrong == (1,)


def test_protobuf_with_empty_lines_in_a_comment() -> None:
    text = proto("\n/*\n  An event\n\n  of any kind\n*/\n\nmessage Event {}\n")
    assert ask(Read(ResolvedSchema("PROTOBUF", text), normalize=False)).text == text


def test_an_optional_message_is_printed_as_it_was() -> None:
    text = proto("message A { optional B b = 1; } message B {}")
    stored = ask(Read(ResolvedSchema("PROTOBUF", text), normalize=False))
    printed = ask(Read(ResolvedSchema("PROTOBUF", stored.descriptor), normalize=False))
    assert "optional .a.B b = 1;" in printed.text
    assert (
        ask(Read(ResolvedSchema("PROTOBUF", printed.text), normalize=False)).descriptor == stored.descriptor
    )


def uses(module: Any) -> list[str]:
    return [file.name for file in module.DESCRIPTOR.dependencies]


@pytest.mark.parametrize("text", [" " * 1_000_000 + "{", "A" * 1_000_000 + "{", "(" * 100_000])
def test_what_is_no_protobuf_is_soon_refused(text: str) -> None:
    began = time.process_time()
    with pytest.raises(InvalidSchema):
        ask(Read(ResolvedSchema("PROTOBUF", text), normalize=False))
    assert time.process_time() - began < 5


def test_json_has_no_numbers_without_end_and_no_half_characters() -> None:
    for text in ('{"maximum": 1e999}', '{"title": "\\ud800"}', '{"maximum": NaN}'):
        with pytest.raises(InvalidSchema):
            ask(Read(ResolvedSchema("JSON", text), normalize=False))


def judge(values: list[bytes | None], **more: Any) -> Verdict:
    options = {"latest": 0, "unregistered": (), "only_ids": False} | more
    found = ask(ValidateBatch("s", 1, batch=bytes(encode_batch(values, 0).data), **options))
    assert isinstance(found, Verdict)
    return found


def test_values_are_judged_by_the_schemas_that_they_name() -> None:
    good, bad = b'{"a":1}', b'{"a":"x"}'
    values = [framed(8, good), None, framed(8, bad), good, bad, framed(9, good)]
    assert judge(values, latest=8).unknown == (8, 9)
    ask(LoadSchema("s", 1, 8, whole("JSON", integers())))
    assert judge(values, latest=8).unknown == (9,)
    found = judge(values, latest=8, unregistered=(9,))
    assert found.wrong == (2, 4, 5)
    assert found.reason.startswith("a: ")
    # JSON that names no schema has none to match.
    assert judge(values, unregistered=(9,)).wrong == (2, 3, 4, 5)
    assert judge(values, unregistered=(9,), only_ids=True).wrong == (3, 4, 5)


@pytest.mark.parametrize(
    "value",
    [
        b'{"b":NaN}',
        "{}".encode("utf-16"),
        b'{"a":%s}' % (b"[" * 500 + b"]" * 500),
        b'{"a":"%s"}' % (b"x" * 9000),
    ],
    ids=["NaN", "UTF-16", "deep", "long"],
)
def test_a_strange_json_value_fails_by_itself_with_a_short_reason(value: bytes) -> None:
    ask(LoadSchema("s", 1, 12, whole("JSON", integers())))
    found = judge([framed(12, b"{}"), framed(12, value)])
    assert found.wrong == (1,)
    assert len(found.reason) < 1000


def test_a_pattern_that_takes_for_ever_is_given_up() -> None:
    ask(LoadSchema("s", 1, 10, whole("JSON", {"type": "string", "pattern": "^(?=(a+)+b)(a+)+$"})))
    began = time.process_time()
    assert judge([framed(10, json.dumps("a" * 5000).encode())]).wrong == (0,)
    assert time.process_time() - began < 5
