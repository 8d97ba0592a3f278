"""All keywords of a JSON Schema count, whatever their draft, and references stay with their document."""

from __future__ import annotations

import json

import pytest

pytest.importorskip("jsonschema_rs", reason="the extra `schemas` is not installed")

from millpond.wire.errors import InvalidSchema
from millpond.wire.schemas.json_schema import DRAFT_7, DRAFT_2020
from millpond_broker.schemas.checker import json_schema
from millpond_broker.schemas.checker.messages import ResolvedSchema

NUMBER, TEXT = {"type": "number"}, {"type": "string"}
PAIR = {"type": "array", "prefixItems": [NUMBER, NUMBER]}


def schema(document, used=None):
    texts = tuple((name, json.dumps(each), "") for name, each in (used or {}).items())
    return ResolvedSchema("JSON", json.dumps(document), "", texts)


def closed(**properties):
    return {"type": "object", "properties": properties, "additionalProperties": False}


def reason(value, document, used=None):
    json_schema.read(schema(document, used), normalize=False, strict=True)
    return json_schema.checker(schema(document, used))(json.dumps(value).encode(), 0)


@pytest.mark.parametrize(
    ("document", "good", "bad"),
    [
        (PAIR, [1, 2], [1, "east"]),
        ({"items": [NUMBER], "additionalItems": False}, [1], [1, 2]),
        ({"items": [NUMBER], "unevaluatedItems": False}, [1], [1, 2]),
        ({"dependentRequired": {"a": ["b"]}}, {"a": 1, "b": 1}, {"a": 1}),
        ({"dependencies": {"a": ["b"]}, "prefixItems": [NUMBER]}, {"a": 1, "b": 1}, {"a": 1}),
        ({"contains": NUMBER, "maxContains": 1}, [1], [1, 2]),
        ({"$ref": "#/$defs/a", "minimum": 1, "$defs": {"a": NUMBER}}, 1, 0),
        ({"format": "uuid"}, "00000000-0000-0000-0000-000000000000", "none"),
        ({"prefixItems": [{"format": "date"}]}, ["2026-12-27"], ["today"]),
        ({"properties": {"prefixItems": {"items": [NUMBER]}}}, {"prefixItems": [1]}, {"prefixItems": ["a"]}),
    ],
)
def test_a_schema_that_names_no_draft_has_all_its_keywords_checked(document, good, bad):
    for given in ((document,), ({"$schema": DRAFT_7, "$ref": "a.json"}, {"a.json": document})):
        assert not reason(good, *given)
        assert reason(bad, *given)


def test_a_draft_that_is_named_is_followed():
    assert not reason(["north"], PAIR | {"$schema": f"{DRAFT_7}#"})
    assert not reason("today", {"$schema": DRAFT_2020, "format": "date"})


@pytest.mark.parametrize("newer", [{"prefixItems": [TEXT]}, {"minContains": "one"}])
def test_a_registered_schema_that_is_valid_only_in_draft_7_stays_usable(newer):
    given = schema({"items": [NUMBER]} | newer)
    with pytest.raises(InvalidSchema):
        json_schema.read(given, normalize=False, strict=True)
    check = json_schema.checker(given)
    assert (bool(check(b"[1]", 0)), bool(check(b'["a"]', 0))) == (False, True)


@pytest.mark.parametrize(
    ("old", "new", "is_compatible"),
    [
        (closed(a=NUMBER), closed(a=NUMBER, b=PAIR), True),
        (closed(a=NUMBER) | {"$schema": f"{DRAFT_7}#"}, closed(a=NUMBER, b=PAIR), True),
        (closed(a=NUMBER) | {"$schema": DRAFT_2020}, closed(a=NUMBER, b=PAIR), True),
        (closed(a=PAIR), closed(a=PAIR | {"prefixItems": [NUMBER, TEXT]}), False),
        (TEXT, TEXT | {"format": "uuid"}, False),
        ({"$schema": DRAFT_2020, "format": "date"}, {"format": "date"}, False),
        (closed(a={"$ref": "a.json"}), closed(a={"$ref": "a.json"}, b=PAIR), True),
        (closed(a={"$ref": "a.json"}), closed(a=TEXT), False),
        (False, closed(), True),
    ],
)
def test_versions_are_compared_across_drafts(old, new, is_compatible):
    used = {"a.json": NUMBER} if "$ref" in str(old) else {}
    assert (json_schema.compare(schema(new, used), schema(old, used)) == []) == is_compatible


@pytest.mark.parametrize(
    "root", [{}, {"$id": "orders/order.json"}, {"$id": "https://shop.invalid/order.json"}]
)
@pytest.mark.parametrize("line", [{}, {"$id": "https://parts.invalid/v1/line.json"}])
@pytest.mark.parametrize("key", ["common/money.json", "money.json"])
def test_a_reference_of_a_referenced_schema_is_found(root, line, key):
    used = {key: NUMBER, "common/line.json": line | closed(price={"$ref": "money.json"})}
    found = reason({"line": {"price": "high"}}, root | closed(line={"$ref": "common/line.json"}), used)
    assert found == 'line/price: "high" is not of type "number"'


@pytest.mark.parametrize(
    ("new", "words"),
    [
        (closed(), "# (no longer allowed: a)"),
        (closed(a=TEXT), '#/properties/a (type is "string" for the reader, and "number" for the writer)'),
        (
            closed(a=NUMBER | {"minimum": 1}),
            "#/properties/a (minimum is 1 for the reader, and not set for the writer)",
        ),
    ],
)
def test_an_incompatibility_says_what_differs(new, words):
    (found,) = json_schema.compare(schema(new), schema(closed(a=NUMBER)))
    assert found.startswith(words)


def test_reasons_name_the_place_and_the_alternative_that_was_meant():
    optional = closed(line={"anyOf": [closed(price=NUMBER), {"type": "null"}]})
    assert reason({"line": {"price": "high"}}, optional) == 'line/price: "high" is not of type "number"'
    with pytest.raises(InvalidSchema, match='properties/a/type: "objekt" is not one of'):
        reason({}, closed(a={"type": "objekt"}))
    with pytest.raises(InvalidSchema, match=r"'none\.json'.*not among the schema's references"):
        reason({}, {"$ref": "a.json"}, {"a.json": {"$ref": "none.json"}})
