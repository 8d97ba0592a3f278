"""Encodes the messages between a broker and its child processes: one line of JSON each.

A line is `{"Class": [field, ...]}`. Fields are decoded by their annotations, and are not validated, since
both processes run the same code.

Messages go between `replication.cleaning_process` and `log_cleaner`, and between the two ends of
`schemas.checker`.
"""

from __future__ import annotations

import json
from binascii import a2b_base64, b2a_base64
from collections.abc import Callable, Collection, Sequence
from dataclasses import fields, is_dataclass
from functools import cache
from pathlib import Path
from types import NoneType, UnionType
from typing import Any, Final, get_args, get_origin, get_type_hints

_SCALARS: Final = frozenset({int, float, bool, str, NoneType})


def _to_json_value(value: Any) -> object:
    """Convert a value that JSON has no form for."""
    if isinstance(value, bytes | bytearray | memoryview):
        return b2a_base64(value, newline=False).decode()
    if isinstance(value, Path):
        return str(value)
    return [getattr(value, field.name) for field in fields(value)] if is_dataclass(value) else list(value)


_ENCODER: Final = json.JSONEncoder(default=_to_json_value, check_circular=False)


def to_line(message: object) -> bytes:
    """Encode a dataclass or a named tuple."""
    return _ENCODER.encode({type(message).__name__: message}).encode() + b"\n"


def from_line(line: bytes, kinds: type | UnionType) -> Any:
    """Decode a line of `to_line`. `kinds` is the class of the message, or a union of the possible classes."""
    ((name, values),) = json.loads(line.decode()).items()
    return _decoders_by_name(kinds)[name](values)


@cache
def _decoders_by_name(kinds: Any) -> dict[str, Callable[[Any], Any]]:
    return {kind.__name__: decoder(kind) for kind in get_args(kinds) or (kinds,)}


@cache
def decoder(hint: Any) -> Callable[[Any], Any]:
    """Return the function that makes a value of this type from parsed JSON."""
    origin = get_origin(hint)
    arguments = get_args(hint)
    if _is_scalar(hint):
        return lambda value: value
    if hint in (bytes, Path):
        return a2b_base64 if hint is bytes else Path
    # `Collection[X]` becomes a frozenset. `Sequence[X]` and `tuple[X, ...]` become tuples.
    if origin in (Collection, Sequence) or ... in arguments:
        container = frozenset if origin is Collection else tuple
        item = decoder(arguments[0])
        return container if _is_scalar(arguments[0]) else lambda values: container(map(item, values))
    # What is left has fixed fields: `tuple[X, Y]`, a named tuple, or a dataclass.
    assert origin in (None, tuple), f"{hint} is not supported"
    hints: dict[Any, Any] = dict(enumerate(arguments)) if origin else get_type_hints(hint)
    converted = [(at, decoder(each)) for at, each in enumerate(hints.values()) if not _is_scalar(each)]

    def decode(values: list[Any]) -> Any:
        values = values.copy()
        for at, convert in converted:
            values[at] = convert(values[at])
        if origin:
            return tuple(values)
        return hint(*values) if issubclass(hint, tuple) else hint(**dict(zip(hints, values, strict=True)))

    return decode


def _is_scalar(hint: Any) -> bool:
    return _SCALARS.issuperset(get_args(hint) if isinstance(hint, UnionType) else [hint])
