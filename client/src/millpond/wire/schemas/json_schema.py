"""Builds validators for JSON Schema: chooses the draft, resolves references, and words errors.

The broker and the SDK share it, so that they accept the same values. Needs the extra `schemas`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Final, NamedTuple, NoReturn

import jsonschema_rs

from millpond.wire.errors import InvalidSchema
from millpond.wire.schemas.framing import BASE_URI, resolve_uri

DRAFT_7: Final = "http://json-schema.org/draft-07/schema"
DRAFT_2019: Final = "https://json-schema.org/draft/2019-09/schema"
DRAFT_2020: Final = "https://json-schema.org/draft/2020-12/schema"
DRAFTS: Final = (DRAFT_7, DRAFT_2019, DRAFT_2020)
"""The candidates for a schema that names no draft. It gets the first that knows all of its keywords."""
PATTERNS: Final = jsonschema_rs.FancyRegexOptions(backtrack_limit=100_000, size_limit=10 << 20)
"""A pattern that exceeds these limits matches nothing."""
DOCUMENTS_MAX: Final = 1000

_SINCE_2019: Final = frozenset(
    "$anchor dependentRequired dependentSchemas maxContains minContains unevaluatedItems"
    " unevaluatedProperties".split()
)
_BESIDE_REF: Final = frozenset(
    "additionalProperties allOf anyOf const contains enum exclusiveMaximum exclusiveMinimum format if items"
    " maxItems maxLength maxProperties maximum minItems minLength minProperties minimum multipleOf not oneOf"
    " pattern patternProperties properties propertyNames required type uniqueItems".split()
)
"""Draft 7 ignores these keywords beside a `$ref`. So a schema that has them there is meant for a
later draft.
"""
_BY_NAME: Final = (
    "$defs",
    "definitions",
    "dependencies",
    "dependentSchemas",
    "patternProperties",
    "properties",
)
"""Keywords whose values map names to subschemas. Those names are not keywords."""
_DATA: Final = ("const", "default", "dependentRequired", "enum", "examples")
"""Keywords whose values are data, and not subschemas."""


class Documents(NamedTuple):
    """The parsed JSON of a schema, and of those that it references, by `reference_key`."""

    root: Any
    used: dict[str, Any]

    @property
    def checks_formats(self) -> bool:
        """Whether `format` is an assertion, as it is unless the schema names a draft after 7."""
        return _declared_draft(self.root) not in (DRAFT_2019, DRAFT_2020)

    @property
    def has_formats(self) -> bool:
        """Whether any of the documents has the keyword `format`."""
        return any("format" in part for part in _subschemas([self.root, *self.used.values()]))


def validator(schema: Documents, *, strict: bool = False) -> Any:
    """Return the library's validator. Unless `strict`, a schema that fails to compile is tried again as draft
    7. Raises InvalidSchema.
    """
    if strict and not all(map(_possible_drafts, (schema.root, *schema.used.values()))):
        raise InvalidSchema(reason='it mixes keywords of several drafts; name the right one in "$schema"')
    try:
        return _compile(with_drafts([schema])[0], checks_formats=schema.checks_formats)
    except InvalidSchema:
        if strict:
            raise
    used = {name: {"$schema": DRAFT_7} | _as_object(each) for name, each in schema.used.items()}
    root = {"$schema": DRAFT_7} | _as_object(schema.root)
    return _compile(Documents(root, used), checks_formats=schema.checks_formats)


def _compile(schema: Documents, *, checks_formats: bool) -> Any:
    try:
        return jsonschema_rs.validator_for(
            schema.root,
            registry=registry(schema),
            base_uri=BASE_URI,
            validate_formats=checks_formats,
            pattern_options=PATTERNS,
            offline=True,
        )
    except jsonschema_rs.ValidationError as error:
        raise InvalidSchema(reason=reason_of(error, "").replace(BASE_URI, "")) from None
    except (ValueError, jsonschema_rs.ReferencingError) as error:
        raise InvalidSchema(reason=str(error).partition("\n")[0].replace(BASE_URI, "")) from None


def reason_of(error: Any, whole: str = "the value") -> str:
    """Word a validation error as its place and what is wrong there. Of the alternatives of `anyOf` or
    `oneOf`, it explains the one that fits best, if there is one.
    """
    while alternatives := [errors[0] for errors in getattr(error.kind, "context", ()) if errors]:
        depth = len(error.instance_path)
        near = [each for each in alternatives if len(each.instance_path) > depth or each.kind.name != "type"]
        if len(near) != 1 or not all(error.kind.context):
            break
        error = near[0]
    place = "/".join(map(str, error.instance_path)) or whole
    return f"{place}: {error.message}" if place else error.message


# --- drafts ---------------------------------------------------------------------------------------------


def with_drafts(schemas: Sequence[Documents]) -> list[Documents]:
    """Return the schemas with a `$schema` in each document. All get the same draft if that changes the
    meaning of none, because the library can compare only schemas of one draft.
    """
    documents = [each for schema in schemas for each in (schema.root, *schema.used.values())]
    possible = [_possible_drafts(each) or [DRAFT_7] for each in documents]
    common = [draft for draft in possible[0] if all(draft in others for others in possible)]
    named = (
        _as_object(each) | {"$schema": (common or own)[0]}
        for each, own in zip(documents, possible, strict=True)
    )
    return [Documents(next(named), {name: next(named) for name in schema.used}) for schema in schemas]


def _possible_drafts(document: Any) -> list[Any]:
    """Return the drafts in which a document means what its author meant, the best first."""
    drafts = set(DRAFTS)
    for part in _subschemas(document):
        is_ref_with_more = "$ref" in part and not _BESIDE_REF.isdisjoint(part)
        if is_ref_with_more or not _SINCE_2019.isdisjoint(part) or part.get("format") in ("uuid", "duration"):
            drafts -= {DRAFT_7}
        if "prefixItems" in part or "$dynamicRef" in part:
            drafts &= {DRAFT_2020}
        if "$recursiveRef" in part:
            drafts &= {DRAFT_2019}
        if isinstance(part.get("items"), list):
            drafts -= {DRAFT_2020}
        if "#" in str(part.get("$id", "")).rstrip("#"):
            drafts &= {DRAFT_7}
    fitting = [draft for draft in DRAFTS if draft in drafts]
    if (declared := _declared_draft(document)) is None:
        return fitting
    return [declared, *fitting] if declared in fitting else [document["$schema"]]


def _declared_draft(document: Any) -> str | None:
    return str(document["$schema"]).rstrip("#") if "$schema" in _as_object(document) else None


def _as_object(document: Any) -> dict[str, Any]:
    """Return a schema as an object: `true` is `{}`, and `false` is `{"not": {}}`."""
    return document if isinstance(document, dict) else {} if document else {"not": {}}


def _subschemas(document: Any) -> Iterator[dict[str, Any]]:
    waiting = [document]
    while waiting:
        if isinstance(part := waiting.pop(), list):
            waiting += part
        elif isinstance(part, dict):
            yield part
            for key, value in part.items():
                if key not in _DATA:
                    waiting += value.values() if key in _BY_NAME and isinstance(value, dict) else [value]


# --- references -----------------------------------------------------------------------------------------


def registry(schema: Documents) -> Any:
    """Return the library's registry of the referenced schemas, or None if there are none.

    A schema is registered under every URI that a `$ref` to it resolves to, which depends on the document that
    has the `$ref`. Raises ValueError.
    """
    base = _base_of(schema.root, BASE_URI)
    keys = {resolve_uri(base, key): key for key in schema.used}
    waiting = [(BASE_URI, "", schema.root), *((uri, key, schema.used[key]) for uri, key in keys.items())]
    while waiting and len(keys) < DOCUMENTS_MAX:
        uri, key, document = waiting.pop()
        for name in sorted({str(part.get("$ref", "")).partition("#")[0] for part in _subschemas(document)}):
            found = next((each for each in (resolve_uri(key, name), name) if each in schema.used), None)
            # The library looks beside a document's URI in some places, and beside its `$id` in others.
            for target in (resolve_uri(uri, name), resolve_uri(_base_of(document, uri), name)):
                if name and found is not None and target not in keys:
                    keys[target] = found
                    waiting.append((target, found, schema.used[found]))
    resources = [(uri, schema.used[key]) for uri, key in keys.items()]
    return jsonschema_rs.Registry(resources, retriever=_refuse_to_fetch) if resources else None


def _base_of(document: Any, uri: str) -> str:
    own = _as_object(document).get("$id")
    return resolve_uri(uri, own) if isinstance(own, str) else uri


def _refuse_to_fetch(_uri: str) -> NoReturn:
    raise ValueError("it is not among the schema's references")
