"""Writes objects as YAML documents in ASCII, limited to what JSON supports, so all readers agree on them."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Mapping, Sequence
from typing import Final

_PLAIN: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_./-]*")
_NOT_TEXT: Final = frozenset({"true", "false", "yes", "no", "on", "off", "y", "n", "null"})
"""Words that some version of YAML does not read as text."""
_ESCAPED: Final = re.compile(r"\\\\|\\u(d[89ab][0-9a-f]{2})\\u(d[c-f][0-9a-f]{2})|\x7f")
_KEY_CHARACTERS_MAX: Final = 900
"""The longest key that is written in the simple form, `key: value`. YAML readers look only a limited distance
ahead for the colon.
"""


def yaml_document(value: Mapping[str, object]) -> str:
    """Return the value as a YAML document that begins with `---`, so that several can be concatenated."""
    return "\n".join(["---", *_lines(value), ""])


def _lines(value: object) -> list[str]:
    if isinstance(value, Mapping) and value:
        return [line for key, content in value.items() for line in _mapping_entry_lines(str(key), content)]
    if isinstance(value, list | tuple) and value:
        return [line for item in value for line in _list_item_lines(item)]
    return [_scalar(value)]


def _mapping_entry_lines(key: str, content: object) -> list[str]:
    name = _scalar(key)
    is_long = len(name) > _KEY_CHARACTERS_MAX
    before, start = ([f"? {name}"], ":") if is_long else ([], f"{name}:")
    if _is_nested(content):
        return [*before, start, *(f"  {line}" for line in _lines(content))]
    return [*before, f"{start} {_scalar(content)}"]


def _list_item_lines(item: object) -> list[str]:
    first, *others = _lines(item)
    return [f"- {first}", *(f"  {line}" for line in others)]


def _is_nested(value: object) -> bool:
    return isinstance(value, Mapping | list | tuple) and bool(value)


def _scalar(value: object) -> str:
    if isinstance(value, str):
        is_plain = _PLAIN.fullmatch(value) is not None and value.lower() not in _NOT_TEXT
        return value if is_plain else _ESCAPED.sub(_yaml_escape, json.dumps(value))
    if isinstance(value, float):
        if not math.isfinite(value):
            return ".nan" if math.isnan(value) else ".inf" if value > 0 else "-.inf"
        text = repr(value)
        return text if "." in text else text.replace("e", ".0e")  # without a decimal point it would be text
    if isinstance(value, Sequence | Mapping):
        return "{}" if isinstance(value, Mapping) else "[]"
    return json.dumps(value)


def _yaml_escape(match: re.Match[str]) -> str:
    """Replace surrogate pairs of JSON by one character, and escape DEL, as YAML requires."""
    if match[0] == "\x7f":
        return "\\x7f"
    if match[1] is None:
        return match[0]
    number = 0x10000 + ((int(match[1], 16) - 0xD800) << 10) + int(match[2], 16) - 0xDC00
    return f"\\U{number:08x}"
