"""Reduces the spellings of one schema to one text, by which the registry recognises it.

Libraries print a schema in their own way, so a serializer seldom sends the text that a build has registered.
Documentation, defaults and other attributes still count: a version that changes them is a new one.
"""

from __future__ import annotations

import json
from typing import Any

from millpond.wire.avro.schema import MEMBER_KEYS, NAMED, PRIMITIVES, defined_name, full_name


def common_spelling(kind: str, text: str) -> str:
    """Return the text that all spellings of an Avro or JSON schema share."""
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
    number = float(text)
    return int(number) if number.is_integer() and abs(number) < 1 << 53 else number


def _avro_type(document: Any, namespace: str) -> Any:
    """Spell a type with full names, and without attributes that say nothing."""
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
    return {key: value for key, value in document.items() if (key, value) != ("doc", None)}
