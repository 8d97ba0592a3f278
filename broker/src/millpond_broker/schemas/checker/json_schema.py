"""JSON Schema. A schema is compatible with another if it accepts every value that the other one does.

A change that cannot be proven safe is refused, such as a new property beside `unevaluatedProperties`. Unlike
Confluent and Karapace, this accepts replacing a schema by `true`, and refuses any newly required property.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Sequence
from typing import Any, Final, NamedTuple, NoReturn

import jsonschema_rs

from millpond.wire.errors import InvalidSchema
from millpond.wire.schemas.framing import BASE_URI
from millpond.wire.schemas.json_schema import PATTERNS, Documents, reason_of, registry, validator, with_drafts
from millpond_broker.schemas.checker.json_structure import Structure
from millpond_broker.schemas.checker.messages import ResolvedSchema, Stored
from millpond_broker.schemas.checker.texts import compact, parse_json
from millpond_broker.schemas.checker.values import Checker

REASONS_MAX: Final = 5
COMPARISONS_MAX: Final = 200
"""How many parts of a schema are compared in order to name the incompatible ones."""
RESTRICTIONS: Final = (
    "type enum const format pattern minimum maximum exclusiveMinimum exclusiveMaximum multipleOf minLength"
    " maxLength minItems maxItems uniqueItems prefixItems additionalProperties".split()
)
"""The keywords whose changes a reason quotes."""
COMPOSING: Final = frozenset({"$ref", "allOf", "anyOf", "oneOf", "if", "unevaluatedProperties"})
"""Keywords with which an object can have more properties than it lists."""


class _Side(NamedTuple):
    """What the library needs, besides the JSON, of the reader's or the writer's schema."""

    registry: Any
    checks_formats: bool


def _refuse_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not a number")


_VALUES: Final = json.JSONDecoder(parse_constant=_refuse_constant)
"""Rejects NaN and Infinity, which Python reads but consumers in other languages do not."""


def read(schema: ResolvedSchema, *, normalize: bool, strict: bool) -> Stored:
    """Validate a JSON Schema, and return the form in which it is stored. Raises InvalidSchema."""
    documents = _documents(schema)
    if not isinstance(documents.root, dict | bool):
        raise InvalidSchema(reason="a JSON Schema is an object, true or false")
    validator(documents, strict=strict)
    return Stored(compact(documents.root, normalize=normalize), "")


def _documents(schema: ResolvedSchema) -> Documents:
    return Documents(parse_json(schema.text), {name: parse_json(text) for name, text, _ in schema.used})


def checker(schema: ResolvedSchema) -> Checker:
    """Return a function that checks values against the schema."""
    its = validator(_documents(schema))

    def check(value: bytes, start: int) -> str:
        try:
            found = _VALUES.decode(value[start:].decode())
        except (ValueError, RecursionError) as error:
            return f"it is not JSON: {error}"
        try:
            if its.is_valid(found):
                return ""
            first = next(iter(its.iter_errors(found)))
        except (ValueError, RecursionError) as error:  # such as too deep nesting; other values may be valid
            return f"it cannot be checked: {error}"
        return reason_of(first)

    return check


def compare(reader: ResolvedSchema, writer: ResolvedSchema) -> Sequence[str]:
    """Return the parts of the reader's schema that reject values which the writer's schema accepts."""
    given = _documents(reader), _documents(writer)
    ours, theirs = with_drafts(given)
    new = ours.root
    old = _with_explicit_properties(theirs.root, ours.root)
    shared = registry(ours)
    # The library compares only schemas that agree on whether formats are checked. It is safe to treat the
    # reader as stricter than it is.
    is_stricter = given[0].checks_formats and not given[1].checks_formats
    sides = (
        _Side(shared, given[0].checks_formats or given[1].checks_formats),
        _Side(
            shared if ours.used == theirs.used else registry(theirs),
            given[1].checks_formats or (is_stricter and not given[1].has_formats),
        ),
    )
    if _covers(new, old, sides) or _covers_in_parts(new, theirs.root, sides):
        return []
    comparisons_left = [COMPARISONS_MAX]
    found = []
    for path in _narrowed_parts(new, old, sides, "#", comparisons_left):
        found.append(f"{path} does not accept every value of the writer's schema")
        if len(found) == REASONS_MAX:
            break
    return found or ["# does not accept every value of the writer's schema"]


def closed(schema: ResolvedSchema) -> ResolvedSchema:
    """Return the schema with undeclared properties forbidden in its models, unless they allow them.

    A model is a titled object at the root, in `$defs` or in a field, as Pydantic and msgspec generate it.
    """
    root = parse_json(schema.text)
    if not isinstance(root, dict) or not isinstance(definitions := root.get("$defs", {}), dict):
        return schema
    parts = [root, *definitions.values()]
    while parts:
        if not isinstance(part := parts.pop(), dict):
            continue
        parts += [*part.get("properties", {}).values(), part.get("items"), part.get("additionalProperties")]
        parts += part.get("anyOf", ()) if "properties" not in part else ()
        if part.keys() >= {"title", "properties"} and COMPOSING.isdisjoint(part):
            part.setdefault("additionalProperties", False)
    return schema._replace(text=json.dumps(root))


def _with_explicit_properties(old: Any, new: Any) -> Any:
    """Return a schema equivalent to `old` that explicitly lists the properties that `new` names. The library
    cannot compare the two otherwise.
    """
    if not isinstance(old, dict) or not isinstance(new, dict) or "unevaluatedProperties" in old:
        return old
    ours = new.get("properties")
    theirs = old.get("properties", {})
    if not isinstance(ours, dict) or not isinstance(theirs, dict):
        return old
    patterns = old.get("patternProperties", {})
    others = old.get("additionalProperties", True)
    if isinstance(others, bool):  # draft 4 allows no booleans as schemas elsewhere
        others = {} if others else {"not": {}}
    spelled = {name: _with_explicit_properties(part, ours.get(name)) for name, part in theirs.items()}
    for name in ours.keys() - theirs.keys():
        try:
            rules = [part for pattern, part in patterns.items() if re.search(pattern, name)]
        except re.error:  # a pattern syntax that Python lacks
            return old
        spelled[name] = {"allOf": rules} if rules else others
    return old | {"properties": dict(sorted(spelled.items()))} if spelled else old


def _covers(new: Any, old: Any, sides: tuple[_Side, _Side]) -> bool:
    """Whether `new` certainly accepts every value that `old` accepts."""
    if new == old and sides[0] == sides[1]:
        return True
    try:
        is_ambiguous = sides[0].registry is not sides[1].registry  # one name stands for different schemas
        reader, writer = (
            jsonschema_rs.canonicalize(
                _inline_references(value, side.registry) if is_ambiguous else value,
                registry=None if is_ambiguous else side.registry,
                base_uri=BASE_URI,
                validate_formats=side.checks_formats,
                pattern_options=PATTERNS,
                offline=True,
            )
            for value, side in zip((new, old), sides, strict=True)
        )
        return bool(reader.covers(writer) is jsonschema_rs.canonical.Containment.YES)
    except (ValueError, jsonschema_rs.ValidationError, jsonschema_rs.ReferencingError):
        return False


def _covers_in_parts(new: Any, old: Any, sides: tuple[_Side, _Side]) -> bool:
    """As `_covers`, for documents whose references are all to their own `$defs`."""

    def covers_leaf(ours: Any, theirs: Any) -> bool:
        is_same = ours == theirs and sides[0] == sides[1] and "$ref" not in json.dumps(ours)
        return is_same or _covers(_with_definitions(ours, new), _with_definitions(theirs, old), sides)

    text = json.dumps([new, old])
    is_local = all(side.registry is None for side in sides) and not re.search(r'"(\$id|\$ref": "#)"', text)
    return is_local and new["$schema"] == old["$schema"] and Structure(new, old, covers_leaf).covers(new, old)


def _inline_references(value: Any, used: Any) -> Any:
    return jsonschema_rs.dereference(value, registry=used, base_uri=BASE_URI, offline=True)


def _narrowed_parts(
    new: Any, old: Any, sides: tuple[_Side, _Side], path: str, comparisons_left: list[int]
) -> Iterator[str]:
    """Yield the paths of the innermost subschemas of `new` that reject values which `old` accepts.

    `comparisons_left` holds one number: the budget that all recursive calls share.
    """
    if not isinstance(new, dict) or not isinstance(old, dict):
        yield path
        return
    is_below = False
    for name, part, before in _common_subschemas(new, old):
        if comparisons_left[0] <= 0:
            return
        comparisons_left[0] -= 1
        if not _covers(_with_definitions(part, new), _with_definitions(before, old), sides):
            is_below = True
            yield from _narrowed_parts(
                _with_definitions(part, new),
                _with_definitions(before, old),
                sides,
                f"{path}/{name}",
                comparisons_left,
            )
    if not is_below:
        yield f"{path} ({changes})" if (changes := "; ".join(_changes(new, old))) else path


def _changes(new: dict[str, Any], old: dict[str, Any]) -> Iterator[str]:
    """Yield the differences in the keywords of two subschemas, without their parts, that may explain why
    `new` is narrower.
    """
    if required := sorted(set(new.get("required", ())) - set(old.get("required", ()))):
        yield f"now required: {', '.join(required[:REASONS_MAX])}"
    removed = sorted(old.get("properties", {}).keys() - new.get("properties", {}).keys())
    if removed and new.get("additionalProperties") is False:
        yield f"no longer allowed: {', '.join(removed[:REASONS_MAX])}"
    for keyword in RESTRICTIONS:
        if keyword in new and new[keyword] != old.get(keyword):
            before = _brief(old[keyword]) if keyword in old else "not set"
            yield f"{keyword} is {_brief(new[keyword])} for the reader, and {before} for the writer"


def _brief(value: Any) -> str:
    text = json.dumps(value, ensure_ascii=False)
    return text if len(text) <= 60 else f"{text[:60]}…"


def _common_subschemas(new: dict[str, Any], old: dict[str, Any]) -> Iterator[tuple[str, Any, Any]]:
    ours = new.get("properties")
    theirs = old.get("properties")
    if isinstance(ours, dict) and isinstance(theirs, dict):
        for name in ours:
            if name in theirs:
                yield f"properties/{name}", ours[name], theirs[name]
    for name in ("items", "additionalProperties"):
        if isinstance(new.get(name), dict) and isinstance(old.get(name), dict):
            yield name, new[name], old[name]


def _with_definitions(part: Any, whole: dict[str, Any]) -> Any:
    """Return a part of a schema together with the definitions that it may reference."""
    if isinstance(part, bool):
        part = {} if part else {"not": {}}
    return {name: whole[name] for name in ("$schema", "$id", "$defs", "definitions") if name in whole} | part
