"""Reduces the spellings of one schema to one text, by which `core.schemas.state` recognises it.

Libraries print a schema in their own way, so a serializer seldom sends the same text that was registered
beforehand. Documentation, defaults and other attributes still count: a schema that changes them is a new
version.
"""

from __future__ import annotations

import json
from typing import Any

from millpond.wire.schemas.avro.schema import MEMBER_KEYS, NAMED, PRIMITIVES, defined_name, full_name


def common_spelling(kind: str, text: str) -> str:
    """Return the text that all spellings of an Avro or JSON schema share, or `text` if it cannot be read."""
    try:
        document = json.loads(text, parse_float=_number)
        return json.dumps(_avro_type(document, "") if kind == "AVRO" else document, sort_keys=True)
    except (
        ValueError,
        TypeError,
        LookupError,
        AttributeError,
        RecursionError,
    ):  # applying an event never fails
        return text


def _number(text: str) -> float:
    """Parse a JSON number, so that `1.0` and `1` get the same spelling."""
    number = float(text)
    return int(number) if number.is_integer() and abs(number) < 1 << 53 else number


def _avro_type(document: Any, namespace: str) -> Any:
    """Rewrite an Avro type with full names, and without attributes that have no meaning."""
    if isinstance(document, list):
        return [_avro_type(each, namespace) for each in document]
    found: dict[str, Any] = {"type": document} if isinstance(document, str) else _significant(document)
    kind = found["type"]
    if kind in NAMED:
        found["name"] = defined_name(found, namespace)
        found.pop("namespace", None)
        namespace = found["name"].rpartition(".")[0]
        found["aliases"] = sorted(full_name(alias, namespace) for alias in found.get("aliases", ()))
        if "fields" in found:
            found["fields"] = [_avro_field(each, namespace) for each in found["fields"]]
    elif key := MEMBER_KEYS.get(kind):
        found[key] = _avro_type(found[key], namespace)
    elif kind not in PRIMITIVES:
        found["type"] = full_name(kind, namespace)
    return found


def _avro_field(document: dict[str, Any], namespace: str) -> dict[str, Any]:
    return _significant(document) | {
        "type": _avro_type(document["type"], namespace),
        "aliases": sorted(document.get("aliases", ())),
        "order": document.get("order", "ascending").lower(),
    }


def _significant(document: dict[str, Any]) -> dict[str, Any]:
    """Return the attributes without a `doc` that is null."""
    return {key: value for key, value in document.items() if (key, value) != ("doc", None)}
