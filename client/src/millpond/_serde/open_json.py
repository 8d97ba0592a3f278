"""Encodes a dict or a list whose annotation leaves its contents open, without reading it back.

Such an annotation converts nothing, so a reader gets all that msgspec writes, with three exceptions: NaN and
infinity, an integer that is too long to parse, and a `Raw` that is not JSON. The library's own C code looks
for these, since a walk in Python would cost as much as reading the value back. As in `plain_values`, nothing
is rejected here: `typed_json` reads the doubtful values back, and decides from the result.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any, Final, get_args, get_origin

from msgspec import json, msgpack, to_builtins

_OPEN_ARGUMENTS: Final = ((), (Any,), (str, Any), (Any, Any))
_INTEGER_BYTES_MAX: Final = 4300
"""The longest integer that msgspec parses."""
_find_non_finite: Final = re.compile(rb"\xcb[\x7f\xff][\xf0-\xff]").search
"""Finds MessagePack's marker of a float, followed by an exponent of all ones. Other bytes may match too."""


def open_encoder(annotation: Any) -> Callable[[object], bytes | None] | None:
    """Return a function that returns the JSON of a value that is certain to be accepted, and otherwise None.

    There is one only for `Any`, and for a `dict` or a `list` of `Any`.
    """
    origin = get_origin(annotation) or annotation
    if origin not in (Any, dict, list) or get_args(annotation) not in _OPEN_ARGUMENTS:
        return None
    classes = (dict, list) if origin is Any else (origin,)

    def encode(value: object) -> bytes | None:
        if type(value) not in classes:
            return None
        try:
            builtins = to_builtins(value)  # raises for a `Raw`, and for a part that needs a hook
            data = json.encode(value)
            needs_number_check = len(data) > _INTEGER_BYTES_MAX or data.find(b"null") >= 0
            if needs_number_check and _find_non_finite(msgpack.encode(builtins)):  # raises above 64 bits
                return None
        except (TypeError, ValueError, ArithmeticError, RecursionError):
            return None
        return data

    return encode
