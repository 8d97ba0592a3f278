"""Searches users' values as people read them, however their JSON was written."""

from __future__ import annotations

import json
import re
from contextlib import suppress
from typing import Any, Final
from unicodedata import normalize

ESCAPINGS_MAX: Final = 3
"""How often a text is unescaped. JSON in a string of JSON, as in Celery's messages, is escaped twice."""

_ESCAPES: Final = re.compile(r'(?:\\u[0-9a-fA-F]{4}|\\["\\/bfnrt])+')


def _folded(text: str) -> str:
    return text.lower() if text.isascii() else normalize("NFKC", text.casefold())


def has_text(text: str, *parts: bytes | str | None) -> bool:
    """Whether one of the parts contains a text, in any case, as it is or with JSON's escapes undone."""
    if not (wanted := _folded(text)):
        return True
    for part in parts:
        within = part.decode(errors="replace") if isinstance(part, bytes) else part or ""
        for _ in range(ESCAPINGS_MAX + 1):
            if wanted in _folded(within):
                return True
            if "\\" not in within:
                break
            within = _ESCAPES.sub(lambda found: json.loads(f'"{found[0]}"'), within)
    return False


def has_field(field: str, value: bytes | None) -> bool:
    """Whether a value is JSON with the field `PATH`, or `PATH=VALUE`. A path such as `order.items.sku` looks
    into each item of a list. The whole value has to match, in any case.
    """
    if not field:
        return True
    path, has_value, wanted = (part.strip() for part in field.partition("="))
    with suppress(ValueError, RecursionError):  # it is no JSON
        found = _at(json.loads(value or b"", parse_int=str, parse_float=str), path)
        texts = (each if isinstance(each, str) else json.dumps(each) for each in found)
        return _folded(wanted) in map(_folded, texts) if has_value else bool(found)
    return False


def _at(node: Any, path: str | None) -> list[Any]:
    """Return the values at a path, which is None at its end. Names may have dots of their own."""
    if isinstance(node, list) and node:
        return [found for item in node for found in _at(item, path)]
    if path is None:
        return [node]
    if not isinstance(node, dict):
        return []
    names = [name for name in node if f"{path}.".startswith(f"{name}.")]
    return [found for name in names for found in _at(node[name], path[len(name) + 1 :] or None)]
