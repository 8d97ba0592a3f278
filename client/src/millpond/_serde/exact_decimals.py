"""Keeps the digits of a JSON number that Pydantic reads into a `Decimal`, which it does through a float.

Pydantic reads a string exactly, so such a number is put in quotes, and the record is read again.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Mapping, Sequence
from decimal import Decimal
from itertools import zip_longest
from typing import Any, Final

import msgspec

from millpond._serde.models import json_names

_LONG_NUMBER: Final = rb"[0-9][0-9.]{15}"
"""A float keeps any shorter number."""
_parse: Final = msgspec.json.Decoder(float_hook=Decimal).decode
_format: Final = msgspec.json.Encoder(decimal_format="number").encode


def rounding_pattern(nodes: Sequence[dict[str, Any]]) -> re.Pattern[bytes] | None:
    """Return a search for the numbers that these nodes of a core schema may round. None if there are none."""
    count = sum(node["type"] == "decimal" for node in nodes)
    keys = []
    for node in nodes:
        for name, field in node["fields"].items() if node["type"] == "model-fields" else ():
            inner = field
            while inner["type"] != "decimal" and "schema" in inner:
                inner = inner["schema"]
            key = field.get("validation_alias", name)
            if inner["type"] == "decimal" and isinstance(key, str) and key.isascii() and key.isidentifier():
                keys.append(f"{name}|{key}" if key != name else name)
    # A search by key is faster, and passes over floats. But a validator may move a number to another key.
    if len(keys) < count or any(node["type"] in ("function-before", "function-wrap") for node in nodes):
        return re.compile(rb"[:,[\s-]" + _LONG_NUMBER + b"|^" + _LONG_NUMBER) if count else None
    return re.compile(rf'"(?:{"|".join(keys)})"[: \t\r\n-]+'.encode() + _LONG_NUMBER) if count else None


def with_exact_decimals(load: Callable[[bytes], Any], pattern: re.Pattern[bytes]) -> Callable[[bytes], Any]:
    """Return a decoder like `load`, whose `Decimal` fields have every digit."""
    search = pattern.search

    def load_exactly(data: bytes) -> Any:
        try:
            found = search(data)
        except TypeError:  # a string; testing each record for that would cost time
            found = search(str(data).encode())
        return load(data) if found is None else load(_format(_quoted(_parse(data), load(data))))

    return load_exactly


def _quoted(parsed: Any, value: Any) -> Any:
    """Return parsed JSON with a string for each number that a `Decimal` in `value` has rounded.

    `value` is None where it cannot be followed, as behind an `AliasPath`. It may be a `Decimal` then.
    """
    while getattr(value, "__pydantic_root_model__", False):
        value = value.root
    if isinstance(parsed, Decimal):
        is_rounded = Decimal(repr(float(parsed))) != parsed
        return str(parsed) if is_rounded and isinstance(value, Decimal | None) else parsed
    if isinstance(parsed, dict):
        if isinstance(value, Mapping):  # its keys may be converted
            parts = dict(zip(parsed, value.values(), strict=False)) | dict(value)
        else:
            parts = {key: getattr(value, name, None) for key, name in (json_names(type(value)) or {}).items()}
            parts |= getattr(value, "model_extra", None) or {}
        return {key: _quoted(part, parts.get(key)) for key, part in parsed.items()}
    if isinstance(parsed, list):
        items = list(value)[: len(parsed)] if isinstance(value, Collection) else ()
        return [_quoted(*pair) for pair in zip_longest(parsed, items)]
    return parsed
