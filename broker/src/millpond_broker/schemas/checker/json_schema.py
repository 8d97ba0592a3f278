"""JSON Schema. A schema is compatible with another if it accepts every value that the other one does."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Sequence
from typing import Any, Final, NoReturn
from urllib.parse import urljoin

import jsonschema_rs

from millpond.wire.errors import InvalidSchema
from millpond_broker.schemas.checker.messages import ResolvedSchema, Stored
from millpond_broker.schemas.checker.texts import compact, parse_json
from millpond_broker.schemas.checker.values import Checker

BASE: Final = "json-schema:///"
"""The base URI of a schema that declares none, and of its references."""
DRAFT: Final = jsonschema_rs.Draft7
"""The draft of schemas that declare none, as in Confluent's registry."""
PATTERNS: Final = jsonschema_rs.FancyRegexOptions(backtrack_limit=100_000, size_limit=10 << 20)
"""A pattern that exceeds these limits matches nothing."""
REASONS_MAX: Final = 5
COMPARISONS_MAX: Final = 200
"""How many parts of a schema are compared in order to name the incompatible ones."""


def _refuse_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not a number")


_VALUES: Final = json.JSONDecoder(parse_constant=_refuse_constant)
"""Rejects NaN and Infinity, which Python reads but consumers in other languages do not."""


def read(schema: ResolvedSchema, *, normalize: bool, strict: bool) -> Stored:
    """Validate a JSON Schema, and return the form in which it is stored. Raises InvalidSchema."""
    del strict
    value = parse_json(schema.text)
    if not isinstance(value, dict | bool):
        raise InvalidSchema(reason="a JSON Schema is an object, true or false")
    validator(schema)
    return Stored(compact(value, normalize=normalize), "")


def validator(schema: ResolvedSchema) -> Any:
    """Return the library's validator for the schema. Raises InvalidSchema."""
    value = parse_json(schema.text)
    make = jsonschema_rs.validator_for if _has_draft(value) else jsonschema_rs.Draft7Validator
    try:
        return make(value, registry=_reference_registry(schema), pattern_options=PATTERNS, offline=True)
    except (ValueError, jsonschema_rs.ValidationError, jsonschema_rs.ReferencingError) as error:
        raise InvalidSchema(reason=str(error).partition("\n")[0]) from None


def checker(schema: ResolvedSchema) -> Checker:
    """Return a function that checks values against the schema."""
    its = validator(schema)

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
        where = "/".join(map(str, first.instance_path)) or "the value"
        return f"{where}: {first.message}"

    return check


def compare(reader: ResolvedSchema, writer: ResolvedSchema) -> Sequence[str]:
    """Return the parts of the reader's schema that reject values which the writer's schema accepts."""
    new, old = parse_json(reader.text), parse_json(writer.text)
    old = _with_explicit_properties(old, new)
    ours = _reference_registry(reader)
    registries = ours, ours if reader.used == writer.used else _reference_registry(writer)
    if _covers(new, old, registries):
        return []
    looks = [COMPARISONS_MAX]
    found = []
    for path in _narrowed_parts(new, old, registries, "#", looks):
        found.append(f"{path} does not accept every value of the writer's schema")
        if len(found) == REASONS_MAX:
            break
    return found or ["# does not accept every value of the writer's schema"]


def _with_explicit_properties(old: Any, new: Any) -> Any:
    """Return a schema equivalent to `old` that explicitly lists the properties that `new` names. The library
    cannot compare the two otherwise.
    """
    if not isinstance(old, dict) or not isinstance(new, dict) or "unevaluatedProperties" in old:
        return old
    ours, theirs = new.get("properties"), old.get("properties", {})
    if not isinstance(ours, dict) or not isinstance(theirs, dict):
        return old
    patterns, others = old.get("patternProperties", {}), old.get("additionalProperties", True)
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


def _has_draft(value: Any) -> bool:
    return isinstance(value, dict) and "$schema" in value


def _reference_registry(schema: ResolvedSchema) -> Any:
    value = parse_json(schema.text)
    own = value.get("$id") if isinstance(value, dict) else None
    base = own if isinstance(own, str) and "://" in own else ""
    resources = []
    for name, text, _ in schema.used:
        is_whole = "://" in name or name.startswith("urn:")
        uri = name if is_whole else urljoin(base, name) if base else BASE + name.lstrip("/")
        resources.append((uri, parse_json(text)))
    return jsonschema_rs.Registry(resources, draft=DRAFT) if resources else None


def _covers(new: Any, old: Any, registries: tuple[Any, Any]) -> bool:
    """Whether `new` certainly accepts every value that `old` accepts."""
    if new == old and registries[0] is registries[1] is None:
        return True
    try:
        if registries[0] is not registries[1]:  # one name stands for different schemas
            new, old = (_inline_references(*each) for each in zip((new, old), registries, strict=True))
            registries = None, None
        reader, writer = (
            jsonschema_rs.canonicalize(
                value,
                draft=None if _has_draft(value) else DRAFT,
                registry=registry,
                pattern_options=PATTERNS,
                offline=True,
            )
            for value, registry in zip((new, old), registries, strict=True)
        )
        return bool(reader.covers(writer) is jsonschema_rs.canonical.Containment.YES)
    except (ValueError, jsonschema_rs.ValidationError, jsonschema_rs.ReferencingError):
        return False


def _inline_references(value: Any, registry: Any) -> Any:
    """Return the schema with its references inlined."""
    draft = None if _has_draft(value) else DRAFT
    return jsonschema_rs.dereference(value, registry=registry, draft=draft, base_uri=BASE, offline=True)


def _narrowed_parts(
    new: Any, old: Any, registries: tuple[Any, Any], path: str, looks: list[int]
) -> Iterator[str]:
    """Yield the paths of the innermost subschemas of `new` that reject values which `old` accepts."""
    if not isinstance(new, dict) or not isinstance(old, dict):
        yield path
        return
    is_below = False
    for name, part, before in _common_subschemas(new, old):
        if looks[0] <= 0:
            return
        looks[0] -= 1
        if not _covers(_with_definitions(part, new), _with_definitions(before, old), registries):
            is_below = True
            yield from _narrowed_parts(
                _with_definitions(part, new),
                _with_definitions(before, old),
                registries,
                f"{path}/{name}",
                looks,
            )
    if not is_below:
        required = sorted(set(new.get("required", ())) - set(old.get("required", ())))
        yield f"{path} (now required: {', '.join(map(str, required))})" if required else path


def _common_subschemas(new: dict[str, Any], old: dict[str, Any]) -> Iterator[tuple[str, Any, Any]]:
    ours, theirs = new.get("properties"), old.get("properties")
    if isinstance(ours, dict) and isinstance(theirs, dict):
        for name in ours:
            if name in theirs:
                yield f"properties/{name}", ours[name], theirs[name]
    for name in ("items", "additionalProperties"):
        if isinstance(new.get(name), dict) and isinstance(old.get(name), dict):
            yield name, new[name], old[name]


def _with_definitions(part: Any, whole: dict[str, Any]) -> Any:
    """Return a part of a schema together with the definitions that it may reference."""
    if not isinstance(part, dict):
        return part
    return {name: whole[name] for name in ("$schema", "$defs", "definitions") if name in whole} | part
