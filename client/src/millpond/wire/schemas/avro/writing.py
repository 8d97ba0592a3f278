"""Encodes JSON in Avro's binary form: the defaults in schemas, and values that users give as JSON."""

from __future__ import annotations

import json
import struct
from collections.abc import Callable
from decimal import Decimal
from typing import Any, Final

from millpond.wire.schemas.avro.mismatch import Mismatch, OverLimit
from millpond.wire.schemas.avro.schema import NO_DEFAULT, Field, Type

Prepare = Callable[[Type, Any], Any]
"""Converts JSON for a primitive or fixed type to the number, text or bytes to write. Raises ValueError."""

BITS: Final = {"int": 32, "long": 64}
FLOATS: Final = {"float": struct.Struct("<f"), "double": struct.Struct("<d")}
STEPS_MAX: Final = 1_000_000
"""Limits the work for one value: defaults can multiply, and so can the attempts at nested unions."""
BYTES_MAX: Final = 64 << 20
"""No topic accepts larger values."""
_LOSSY: Final = {"double": 1, "float": 2}
"""The order in which a union's branches are tried: those that may lose digits come last."""
_CONTAINERS: Final = {"record": dict, "map": dict, "array": list}


def encode(its: Type, value: Any, prepare: Prepare) -> bytes:
    """Encode parsed JSON. A union takes the first branch that fits. Raises Mismatch."""
    writer = _Writer()
    try:
        writer.write(its, value, prepare)
    except RecursionError:
        raise OverLimit("it is nested too deeply") from None
    return bytes(writer.output)


def encode_default(field: Field) -> bytes:
    """Encode a field's default. Raises Mismatch."""
    return encode(field.type, field.default, _prepare_default)


def _prepare_default(its: Type, value: Any) -> Any:
    if isinstance(value, str) and its.kind in ("bytes", "fixed"):
        return value.encode("latin-1")
    return float(value) if isinstance(value, str) and its.kind in FLOATS else value


def _mismatch(its: Type, value: Any) -> Mismatch:
    if isinstance(value, dict | list):
        shown = "an object" if isinstance(value, dict) else "a list"
    else:
        shown = str(value) if isinstance(value, Decimal) else json.dumps(value, ensure_ascii=False)
        shown = shown[:41].encode(errors="backslashreplace").decode()
    return Mismatch(f"{shown[:40]}{'…' * (len(shown) > 40)} is not a valid {its}")


class _Writer:
    def __init__(self) -> None:
        self.output = bytearray()
        self._steps_left = STEPS_MAX

    def write(self, its: Type, value: Any, prepare: Prepare) -> None:
        self._steps_left -= 1
        if self._steps_left < 0 or len(self.output) > BYTES_MAX:
            raise OverLimit("it has too many parts, or too many ways to match its unions")
        if its.kind == "union":
            self._union(its, value, prepare)
        elif its.kind not in _CONTAINERS:
            try:
                fits = self._simple(its, prepare(its, value))
            except Mismatch:
                raise
            except (ValueError, ArithmeticError):
                fits = False
            if not fits:
                raise _mismatch(its, value)
        elif not isinstance(value, _CONTAINERS[its.kind]):
            raise _mismatch(its, value)
        elif its.kind == "record":
            self._record(its, value, prepare)
        else:
            self._collection(its.members[0], value, prepare)

    def _simple(self, its: Type, value: Any) -> bool:
        """Write a value without parts. Returns False if it does not fit."""
        kind = its.kind
        if kind == "boolean" and isinstance(value, bool):
            self.output.append(value)
        elif kind in BITS and type(value) is int and value >> BITS[kind] - 1 in (0, -1):
            self._long(value)
        elif kind in FLOATS and type(value) in (int, float):
            self.output += FLOATS[kind].pack(float(value))
        elif kind == "string" and isinstance(value, str):
            self._bytes(value.encode())
        elif kind == "bytes" and isinstance(value, bytes):
            self._bytes(value)
        elif kind == "fixed" and isinstance(value, bytes) and len(value) == its.size:
            self.output += value
        elif kind == "enum" and isinstance(value, str) and value in its.symbols:
            self._long(its.symbols[value])
        else:
            return kind == "null" and value is None
        return True

    def _record(self, its: Type, value: dict[str, Any], prepare: Prepare) -> None:
        name = ""
        try:
            for name in () if prepare is _prepare_default else value:
                if name not in its.fields:
                    raise Mismatch(f"{its} has no such field")
            for name, field in its.fields.items():
                if name in value:
                    self.write(field.type, value[name], prepare)
                elif field.default is not NO_DEFAULT:
                    self.write(field.type, field.default, _prepare_default)
                else:
                    raise Mismatch("the field is missing, and has no default")
        except Mismatch as error:
            error.path.append(name)
            raise

    def _collection(self, member: Type, value: Any, prepare: Prepare) -> None:
        if value:
            self._long(len(value))
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            try:
                if isinstance(key, str):
                    self.write(_KEY, key, prepare)
                self.write(member, item, prepare)
            except Mismatch as error:
                error.path.append(key)
                raise
        self._long(0)

    def _union(self, its: Type, value: Any, prepare: Prepare) -> None:
        attempts = [(index, branch, value) for index, branch in enumerate(its.members)]
        self._steps_left -= len(attempts) // 8
        if prepare is not _prepare_default:
            attempts.sort(key=lambda attempt: _LOSSY.get(attempt[1].kind, 0))
            if isinstance(value, dict) and len(value) == 1:  # Avro's own JSON names the branch: {"int": 7}
                ((name, inner),) = value.items()
                named = [(at, each, inner) for at, each, _ in attempts if name == (each.name or each.kind)]
                attempts = named + attempts if its.has_several_objects else attempts + named
        start = len(self.output)
        errors = []
        for index, branch, item in attempts:
            try:
                self._long(index)
                self.write(branch, item, prepare)
            except OverLimit:
                raise
            except Mismatch as error:
                del self.output[start:]
                if branch.kind != "null":
                    errors.append(error)
            else:
                return
        # No branch fits. Report the error of the branch that matched furthest, if that tells more.
        deepest = max(errors, key=lambda error: len(error.path), default=None)
        raise deepest if deepest is not None and (deepest.path or len(errors) == 1) else _mismatch(its, value)

    def _long(self, number: int) -> None:
        left = number << 1 ^ number >> 63
        while left > 0x7F:
            self.output.append(left & 0x7F | 0x80)
            left >>= 7
        self.output.append(left)

    def _bytes(self, data: bytes) -> None:
        self._long(len(data))
        self.output += data


_KEY: Final = Type("string")
